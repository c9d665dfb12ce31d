{{- $name := include "flotilla.fullname" . }}
{{- $source := include "flotilla.tls" . }}
{{- if eq $source "chart" }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "flotilla.metadata" (list . "-renew") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "flotilla.metadata" (list . "-renew") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: {{ include "flotilla.secrets" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "flotilla.metadata" (list . "-renew") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-renew}
subjects: [{kind: ServiceAccount, name: {{ $name }}-renew, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- /* The name of a CronJob may have 52 characters. */}}
  name: {{ trunc 46 $name | trimSuffix "-" }}-renew
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      template: {{- include "flotilla.hookPod" (list . "renew" (printf "%s-renew" $name)) | nindent 8 }}
{{- else if eq $source "cert-manager" }}
{{- $subjects := dict }}
{{- range include "flotilla.users" . | splitList " " }}
{{- $_ := set $subjects . (dict "commonName" . "usages" (list "digital signature" "client auth")) }}
{{- end }}
{{- range untilStep 1 (add1 .Values.replicas | int) 1 }}
{{- $hosts := dict "dnsNames" (list (printf "%s-%d.%s" $name . (include "flotilla.domain" $))) "ipAddresses" list }}
{{- range include "flotilla.sharedHosts" $ | splitList "," }}
{{- $field := regexMatch "^[0-9.]+$|:" . | ternary "ipAddresses" "dnsNames" }}
{{- $_ := set $hosts $field (append (get $hosts $field) .) }}
{{- end }}
{{- $node := dict "commonName" (printf "node:%d" .) "usages" (list "digital signature" "client auth" "server auth") }}
{{- $_ := set $subjects (printf "node-%d" .) (merge $node $hosts) }}
{{- end }}
{{- range $subject, $fields := $subjects }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "flotilla.metadata" (list $ (printf "-%s" $subject)) | nindent 2 }}
spec:
  {{- toYaml $fields | nindent 2 }}
  secretName: {{ $name }}-{{ $subject }}
  duration: {{ mul $.Values.tls.lifetimeDays 24 }}h
  # A running pod reloads its certificate, but not its key.
  privateKey: {algorithm: ECDSA, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {{ toJson $.Values.tls.certManager.issuerRef }}
{{- end }}
{{- end }}
