# docs/kubernetes.md explains how to install, grow and shrink a cluster.

image:
  # No image is published. Build one with deploy/docker/Dockerfile, and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of pods. Further servers join by themselves. Before you lower it, let the last servers leave.
servers: 3

# These count when the cluster is created.
cluster:
  # `standalone` for plain Redis clients, or `cluster` for Redis Cluster clients.
  mode: standalone
  # Only in cluster mode.
  shards: 3
  # The replicas of each shard. This many pods, from number 0 on, create the cluster and are the seeds of the others.
  replicas: 3
  durability: quorum-fsync

# A Secret of yours with the keys `password` and `cluster-secret`. Without it, the chart makes one and keeps it.
existingSecret: ""
# The password in the chart's Secret. The default is a random one.
password: ""

tls:
  # A Secret of the type kubernetes.io/tls. With it, the ports for clients speak TLS.
  existingSecret: ""
  # `required` or `optional`.
  mode: required

# Further settings of docs/configuration.md, such as `maxmemory-policy: allkeys-lru`.
settings: {}

persistence:
  size: 8Gi
  # The default is the cluster's default class.
  storageClass: ""

# 2Gi hold 1504 MiB of data; see docs/production.md#memory. A CPU limit would delay heartbeats, and so cause elections.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# `DoNotSchedule` keeps a pod waiting rather than spread the pods unevenly; `ScheduleAnyway` only prefers an even spread.
spread:
  # With `DoNotSchedule`, nodes without the label topology.kubernetes.io/zone get no pod.
  zones: ScheduleAnyway
  nodes: DoNotSchedule

service:
  type: ClusterIP
  port: 6379
  annotations: {}

clusterDomain: cluster.local
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
