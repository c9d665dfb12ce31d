{{- if .Values.networkPolicy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "flotilla.metadata" (list . "") | nindent 2 }}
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
        {{- if (.Values.etcd).enabled }}
        - port: 7501
        {{- end }}
    - ports:
        - port: 7401
      from:
        - podSelector:
            matchLabels: {{- include "flotilla.nodeLabels" . | nindent 14 }}
{{- end }}
