{{- $name := include "flotilla.fullname" . }}
{{- $domain := include "flotilla.domain" . }}
{{- if eq (int .Values.replicas) 2 }}
{{- fail "replicas is 2, but two nodes stop if either fails; choose 1, or at least 3" }}
{{- end }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flotilla.nodeLabels" . | nindent 4 }}
  annotations:
    flotilla/chart: {{ .Chart.Name }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  ordinals:
    start: 1
  # No node is ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  # Kubernetes would stop a pod even while another is down, so the hook `finish` restarts them instead.
  updateStrategy:
    type: OnDelete
  selector:
    matchLabels: {{- include "flotilla.nodeLabels" . | nindent 6 }}
  # The template is the same for 3 to 16 replicas, so that adding a node does not restart the others.
  template:
    metadata:
      labels: {{- merge (include "flotilla.nodeLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations: {{- merge (dict "kubectl.kubernetes.io/default-container" "flotilla") .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      serviceAccountName: {{ include "flotilla.serviceAccount" . }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- $nodes := dict "labelSelector" (dict "matchLabels" (include "flotilla.nodeLabels" . | fromYaml)) }}
      {{- $affinity := deepCopy .Values.affinity }}
      {{- with .Values.antiAffinityTopologyKey }}
      {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
      {{- $rules := append (dig "podAntiAffinity" $required list $affinity) (merge (dict "topologyKey" .) $nodes) }}
      {{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $rules)) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ hasKey . "labelSelector" | ternary . (merge (deepCopy .) $nodes) | toJson }}
        {{- end }}
      {{- end }}
      initContainers:
        - name: start
          {{- include "flotilla.smallContainer" . | nindent 10 }}
          command: [bash, -c, {{ include "flotilla.script" (list . "files/start-node.sh") }}]
          env:
            - {name: ZONE_LABEL, value: {{ quote .Values.zoneLabel }}}
            - name: HOST_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          volumeMounts:
            - {name: pod, mountPath: /etc/flotilla/pod}
            {{- if .Values.zoneLabel }}
            - {name: kubernetes, mountPath: /etc/flotilla/kubernetes, readOnly: true}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: certs, mountPath: /etc/flotilla/certificates, readOnly: true}
            {{- end }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          args:
            - node
            - --node=$(POD_INDEX)
            - --cluster={{ include "flotilla.clusterId" . }}
            - --dir=/var/lib/flotilla
            - --settings=/etc/flotilla/pod/settings.toml
            - --listen={{ .Values.listenAddress }}:7101
            - --http={{ .Values.listenAddress }}:7201
            {{- if .Values.redis.enabled }}
            - --redis={{ .Values.listenAddress }}:7301
            {{- end }}
            - --advertise=$(POD_NAME).{{ $domain }}:7101
            {{- range until (min 3 .Values.replicas | int) }}
            - --controllers={{ add1 . }}={{ $name }}-{{ add1 . }}.{{ $domain }}:7401
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --certs-dir=/etc/flotilla/pod
            {{- else }}
            - --insecure
            - --http-hosts={{ include "flotilla.serviceHosts" . }}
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
            {{- if (.Values.etcd).enabled }}
            # An image of 0.2.0 would refuse the flag, but ignores the variable.
            - {name: FLOTILLA_ETCD, value: "{{ .Values.listenAddress }}:7501"}
            {{- end }}
            # For `kubectl exec POD -- flotilla ...`. A node's certificate has the rights of an admin.
            - {name: FLOTILLA_ENDPOINTS, value: "$(POD_NAME).{{ $domain }}:7101"}
            {{- if .Values.tls.enabled }}
            - {name: FLOTILLA_CA_CERT, value: /etc/flotilla/pod/ca.crt}
            - {name: FLOTILLA_CERT, value: /etc/flotilla/pod/node-$(POD_INDEX).crt}
            - {name: FLOTILLA_KEY, value: /etc/flotilla/node.key}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- $sources := .Values.extraEnvFrom }}
          {{- with .Values.backup.credentialsSecret }}
          {{- $sources = append $sources (dict "secretRef" (dict "name" .)) }}
          {{- end }}
          {{- with $sources }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7101}
            - {name: http, containerPort: 7201}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 7301}
            {{- end }}
            {{- if (.Values.etcd).enabled }}
            - {name: etcd, containerPort: 7501}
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
            - {name: pod, mountPath: /etc/flotilla/pod, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: certs, mountPath: /etc/flotilla/certificates, readOnly: true}
            # All pods have the same volumes, so this selects the node's own key. Kubernetes does not update such a
            # mount, which is why a renewal keeps the key.
            - {name: keys, mountPath: /etc/flotilla/node.key, subPathExpr: node-$(POD_INDEX).key, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: pod
          emptyDir: {}
        {{- if .Values.zoneLabel }}
        - name: kubernetes
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: certs
          projected: {{- include "flotilla.nodeFiles" (list . "crt") | nindent 12 }}
        - name: keys
          projected: {{- include "flotilla.nodeFiles" (list . "key") | nindent 12 }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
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
