{{/* The prefix of all names. It leaves space for the suffixes that Kubernetes adds, within its limit of 63. */}}
{{- define "flotilla.fullname" -}}
{{- $name := contains .Chart.Name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) -}}
{{- if gt (len $name) 48 -}}
{{- fail (printf "the name %s is longer than 48 characters; choose a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "flotilla.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the pod of the init job. */}}
{{- define "flotilla.nodeLabels" -}}
{{ include "flotilla.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "flotilla.clusterId" -}}
{{ .Values.clusterId | default (printf "%s/%s" .Release.Namespace .Release.Name | sha256sum | trunc 32) }}
{{- end }}

{{/* The domain of the headless service. A node's host name is POD.DOMAIN. */}}
{{- define "flotilla.domain" -}}
{{ include "flotilla.fullname" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "flotilla.nodeSecret" -}}
{{ .Values.tls.nodeSecret | default (printf "%s-nodes" (include "flotilla.fullname" .)) }}
{{- end }}

{{- define "flotilla.rootSecret" -}}
{{ .Values.tls.rootSecret | default (printf "%s-root" (include "flotilla.fullname" .)) }}
{{- end }}

{{/* What all pods have in common. Together with the next, it meets the `restricted` Pod Security Standard. */}}
{{- define "flotilla.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "flotilla.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
