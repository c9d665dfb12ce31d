{{- define "flotilla.initPod" -}}
{{- $nodes := int .Values.replicas -}}
metadata:
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: init
spec:
  {{- include "flotilla.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: init
      {{- include "flotilla.container" . | nindent 6 }}
      args:
        - init
        - --if-needed
        - --timeout=5m
        - --cluster={{ include "flotilla.clusterId" . }}
        - --shards={{ .Values.init.shards }}
        - --groups-per-node={{ .Values.init.groupsPerNode }}
        {{- /* With every node as an endpoint, any node that has data prevents a second cluster. */}}
        {{- $endpoints := list }}
        {{- range until $nodes }}
        {{- $pod := printf "%s-%d" (include "flotilla.fullname" $) (add1 .) }}
        {{- $endpoints = append $endpoints (printf "%s.%s:7101" $pod (include "flotilla.domain" $)) }}
        {{- end }}
        - --endpoints={{ join "," $endpoints }}
        {{- if .Values.tls.enabled }}
        - --ca-cert=/etc/flotilla/certs/ca.crt
        - --cert=/etc/flotilla/certs/client-root.crt
        - --key=/etc/flotilla/certs/client-root.key
        {{- end }}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
        limits: {memory: 128Mi}
  {{- if .Values.tls.enabled }}
      volumeMounts:
        - {name: certs, mountPath: /etc/flotilla/certs, readOnly: true}
  volumes:
    - name: certs
      secret:
        secretName: {{ include "flotilla.rootSecret" . }}
        defaultMode: 0440
  {{- end }}
{{- end }}

{{- if .Values.init.enabled }}
{{- $pod := include "flotilla.initPod" . }}
# This is not a Helm hook: `helm install --wait` would run it only once the nodes are ready, which they are not before
# it has run. The template of a job cannot change, so the name depends on it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "flotilla.fullname" . }}-init-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  backoffLimit: 100
  template: {{- $pod | nindent 4 }}
{{- end }}
