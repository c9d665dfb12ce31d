# wiki/Deploy.md shows how to install, upgrade and resize a cluster with this chart.

image:
  # No image is published. Build deploy/docker/Dockerfile and push it to your registry.
  repository: flotilla
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Number of nodes, at least 3. Pod N is node N. Drain a node before you lower this number.
replicas: 3

# Cluster id: 32 hexadecimal digits. The default is derived from the namespace and the release name. It cannot change.
clusterId: ""

tls:
  # If false, anyone who reaches a port can read, change and destroy all data.
  enabled: true
  # Secret with ca.crt, and node-N.crt and node-N.key for every node. The default is FULLNAME-nodes.
  nodeSecret: ""
  # Secret with ca.crt, client-root.crt and client-root.key, for the init job only. The default is FULLNAME-root.
  rootSecret: ""

redis:
  # Serve the Redis protocol on port 7301.
  enabled: true

# A job that creates the cluster and its first groups. It changes nothing in an existing cluster.
init:
  enabled: true
  # Number of shards. It cannot be changed later.
  shards: 64
  # Number of groups for each node, including those that you add later. Each group has three replicas.
  groupsPerNode: 1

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

# Additions to the pods of the nodes, such as the credentials of an object store for backups.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}

# No two nodes run in the same domain of this key, so that one failure cannot take a quorum. Use
# topology.kubernetes.io/zone for one node per zone, or "" to try the chart on a single host.
antiAffinityTopologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Let only the nodes reach the peer port.
networkPolicy: true
# Use "[::]" if pods have only IPv6 addresses.
listenAddress: 0.0.0.0
clusterDomain: cluster.local
