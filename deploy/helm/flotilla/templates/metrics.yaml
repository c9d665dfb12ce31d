{{- $name := include "flotilla.fullname" . }}
{{- $metrics := .Values.metrics }}
{{- if $metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "flotilla.metadata" (list . "") | nindent 2 }}
    {{- with $metrics.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # This is the headless service, which also leads to the pods that are not ready.
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ $metrics.serviceMonitor.interval }}
      relabelings:
        # The alert rules and the dashboard expect one job for each cluster, with "flotilla" in its name.
        - {action: replace, targetLabel: job, replacement: "flotilla/{{ .Release.Namespace }}/{{ $name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- if .Values.tls.enabled }}
      {{- $file := include "flotilla.userFile" (list . "prometheus") }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
        ca: {secret: {name: {{ $name }}-prometheus, key: ca.crt}}
        cert: {secret: {name: {{ $name }}-prometheus, key: {{ $file }}.crt}}
        keySecret: {name: {{ $name }}-prometheus, key: {{ $file }}.key}
      {{- end }}
{{- end }}
{{- if $metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "flotilla.metadata" (list . "") | nindent 2 }}
    {{- with $metrics.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if $metrics.grafanaDashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "flotilla.metadata" (list . "-dashboard") | nindent 2 }}
    {{- with $metrics.grafanaDashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  flotilla.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
