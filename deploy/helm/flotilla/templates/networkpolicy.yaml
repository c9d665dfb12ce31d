{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "flotilla.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7101
        - port: 7201
        {{- if .Values.redis.enabled }}
        - port: 7301
        {{- end }}
    - ports:
        - port: 7401
      from:
        - podSelector:
            matchLabels: {{- include "flotilla.nodeLabels" . | nindent 14 }}
{{- end }}
