{{- $account := printf "%s-hooks" (include "flotilla.fullname" .) }}
{{- /* Without the init job, no pod of a new cluster becomes ready until the user creates it. */}}
{{- $events := dict
  "prepare" "pre-install,pre-upgrade,pre-rollback"
  "finish" (printf "%spost-upgrade,post-rollback" (.Values.init.enabled | ternary "post-install," "")) }}
{{- $all := printf "%s,%s" $events.prepare $events.finish }}
{{- define "flotilla.hookAnnotations" -}}
helm.sh/hook: {{ first . }}
helm.sh/hook-weight: {{ last . | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
# The account of the hooks exists only while one of them runs.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "flotilla.metadata" (list . "-hooks") | nindent 2 }}
  annotations: {{- include "flotilla.hookAnnotations" (list $all -1) | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "flotilla.metadata" (list . "-hooks") | nindent 2 }}
  annotations: {{- include "flotilla.hookAnnotations" (list $all -1) | nindent 4 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get, list]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, patch]}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: {{ include "flotilla.secrets" . }}}
  {{- if eq (include "flotilla.tls" .) "chart" }}
  - {apiGroups: [""], resources: [secrets], verbs: [update], resourceNames: {{ include "flotilla.secrets" . }}}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "flotilla.metadata" (list . "-hooks") | nindent 2 }}
  annotations: {{- include "flotilla.hookAnnotations" (list $all 0) | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote .Release.Namespace }}}]
{{- range $hook, $when := $events }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "flotilla.metadata" (list $ (printf "-%s" $hook)) | nindent 2 }}
  annotations:
    {{- include "flotilla.hookAnnotations" (list $when 1) | nindent 4 }}
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template: {{- include "flotilla.hookPod" (list $ $hook $account) | nindent 4 }}
{{- end }}
