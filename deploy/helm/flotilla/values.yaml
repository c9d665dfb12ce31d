# wiki/Deploy.md shows how to install, upgrade and resize a cluster with this chart.

image:
  # No registry has the image. Push a release's, or that of `make image`, to yours.
  repository: flotilla
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# FULLNAME, the prefix of all names, is RELEASE-flotilla, or the release's name if that contains "flotilla". These
# values cannot change after the installation.
nameOverride: ""
fullnameOverride: ""

# Number of nodes: 1 for a trial, or at least 3. Pod N is node N. Change it only through Helm, which drains nodes first.
replicas: 3

# Cluster id: 32 hexadecimal digits. The default is derived from the namespace and the release name. It cannot change.
clusterId: ""

# By default, the chart creates a CA in the secret FULLNAME-ca unless it exists, and issues and renews the certificates
# in FULLNAME-nodes and FULLNAME-root. Uninstalling keeps these secrets.
tls:
  # If false, anyone who reaches a port can read, change and destroy all data.
  enabled: true
  # Further DNS names and IP addresses for the nodes' certificates, such as that of a load balancer.
  extraHosts: []
  # A certificate is renewed when a third of this time is left.
  lifetimeDays: 365
  # To use your own certificates: a secret with ca.crt, and with node-N.crt and node-N.key for every node.
  # Pods reload renewed certificates, but new keys take effect only with the next `helm upgrade`.
  nodeSecret: ""
  # Then also a secret with ca.crt, client-root.crt and client-root.key. The default is FULLNAME-root.
  rootSecret: ""
  certManager:
    # To use cert-manager: an issuer that signs only for this cluster and provides ca.crt, such as
    # {kind: Issuer, name: flotilla-ca}.
    issuerRef: {}

service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

redis:
  # Serve the Redis protocol on port 7301.
  enabled: true

etcd:
  # Serve the etcd API on port 7501.
  enabled: true

# A job that creates the cluster and its first groups. It changes nothing in an existing cluster.
init:
  enabled: true
  # Number of shards. It cannot be changed later.
  shards: 64
  # Number of groups for each node, including those that you add later. Each group has three replicas. With null, the
  # cluster has the fewest groups that use all nodes, and adds more as the load needs them.
  groupsPerNode: null

hooks:
  # How long an installation or upgrade waits for the pods, or until it is safe to restart the next one. Helm's own
  # --timeout limits the total.
  timeoutSeconds: 240

# Each node's volume. Kubernetes keeps the volumes when the release is uninstalled. These values cannot change after
# the installation; to enlarge a volume, edit its claim.
storage:
  size: 20Gi
  # The default is the default storage class of the Kubernetes cluster.
  className: ""

# A node sizes its caches for the memory limit. There is no CPU limit, because throttling delays heartbeats.
resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 2Gi

# Node settings by the names of their flags, such as `block-cache-bytes: 1GiB`. See `flotilla node --help`.
settings: {}

log:
  filter: info
  json: true

# Backups need keys or a cloud identity. With an identity, give the backup commands no --credentials.
#
# EKS: the annotation below, or a Pod Identity association, which needs no value.
#   serviceAccount: {annotations: {eks.amazonaws.com/role-arn: ROLE_ARN}}
# GKE, where the pod's identity comes from the metadata service. A role that is granted to the Kubernetes service
# account itself needs no annotation.
#   serviceAccount: {annotations: {iam.gke.io/gcp-service-account: EMAIL}}
#   extraEnv: [{name: FLOTILLA_INSTANCE_PROFILE, value: "true"}]
# AKS:
#   serviceAccount: {annotations: {azure.workload.identity/client-id: CLIENT_ID}}
#   podLabels: {azure.workload.identity/use: "true"}
#   extraEnv: [{name: AZURE_STORAGE_ACCOUNT_NAME, value: ACCOUNT}]
# GCS from another cluster: mount an external_account file and the projected token that it names with extraVolumes and
# extraVolumeMounts, and set GOOGLE_APPLICATION_CREDENTIALS to the file in extraEnv.
#
# For a store with a private CA, mount the CA in the same way, and set AWS_CA_BUNDLE to its path.
backup:
  # A secret whose keys become environment variables of the nodes, such as AWS_ACCESS_KEY_ID or FLOTILLA_BACKUP_KEY. A
  # pod reads them only at startup. For keys that expire, mount a secret with a credentials file instead (defaultMode:
  # 0440, no subPath), and name its directory in `settings: {backup-credentials-dir: DIR}`.
  credentialsSecret: ""

# The service account of the nodes.
serviceAccount:
  create: true
  # The default is FULLNAME, or `default` if create is false.
  name: ""
  # See `backup` above.
  annotations: {}

# Objects for the Prometheus Operator, and for Grafana's dashboard sidecar. The alert rules and the dashboard cover all
# clusters, so install them with one release.
metrics:
  serviceMonitor:
    # With your own certificates, this needs the secret FULLNAME-prometheus, with ca.crt, client-prometheus.crt and
    # client-prometheus.key.
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  grafanaDashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"

# The label of a worker host that holds its zone. The scheduler spreads each group over the zones. Reading it takes a
# ClusterRole; use "" if you may not create one.
zoneLabel: topology.kubernetes.io/zone
# No two nodes run in the same domain of this key, so that one failure cannot take a quorum. Use "" to try the chart on
# a single host.
antiAffinityTopologyKey: kubernetes.io/hostname
affinity: {}
# An entry without a labelSelector selects the nodes.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Additions to the pods of the nodes.
podLabels: {}
podAnnotations: {}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Overrides for the security contexts of all pods and containers, which meet the `restricted` Pod Security Standard.
# On OpenShift, set runAsUser, runAsGroup and fsGroup to values of the namespace's range.
podSecurityContext: {}
securityContext: {}

# Let only the nodes reach the peer port.
networkPolicy: true
# Use "[::]" if pods have only IPv6 addresses.
listenAddress: 0.0.0.0
clusterDomain: cluster.local
