{{- if .Values.init.enabled }}
{{- $command := list "flotilla" "init" "--if-needed" "--timeout=5m" (printf "--cluster=%s" (include "flotilla.clusterId" .))
  (printf "--shards=%d" (int .Values.init.shards)) }}
{{- if .Values.init.groupsPerNode }}
{{- $command = append $command (printf "--groups-per-node=%d" (int .Values.init.groupsPerNode)) }}
{{- end }}
{{- /* With every node as an endpoint, any node that has data prevents a second cluster. */}}
{{- $pod := include "flotilla.clientPod" (list . "init" (include "flotilla.endpoints" .) $command) }}
# This is not a Helm hook: `helm install --wait` would run it only once the nodes are ready, which they are not before
# it has run. The template of a job cannot change, so the name depends on it.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "flotilla.metadata" (list . (printf "-init-%s" (sha256sum $pod | trunc 8))) | nindent 2 }}
spec:
  backoffLimit: 100
  template:
    metadata:
      labels:
        {{- include "flotilla.labels" . | nindent 8 }}
        app.kubernetes.io/component: init
    spec:
      restartPolicy: OnFailure
      {{- $pod | nindent 6 }}
{{- end }}
