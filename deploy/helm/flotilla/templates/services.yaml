# Gives each node its host name. The nodes must find each other before any of them can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.fullname" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flotilla.nodeLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "flotilla.nodeLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: http, port: 7201, targetPort: http}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 7301, targetPort: redis}
    {{- end }}
    {{- if (.Values.etcd).enabled }}
    - {name: etcd, port: 7501, targetPort: etcd}
    {{- end }}
    - {name: peer, port: 7401, targetPort: peer}
---
# The address for clients. It leads to the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "flotilla.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "flotilla.nodeLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: http, port: 7201, targetPort: http}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 7301, targetPort: redis}
    {{- end }}
    {{- if (.Values.etcd).enabled }}
    - {name: etcd, port: 7501, targetPort: etcd}
    {{- end }}
