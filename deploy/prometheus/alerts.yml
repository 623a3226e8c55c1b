# Alerts for one or more Kvorum clusters. Each cluster has its own `job`, whose name begins with kvorum.
#
# Severity `page` means a current or imminent outage. `ticket` can wait until working hours. `info` needs no
# notification. The label `kind` names the problem that `kvorum cluster status` shows for an alert.

groups:
  - name: kvorum
    rules:
      - alert: KvorumShardWithoutLeader
        expr: (max by (job, shard) (kvorum_shard_serves) or 0 * max by (job, shard) (kvorum_shard_slots)) == 0
        for: 15s
        labels: {severity: page, kind: shard-leaderless}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader
          description: Commands block for a few seconds and then fail. A majority of the replicas is down or partitioned; the web console lists them.

      - alert: KvorumServerDown
        expr: up{job=~"kvorum.*"} == 0
        for: 1m
        labels: {severity: page, kind: server-down}
        annotations:
          summary: Server {{ $labels.instance }} is unreachable
          description: Shards remain available while they have a quorum, but another failure may cause an outage. Restart the server; it catches up automatically.

      - alert: KvorumImportModeLeftOn
        expr: max by (job) (kvorum_import_mode) == 1 unless max by (job) (kvorum_importer_connected) == 1
        for: 5m
        labels: {severity: page, kind: import-orphaned}
        annotations:
          summary: import-mode is on in {{ $labels.job }}, but no importer is running
          description: Keys neither expire nor are evicted. Rerun the import to resume it, or run `kvorum import --abandon`.

      - alert: KvorumDiskFull
        expr: kvorum_disk_full == 1
        labels: {severity: page, kind: disk-full}
        annotations:
          summary: The disk of {{ $labels.instance }} is full
          description: The server cannot store more data. Writes are rejected once half of the servers have full disks, and resume automatically when space is freed.

      - alert: KvorumOutOfMemory
        expr: max by (job, shard) (kvorum_memory_full) == 1
        for: 15s
        labels: {severity: page, kind: out-of-memory}
        annotations:
          summary: Shard {{ $labels.shard }} rejects commands with OOM
          description: Reads and deletions still work. `kvorum cluster status` shows which limit was reached and how to raise it.

      - alert: KvorumCommandsRejected
        expr: sum by (job, shard, cause) (increase(kvorum_memory_rejections_total[5m])) > 0
        labels: {severity: ticket, kind: oom-rejections}
        annotations:
          summary: Shard {{ $labels.shard }} rejected commands with OOM (cause {{ $labels.cause }})
          description: For the next ten minutes, `kvorum cluster status` shows the limit and how to fix it. The server log has the sizes.

      - alert: KvorumMemoryRunsOut
        expr: max by (job, shard) (kvorum_memory_used_bytes / kvorum_memory_limit_bytes unless kvorum_memory_can_evict == 1) > 0.9
        for: 5m
        labels: {severity: ticket, kind: shard-memory-low}
        annotations:
          summary: Shard {{ $labels.shard }} is at {{ $value | humanizePercentage }} of its memory limit, with few or no evictable keys
          description: At the limit, writes that need more memory fail with OOM.

      - alert: KvorumDatabaseQuotaRunsOut
        expr: max by (job, db) (kvorum_db_protected_bytes / kvorum_db_quota_bytes) > 0.9
        for: 5m
        labels: {severity: ticket, kind: database-memory-low}
        annotations:
          summary: Database {{ $labels.db }} is at {{ $value | humanizePercentage }} of its quota, with keys that cannot be evicted
          description: At the quota, its writes fail with OOM. Raise database-maxmemory, or delete keys.

      - alert: KvorumReplicaStopped
        expr: kvorum_raft_failed == 1
        for: 1m
        labels: {severity: page, kind: replica-stopped}
        annotations:
          summary: The replica of shard {{ $labels.shard }} on {{ $labels.instance }} stopped
          description: The cluster replaces the replica automatically if possible. See `kvorum cluster status` and the server log for the cause.

      - alert: KvorumReplicasMissing
        expr: max by (job, shard) (kvorum_replicas_missing) > 0
        for: 15m
        labels: {severity: ticket, kind: replicas-missing}
        annotations:
          summary: Shard {{ $labels.shard }} is missing {{ $value }} of its replicas
          description: Fault tolerance is reduced. See `kvorum cluster status` for the cause.

      - alert: KvorumReplicaBehind
        expr: kvorum_replica_data_age_seconds > 30
        for: 2m
        labels: {severity: ticket, kind: replica-behind}
        annotations:
          summary: The replica of shard {{ $labels.shard }} on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind
          description: The replica cannot become leader until it catches up. Check its server's disk and network.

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
          description: Each election pauses clients briefly. A common cause is an overloaded disk or host; see the events in the web console.

      - alert: KvorumSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(kvorum_wal_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: ticket, kind: slow-disk}
        annotations:
          summary: WAL fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }} (p99)
          description: Write latency depends on the fsync latency of a majority of replicas.

      - alert: KvorumConnectionsRunOut
        expr: kvorum_connected_clients / kvorum_max_clients > 0.9
        for: 5m
        labels: {severity: ticket, kind: connection-limit}
        annotations:
          summary: Port {{ $labels.shard }} of {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its connection limit
          description: At the limit, new connections are refused. Run `kvorum clients` to find connection leaks.

      - alert: KvorumUnknownOutcomes
        expr: sum by (job) (rate(kvorum_unknown_outcomes_total[5m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Writes have been returning UNKNOWN for ten minutes
          description: These writes were not confirmed by a quorum in time, and may or may not have been applied. Check the disks and the network between the servers.

      - alert: KvorumBackupIsOld
        expr: >-
          time() - max by (job) (kvorum_backup_timestamp_seconds) > 2 * (max by (job) (kvorum_backup_interval_seconds) > 0)
          or time() - (max by (job) (kvorum_backup_timestamp_seconds) > 0) > 2 * 86400 and max by (job) (kvorum_backup_interval_seconds) == 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old
          description: A restore would lose all writes since then. See the web console, or the log of the meta group leader, for the cause.

      - alert: KvorumBackupRetentionFails
        expr: max by (job) (kvorum_backup_retention_failing) == 1
        for: 30m
        labels: {severity: ticket, kind: retention-failing}
        annotations:
          summary: Old backups of {{ $labels.job }} are not being deleted
          description: The backup location will fill up. `kvorum cluster status` names the cause.

      - alert: KvorumLogArchiveIsBehind
        expr: time() - max by (job) (kvorum_backup_log_timestamp_seconds) > 60 and max by (job) (kvorum_backup_log_enabled) == 1
        for: 5m
        labels: {severity: page, kind: archive-failing}
        annotations:
          summary: The log archive of {{ $labels.job }} is behind
          description: Point-in-time recovery cannot reach recent writes. Unless a base backup is still running, `kvorum cluster status` names the cause.

      - alert: KvorumLogArchiveHasGap
        expr: time() - (max by (job) (kvorum_backup_log_gap_timestamp_seconds) > 0) < 3600
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The log archive of {{ $labels.job }} has a gap
          description: A period cannot be recovered. `kvorum restore --list` shows it and its cause.

      - alert: KvorumStandbyIsBehind
        expr: max by (job) (kvorum_standby_lag_seconds) > 60
        for: 5m
        labels: {severity: page, kind: standby-behind}
        annotations:
          summary: The standby {{ $labels.job }} is behind its primary
          description: A promotion would lose recent writes. `kvorum standby status` names the cause.

      - alert: KvorumNoBackup
        expr: max by (job) (kvorum_backup_timestamp_seconds) == 0 and max by (job) (kvorum_backup_interval_seconds) == 0
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: Cluster {{ $labels.job }} has no backup and no backup schedule
          description: Replication does not protect against accidental deletion. Set `backup-to`, or silence this alert for a cache.

      - alert: KvorumMetaGroupWithoutLeader
        expr: max by (job) (kvorum_raft_role{shard="meta", role="leader"}) == 0
        for: 1m
        labels: {severity: page, kind: meta-no-quorum}
        annotations:
          summary: The meta group of {{ $labels.job }} has no leader
          description: Servers, shards, users and cluster-wide settings cannot change, and no replica is replaced.

      - alert: KvorumTargetMissing
        expr: max by (job) (kvorum_cluster_servers) > count by (job) (kvorum_cluster_servers or up == 0)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Prometheus does not scrape all {{ $value }} servers of {{ $labels.job }}
          description: Compare the targets with `kvorum cluster status`.

      - alert: KvorumClusterMissing
        expr: count by (job) (max_over_time(up{job=~"kvorum.*"}[1d])) unless count by (job) (up)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: All targets of {{ $labels.job }} have disappeared
          description: The cluster was deleted, or service discovery no longer finds it. No other alert can fire for it.

      - alert: KvorumConnectionsRefused
        expr: sum by (job, instance, reason) (increase(kvorum_client_connections_refused_total[5m])) > 0
        labels: {severity: ticket, kind: connections-refused}
        annotations:
          summary: Server {{ $labels.instance }} refused connections (reason {{ $labels.reason }})
          description: Run `kvorum clients` to find the clients with the most connections.

      # Each of these problems may last only ten seconds.
      - alert: KvorumRecurringRejections
        expr: >-
          max by (job, kind) (max_over_time(kvorum_problems{kind=~"clients-disconnected|script-busy|connections-refused"}[5m])) > 0
          unless on (job, kind) ALERTS{alertstate="firing", alertname="KvorumConnectionsRefused"}
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Cluster {{ $labels.job }} repeatedly rejects clients ({{ $labels.kind }})
          description: Watch `kvorum top` or the web console, which show each occurrence for ten seconds.

      # Servers report their certificates as problems, but proxies do not.
      - alert: KvorumProxyCertificateExpiring
        expr: kvorum_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400 unless on (job, instance) kvorum_problems
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The {{ $labels.role }} certificate of proxy {{ $labels.instance }} for {{ $labels.side }} has expired or expires within a week
          description: Renew it. See "Rotate certificates" in docs/operate/certificates.md.

      - alert: KvorumProxyCertificateMismatch
        expr: kvorum_tls_certificate_regressions > 0 unless on (job, instance) kvorum_problems
        for: 30s
        labels: {severity: page}
        annotations:
          summary: The new certificate of proxy {{ $labels.instance }} lacks a name, purpose or issuer of its predecessor
          description: Its log names what is missing. See "Rotate certificates" in docs/operate/certificates.md.

      - alert: KvorumSlotMigrationStalled
        expr: >-
          max by (job) (kvorum_slot_migration_pending_slots) > 0
          unless sum by (job) (changes(kvorum_slot_migration_received_bytes[5m]) + changes(kvorum_slot_migration_pending_slots[5m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: A slot migration of {{ $labels.job }} makes no progress
          description: Inspect or cancel it with `kvorum cluster moves`.

      # These rules cover every problem for which no rule above is firing. Their order matters.
      - alert: KvorumOutage
        expr: >-
          max by (job, kind) (kvorum_problems{level="bad"}) > 0
          unless on (job, kind) ALERTS{alertstate="firing", severity="page", alertname!~"KvorumOutage|KvorumOutageImminent"}
        for: 30s
        labels: {severity: page}
        annotations:
          summary: Cluster {{ $labels.job }} is rejecting clients ({{ $labels.kind }})
          description: Run `kvorum cluster status`, or open the web console, for details and a remedy.

      - alert: KvorumOutageImminent
        expr: >-
          max by (job, kind) (kvorum_problems{level="risk",
          kind=~"server-(down|data-lost|unreachable|memory-low)|replica-(stopped|stalled)|meta-no-quorum|foreign-cluster|topology-divergence|certificate-(expired|mismatch)|peer-trust-mismatch"}) > 0
          unless on (job, kind) ALERTS{alertstate="firing", severity="page", alertname!="KvorumOutageImminent"}
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Cluster {{ $labels.job }} is close to an outage ({{ $labels.kind }})
          description: Run `kvorum cluster status`, or open the web console, for details and a remedy.

      - alert: KvorumAtRisk
        expr: >-
          max by (job, kind) (kvorum_problems{level="risk"} or kvorum_problems{kind=~"certificate-expiring|unauthenticated-access"}) > 0
          unless on (job, kind) ALERTS{alertstate="firing", alertname!~"KvorumAtRisk|KvorumAdvice"}
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Cluster {{ $labels.job }} is at risk ({{ $labels.kind }})
          description: Run `kvorum cluster status`, or open the web console, for details and a remedy.

      - alert: KvorumAdvice
        expr: >-
          max by (job, kind) (kvorum_problems{level="advice"}) > 0
          unless on (job, kind) ALERTS{alertstate="firing", alertname!="KvorumAdvice"}
        for: 15m
        labels: {severity: info}
        annotations:
          summary: The configuration or workload of {{ $labels.job }} needs attention ({{ $labels.kind }})
          description: Run `kvorum cluster status`, or open the web console, for details and a remedy.
