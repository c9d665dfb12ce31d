{{/* The prefix of all names. It leaves space for the suffixes that Kubernetes adds, within its limit of 63. */}}
{{- define "flotilla.fullname" -}}
{{- if not .Values.hooks -}}
{{- fail "the values lack this chart's defaults; replace --reuse-values with --reset-then-reuse-values" -}}
{{- end -}}
{{- $chart := .Values.nameOverride | default .Chart.Name -}}
{{- $name := contains $chart .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $chart) -}}
{{- $name = .Values.fullnameOverride | default $name -}}
{{- if gt (len $name) 48 -}}
{{- fail (printf "the name %s is longer than 48 characters; choose a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "flotilla.labels" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, but not the pods of jobs. */}}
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

{{/* The names of the service for clients, separated by commas. */}}
{{- define "flotilla.serviceHosts" -}}
{{- $name := include "flotilla.fullname" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{ $name }},{{ $service }},{{ $service }}.svc,{{ $service }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names in the certificate of every node, besides its own. */}}
{{- define "flotilla.sharedHosts" -}}
{{ concat (list (include "flotilla.serviceHosts" .) "localhost" "127.0.0.1") .Values.tls.extraHosts | join "," }}
{{- end }}

{{- define "flotilla.endpoints" -}}
{{- range until (int .Values.replicas) -}}
{{ if . }},{{ end }}{{ include "flotilla.fullname" $ }}-{{ add1 . }}.{{ include "flotilla.domain" $ }}:7101
{{- end -}}
{{- end }}

{{- define "flotilla.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "flotilla.fullname" .) "default") }}
{{- end }}

{{/* Where the certificates come from: off, secret, cert-manager or chart. */}}
{{- define "flotilla.tls" -}}
{{- $tls := .Values.tls -}}
{{- if and $tls.certManager.issuerRef (or $tls.nodeSecret $tls.rootSecret) -}}
{{- fail "tls.certManager excludes tls.nodeSecret and tls.rootSecret; remove one of them" -}}
{{- else if not $tls.enabled -}} off
{{- else if or $tls.nodeSecret $tls.rootSecret -}} secret
{{- else if $tls.certManager.issuerRef -}} cert-manager
{{- else -}} chart
{{- end -}}
{{- end }}

{{- define "flotilla.nodeSecret" -}}
{{ .Values.tls.nodeSecret | default (printf "%s-nodes" (include "flotilla.fullname" .)) }}
{{- end }}

{{/* The secret from which the nodes take ca.crt, if any. */}}
{{- define "flotilla.caSecret" -}}
{{- if eq (include "flotilla.tls" .) "cert-manager" -}} {{ include "flotilla.fullname" . }}-node-1
{{- else if .Values.tls.enabled -}} {{ include "flotilla.nodeSecret" . }}
{{- end -}}
{{- end }}

{{- define "flotilla.rootSecret" -}}
{{ .Values.tls.rootSecret | default (printf "%s-root" (include "flotilla.fullname" .)) }}
{{- end }}

{{/* The users that get a certificate, each in the secret FULLNAME-USER. */}}
{{- define "flotilla.users" -}}
root{{ if and .Values.tls.enabled .Values.metrics.serviceMonitor.enabled }} prometheus{{ end }}
{{- end }}

{{/* The name of a user's certificate and key in its secret, without .crt and .key. Takes (list $ USER). */}}
{{- define "flotilla.userFile" -}}
{{ eq (include "flotilla.tls" (first .)) "cert-manager" | ternary "tls" (printf "client-%s" (last .)) }}
{{- end }}

{{/*
A volume with ca.crt and either the certificate or the key of every node. Takes (list $ "crt") or (list $ "key"). It
has room for further nodes, because a change of the template restarts all pods.
*/}}
{{- define "flotilla.nodeFiles" -}}
{{- $root := first . -}}
{{- $suffix := last . -}}
{{- $name := include "flotilla.fullname" $root -}}
{{- $nodes := untilStep 1 (div (add $root.Values.replicas 15) 16 | mul 16 | add1 | int) 1 -}}
{{- $isManaged := eq (include "flotilla.tls" $root) "cert-manager" -}}
defaultMode: 0440
sources:
  - secret:
      name: {{ include "flotilla.caSecret" $root }}
      items: [{key: ca.crt, path: ca.crt}]
  {{- if $isManaged }}
  {{- range $nodes }}
  - secret: {name: {{ $name }}-node-{{ . }}, optional: true, items: [{key: tls.{{ $suffix }}, path: node-{{ . }}.{{ $suffix }}}]}
  {{- end }}
  {{- else }}
  - secret:
      name: {{ include "flotilla.nodeSecret" $root }}
      optional: true
      items:
        {{- range $nodes }}
        - {key: node-{{ . }}.{{ $suffix }}, path: node-{{ . }}.{{ $suffix }}}
        {{- end }}
  {{- end }}
{{- end }}

{{/* A script of the chart as an argument of a container, in which Kubernetes would replace $(NAME) and $$. */}}
{{- define "flotilla.script" -}}
{{ (first .).Files.Get (last .) | required "a script of the chart is missing" | replace "$" "$$" | quote }}
{{- end }}

{{/* What all pods have in common. Together with the next, it meets the `restricted` Pod Security Standard. */}}
{{- define "flotilla.pod" -}}
{{- $context := dict "runAsNonRoot" true "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001
  "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
enableServiceLinks: false
securityContext: {{- mergeOverwrite $context .Values.podSecurityContext | toYaml | nindent 2 }}
{{- with .Values.imagePullSecrets }}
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
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true
  "capabilities" (dict "drop" (list "ALL")) -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- mergeOverwrite $context .Values.securityContext | toYaml | nindent 2 }}
{{- end }}

{{/* The same for a container that runs only briefly. */}}
{{- define "flotilla.smallContainer" -}}
{{ include "flotilla.container" . }}
resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 128Mi}
{{- end }}

{{/* The spec of a pod that runs a command as root. Takes (list $ NAME ENDPOINTS COMMAND). */}}
{{- define "flotilla.clientPod" -}}
{{- $root := first . -}}
{{- $file := include "flotilla.userFile" (list $root "root") -}}
{{ include "flotilla.pod" $root }}
automountServiceAccountToken: false
containers:
  - name: {{ index . 1 }}
    {{- include "flotilla.smallContainer" $root | nindent 4 }}
    command: {{ toJson (index . 3) }}
    env:
      - {name: FLOTILLA_ENDPOINTS, value: {{ index . 2 | quote }}}
{{- if $root.Values.tls.enabled }}
      - {name: FLOTILLA_CA_CERT, value: /etc/flotilla/root/ca.crt}
      - {name: FLOTILLA_CERT, value: /etc/flotilla/root/{{ $file }}.crt}
      - {name: FLOTILLA_KEY, value: /etc/flotilla/root/{{ $file }}.key}
    volumeMounts:
      - {name: root, mountPath: /etc/flotilla/root, readOnly: true}
volumes:
  - name: root
    secret:
      secretName: {{ include "flotilla.rootSecret" $root }}
      defaultMode: 0440
{{- end }}
{{- end }}

{{/* The template of a pod that runs files/hooks.sh. Takes (list $ ARGUMENT SERVICE_ACCOUNT). */}}
{{- define "flotilla.hookPod" -}}
{{- $root := first . -}}
{{- $selector := list -}}
{{- range $key, $value := include "flotilla.nodeLabels" $root | fromYaml -}}
{{- $selector = append $selector (printf "%s=%s" $key $value) -}}
{{- end -}}
{{- $variables := dict
  "NAME" (include "flotilla.fullname" $root)
  "RELEASE" $root.Release.Name
  "CHART" $root.Chart.Name
  "NAMESPACE" $root.Release.Namespace
  "DOMAIN" (include "flotilla.domain" $root)
  "LABELS" (include "flotilla.labels" $root | fromYaml | toJson)
  "SELECTOR" (join "," $selector)
  "CLUSTER_ID" (include "flotilla.clusterId" $root)
  "REPLICAS" (int $root.Values.replicas)
  "TIMEOUT_SECONDS" (int $root.Values.hooks.timeoutSeconds)
  "TLS" (include "flotilla.tls" $root)
  "HOSTS" (include "flotilla.sharedHosts" $root)
  "LIFETIME_DAYS" (int $root.Values.tls.lifetimeDays)
  "USERS" (include "flotilla.users" $root)
  "CA_SECRET" (include "flotilla.caSecret" $root)
  "NODE_SECRET" (include "flotilla.nodeSecret" $root)
  "ROOT_SECRET" (include "flotilla.rootSecret" $root)
  "ROOT_FILE" (include "flotilla.userFile" (list $root "root"))
  "FLOTILLA_ENDPOINTS" (include "flotilla.endpoints" $root) -}}
metadata:
  labels:
    {{- include "flotilla.labels" $root | nindent 4 }}
    app.kubernetes.io/component: {{ index . 1 }}
spec:
  {{- include "flotilla.pod" $root | nindent 2 }}
  serviceAccountName: {{ index . 2 }}
  restartPolicy: Never
  # The script ignores SIGTERM, and must not go on beside the hook that replaces it.
  terminationGracePeriodSeconds: 1
  containers:
    - name: {{ index . 1 }}
      {{- include "flotilla.smallContainer" $root | nindent 6 }}
      command: [bash, -c, {{ include "flotilla.script" (list $root "files/hooks.sh") }}, hooks.sh, {{ index . 1 }}]
      env:
        {{- range $key, $value := $variables }}
        - {name: {{ $key }}, value: {{ quote $value }}}
        {{- end }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: tmp
      emptyDir: {medium: Memory}
{{- end }}

{{/* The secrets that files/hooks.sh uses, as a list. */}}
{{- define "flotilla.secrets" -}}
{{- $name := include "flotilla.fullname" . -}}
[{{ $name }}-ca, {{ $name }}-prometheus, {{ include "flotilla.nodeSecret" . }}, {{ include "flotilla.rootSecret" . }}]
{{- end }}

{{/* The start of an object's metadata. Takes (list $ SUFFIX). */}}
{{- define "flotilla.metadata" -}}
name: {{ include "flotilla.fullname" (first .) }}{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "flotilla.labels" (first .) | nindent 2 }}
{{- end }}
