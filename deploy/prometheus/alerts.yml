# Alerts for one or more Kvorum clusters. Each cluster has its own `job`, whose name begins with kvorum.
#
# `page` is for alerts that cannot wait: clients are not served, or soon will not be. `ticket` can wait until the morning.

groups:
  - name: kvorum
    rules:
      - alert: KvorumShardWithoutLeader
        expr: max by (job, shard) (kvorum_shard_serves) == 0
        for: 15s
        labels: {severity: page}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader
          description: Its commands wait for some seconds and then get an error. Most of its replicas are down or cut off. The web console of any server names them.

      - alert: KvorumServerDown
        expr: up{job=~"kvorum.*"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Server {{ $labels.instance }} does not answer
          description: Clients are served while a majority of each shard is up. One more failure may stop shards. Start the server again; it catches up by itself.

      - alert: KvorumDiskFull
        expr: kvorum_disk_full == 1
        labels: {severity: page}
        annotations:
          summary: The disk of {{ $labels.instance }} is full
          description: Its data cannot grow. When half of the servers have full disks, writes are refused. Free space; writes continue by themselves.

      - alert: KvorumOutOfMemory
        expr: max by (job, shard) (kvorum_memory_full) == 1
        for: 15s
        labels: {severity: page}
        annotations:
          summary: Shard {{ $labels.shard }} rejects commands with OOM
          description: Reads and deletions work. `kvorum cluster status` names the limit that was reached, and how to raise it.

      - alert: KvorumCommandsRejected
        expr: sum by (job, shard, cause) (increase(kvorum_memory_rejections_total[5m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Shard {{ $labels.shard }} rejected commands with OOM (cause {{ $labels.cause }})
          description: For ten minutes, `kvorum cluster status` names the limit and a remedy. The server's log has the sizes.

      - alert: KvorumMemoryRunsOut
        expr: max by (job, shard) (kvorum_memory_used_bytes / kvorum_memory_limit_bytes unless kvorum_memory_can_evict == 1) > 0.9
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Shard {{ $labels.shard }} has {{ $value | humanizePercentage }} of its memory, and few keys or none may be evicted
          description: At the limit, writes that may grow the data get OOM.

      - alert: KvorumReplicaStopped
        expr: kvorum_raft_failed == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: The replica of shard {{ $labels.shard }} on {{ $labels.instance }} stopped
          description: The cluster replaces it by itself if it can. `kvorum cluster status` and the log of the server show the reason.

      - alert: KvorumReplicasMissing
        expr: max by (job, shard) (kvorum_replicas_missing) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Shard {{ $labels.shard }} lacks {{ $value }} of its replicas
          description: It tolerates fewer failures than wanted. `kvorum cluster status` names the cause.

      - alert: KvorumReplicaBehind
        expr: kvorum_replica_data_age_seconds > 30
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: The replica of shard {{ $labels.shard }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind
          description: It cannot take over until it has caught up. Look at the disk and the network of its server.

      - alert: KvorumDiskFillsUp
        expr: predict_linear(kvorum_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day

      - alert: KvorumLeadersChange
        expr: sum by (job, shard) (increase(kvorum_raft_elections_won_total[15m])) > 5
        labels: {severity: ticket}
        annotations:
          summary: Shard {{ $labels.shard }} has changed its leader {{ $value | humanize }} times in 15 minutes
          description: Each change holds clients for a moment. The events in the web console have the reasons. Often a disk or a machine is overloaded.

      - alert: KvorumSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(kvorum_wal_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Syncs of the log on {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)
          description: Writes wait for the disks of a majority.

      - alert: KvorumConnectionsRunOut
        expr: kvorum_connected_clients / kvorum_max_clients > 0.9
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Port {{ $labels.shard }} of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its connections
          description: When none is left, clients are turned away. `kvorum clients` finds clients that leak connections.

      - alert: KvorumUnknownOutcomes
        expr: sum by (job) (rate(kvorum_unknown_outcomes_total[5m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Writes are answered with UNKNOWN for ten minutes
          description: These writes may or may not have run. No majority confirms entries in time. Look at the disks and the network between the servers.

      - alert: KvorumBackupIsOld
        expr: >-
          time() - max by (job) (kvorum_backup_timestamp_seconds) > 2 * (max by (job) (kvorum_backup_interval_seconds) > 0)
          or time() - (max by (job) (kvorum_backup_timestamp_seconds) > 0) > 2 * 86400 and max by (job) (kvorum_backup_interval_seconds) == 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old
          description: A restore would lack all later writes. The web console and the log of the server that leads the meta group have the reason.
