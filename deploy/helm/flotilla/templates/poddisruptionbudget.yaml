# Any two nodes may hold the quorum of a group, however many nodes there are.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "flotilla.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
