# See docs/kubernetes.md for how to install and scale a cluster.

image:
  # No image is published. Build one with deploy/docker/Dockerfile, and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Number of pods. New servers join automatically. Before scaling down, run `kvorum cluster leave` for the
# servers in the highest-numbered pods.
servers: 3

# These values apply only when the cluster is created.
cluster:
  # `standalone` for one shard, or `cluster` for several. Plain clients need `endpoint.enabled` in cluster mode.
  mode: standalone
  # Initial number of shards, in cluster mode only.
  shards: 3
  # Replicas per shard. This many pods, starting at ordinal 0, create the cluster and act as seeds.
  replicas: 3
  durability: quorum-fsync

# An existing Secret with the keys `password` and `cluster-secret`. If empty, the chart creates one and
# keeps it on uninstall.
existingSecret: ""
# Password for the generated Secret. Random if empty.
password: ""

tls:
  # An existing Secret of type kubernetes.io/tls. Enables TLS on the client ports.
  existingSecret: ""
  # `required` or `optional`.
  mode: required

# Additional settings from docs/configuration.md, such as `maxmemory-policy: allkeys-lru`.
settings: {}

persistence:
  size: 8Gi
  # If empty, the default StorageClass is used.
  storageClass: ""

# 2Gi holds 1504 MiB of data; see docs/production.md#memory. Avoid a CPU limit: throttling delays heartbeats
# and triggers elections.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# Topology spread constraints. `DoNotSchedule` enforces an even spread; `ScheduleAnyway` only prefers it.
spread:
  # `DoNotSchedule` excludes nodes without the label topology.kubernetes.io/zone.
  zones: ScheduleAnyway
  nodes: DoNotSchedule

service:
  type: ClusterIP
  port: 6379
  annotations: {}

# A second Service, NAME-endpoint:6379, through which plain Redis clients reach all shards.
endpoint:
  enabled: false
  type: ClusterIP
  annotations: {}

clusterDomain: cluster.local
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
