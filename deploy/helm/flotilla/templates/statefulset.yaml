{{- $name := include "flotilla.fullname" . }}
{{- $domain := include "flotilla.domain" . }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flotilla.nodeLabels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  ordinals:
    start: 1
  # No node is ready without a quorum, so the pods must start together. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  # Nothing in the template depends on `replicas`, so that adding a node does not restart the others.
  template:
    metadata:
      labels: {{- include "flotilla.nodeLabels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.antiAffinityTopologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{- include "flotilla.nodeLabels" $ | nindent 18 }}
      {{- end }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          args:
            - node
            - --node=$(POD_INDEX)
            - --cluster={{ include "flotilla.clusterId" . }}
            - --dir=/var/lib/flotilla
            - --listen={{ .Values.listenAddress }}:7101
            - --http={{ .Values.listenAddress }}:7201
            {{- if .Values.redis.enabled }}
            - --redis={{ .Values.listenAddress }}:7301
            {{- end }}
            - --advertise=$(POD_NAME).{{ $domain }}:7101
            {{- range list 1 2 3 }}
            - --controllers={{ . }}={{ $name }}-{{ . }}.{{ $domain }}:7401
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --certs-dir=/etc/flotilla/certs
            {{- else }}
            - --insecure
            {{- $service := printf "%s.%s" $name .Release.Namespace }}
            - --http-hosts={{ $name }},{{ $service }},{{ $service }}.svc,{{ $service }}.svc.{{ .Values.clusterDomain }}
            {{- end }}
            {{- if .Values.log.json }}
            - --log-json
            {{- end }}
            {{- range $flag, $value := .Values.settings }}
            {{- /* Helm reads integers as floats, and would print a large one with an exponent. */}}
            - {{ printf "--%s=%v" $flag (kindIs "float64" $value | ternary (int64 $value) $value) | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: FLOTILLA_LOG
              value: {{ .Values.log.filter | quote }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7101}
            - {name: http, containerPort: 7201}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 7301}
            {{- end }}
            - {name: peer, containerPort: 7401}
          # Recovering a large Raft log after a crash may take minutes.
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Liveness must not depend on a quorum: a restart would not bring one back.
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          # The service needs a moment to stop sending new connections. Then SIGTERM makes the node transfer its
          # leaderships and finish the requests in flight.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "3"]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flotilla}
            {{- if .Values.tls.enabled }}
            - {name: certs, mountPath: /etc/flotilla/certs, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if or .Values.tls.enabled .Values.extraVolumes }}
      volumes:
        {{- if .Values.tls.enabled }}
        - name: certs
          secret:
            secretName: {{ include "flotilla.nodeSecret" . }}
            defaultMode: 0440
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
