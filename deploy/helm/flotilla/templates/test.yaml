{{- $service := printf "%s.%s.svc.%s:7101" (include "flotilla.fullname" .) .Release.Namespace .Values.clusterDomain }}
{{- /* Shards and replicas may still be moving right after a change. */}}
{{- $script := `
for _ in {1..30}; do flotilla status >/dev/null 2>&1 && break; sleep 2; done
flotilla status && flotilla put --ttl 1m helm-test ok && flotilla get helm-test && flotilla delete helm-test` }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "flotilla.metadata" (list . "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  restartPolicy: Never
  {{- include "flotilla.clientPod" (list . "test" $service (list "bash" "-c" $script)) | nindent 2 }}
