# Tests of the alert rules: promtool test rules alerts.test.yml

rule_files: [alerts.yml]

tests:
  - name: an importer on any server counts until it dies, and the alert ends with the mode
    interval: 1m
    input_series:
      - {series: 'kvorum_import_mode{job="kvorum", instance="a"}', values: 1+0x20 0+0x10}
      - {series: 'kvorum_import_mode{job="kvorum", instance="b"}', values: 1+0x20 0+0x10}
      - {series: 'kvorum_importer_connected{job="kvorum", instance="a"}', values: 0+0x30}
      - {series: 'kvorum_importer_connected{job="kvorum", instance="b"}', values: 1+0x10 0+0x20}
      - {series: 'kvorum_importer_connected{job="kvorum-other", instance="c"}', values: 1+0x30}
    alert_rule_test:
      - {alertname: KvorumImportModeLeftOn, eval_time: 10m}
      - {alertname: KvorumImportModeLeftOn, eval_time: 14m}
      - alertname: KvorumImportModeLeftOn
        eval_time: 17m
        exp_alerts:
          - exp_labels: {job: kvorum, severity: page, kind: import-orphaned}
            exp_annotations:
              summary: import-mode is on in kvorum, but no importer is running
              description: Keys neither expire nor are evicted. Rerun the import to resume it, or run `kvorum import --abandon`.
      - {alertname: KvorumImportModeLeftOn, eval_time: 28m}

  - name: the backup location fails from minute 10 to 50, which leaves a gap
    interval: 1m
    input_series:
      - {series: 'kvorum_backup_retention_failing{job="kvorum", instance="a"}', values: 0+0x10 1+0x38 0+0x70}
      - {series: 'kvorum_backup_log_enabled{job="kvorum", instance="a"}', values: 1+0x120}
      - {series: 'kvorum_backup_log_timestamp_seconds{job="kvorum", instance="a"}', values: 0+60x10 600+0x38 3000+60x70}
      - {series: 'kvorum_backup_log_timestamp_seconds{job="kvorum", instance="partitioned"}', values: 0+0x120}
      - {series: 'kvorum_backup_log_gap_timestamp_seconds{job="kvorum", instance="a"}', values: 0+0x49 3000+0x70}
      - {series: 'kvorum_backup_log_enabled{job="kvorum-other", instance="c"}', values: 0+0x120}
      - {series: 'kvorum_backup_log_timestamp_seconds{job="kvorum-other", instance="c"}', values: 0+0x120}
    alert_rule_test:
      - {alertname: KvorumBackupRetentionFails, eval_time: 30m}
      - alertname: KvorumBackupRetentionFails
        eval_time: 45m
        exp_alerts:
          - exp_labels: {job: kvorum, severity: ticket, kind: retention-failing}
            exp_annotations:
              summary: Old backups of kvorum are not being deleted
              description: The backup location will fill up. `kvorum cluster status` names the cause.
      - {alertname: KvorumBackupRetentionFails, eval_time: 51m}
      - {alertname: KvorumLogArchiveIsBehind, eval_time: 15m}
      - alertname: KvorumLogArchiveIsBehind
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: kvorum, severity: page, kind: archive-failing}
            exp_annotations:
              summary: The log archive of kvorum is behind
              description: Point-in-time recovery cannot reach recent writes. Unless a base backup is still running, `kvorum cluster status` names the cause.
      - {alertname: KvorumLogArchiveIsBehind, eval_time: 51m}
      - {alertname: KvorumLogArchiveHasGap, eval_time: 49m}
      - alertname: KvorumLogArchiveHasGap
        eval_time: 52m
        exp_alerts:
          - exp_labels: {job: kvorum, severity: ticket}
            exp_annotations:
              summary: The log archive of kvorum has a gap
              description: A period cannot be recovered. `kvorum restore --list` shows it and its cause.
      - {alertname: KvorumLogArchiveHasGap, eval_time: 111m}

  - name: one server of a standby stops following at minute 20, and resumes at minute 40
    interval: 1m
    input_series:
      - {series: 'kvorum_standby_lag_seconds{job="kvorum", instance="a"}', values: 3+0x50}
      - {series: 'kvorum_standby_lag_seconds{job="kvorum", instance="b"}', values: 3+0x19 63+60x19 3+0x10}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 24m}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="KvorumStandbyIsBehind"}', value: 1}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 41m}

  - name: a target disappears with the only replica of a shard and the meta leader, and returns
    interval: 1m
    input_series:
      - {series: 'kvorum_cluster_servers{job="kvorum", instance="a"}', values: 2+0x30}
      - {series: 'kvorum_cluster_servers{job="kvorum", instance="b"}', values: 2+0x9 stale _x9 2+0x10}
      - {series: 'kvorum_shard_slots{job="kvorum", instance="a", shard="0"}', values: 16384+0x30}
      - {series: 'kvorum_shard_serves{job="kvorum", instance="b", shard="0"}', values: 1+0x9 stale _x9 1+0x10}
      - {series: 'kvorum_raft_role{job="kvorum", instance="a", shard="meta", role="leader"}', values: 0+0x30}
      - {series: 'kvorum_raft_role{job="kvorum", instance="b", shard="meta", role="leader"}', values: 1+0x9 stale _x9 1+0x10}
    promql_expr_test:
      - {expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 9m}
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KvorumTargetMissing"}', value: 1}
          - {labels: '{alertname="KvorumShardWithoutLeader"}', value: 1}
          - {labels: '{alertname="KvorumMetaGroupWithoutLeader"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: all targets disappear, and return
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="a"}', values: 1+0x9 stale _x9 1+0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KvorumClusterMissing"}', value: 1}
      - {expr: *firing, eval_time: 21m}

  - name: a server is down and then partitioned, with one alert at a time
    interval: 1m
    input_series:
      - {series: 'up{job="kvorum", instance="b"}', values: 0+0x19 1+0x30}
      - {series: 'kvorum_problems{job="kvorum", instance="a", kind="server-down", level="risk"}', values: 1+0x39 0+0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KvorumServerDown"}', value: 1}
      - expr: *firing
        eval_time: 39m
        exp_samples:
          - {labels: '{alertname="KvorumOutageImminent"}', value: 1}
      - {expr: *firing, eval_time: 41m}

  - name: a failover does not page
    interval: 1m
    input_series:
      - {series: 'kvorum_problems{job="kvorum", kind="shard-leaderless", level="bad"}', values: 0 1 0 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m}
      - {expr: *firing, eval_time: 2m}

  - name: there is no backup for a day, then a schedule that fails, then a backup
    interval: 5m
    input_series:
      - {series: 'kvorum_backup_timestamp_seconds{job="kvorum"}', values: 0+0x311 93600+0x5}
      - {series: 'kvorum_backup_interval_seconds{job="kvorum"}', values: 0+0x299 3600+0x17}
    promql_expr_test:
      - {expr: *firing, eval_time: 23h}
      - expr: *firing
        eval_time: 24h30m
        exp_samples:
          - {labels: '{alertname="KvorumNoBackup"}', value: 1}
      - expr: *firing
        eval_time: 25h45m
        exp_samples:
          - {labels: '{alertname="KvorumBackupIsOld"}', value: 1}
      - {expr: *firing, eval_time: 26h5m}

  - name: a slot migration makes progress, stalls and ends
    interval: 1m
    input_series:
      - {series: 'kvorum_slot_migration_pending_slots{job="kvorum"}', values: 100+0x40 0+0x5}
      - {series: 'kvorum_slot_migration_received_bytes{job="kvorum"}', values: 0+10x20 200+0x19 0+0x5}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 39m
        exp_samples:
          - {labels: '{alertname="KvorumSlotMigrationStalled"}', value: 1}
      - {expr: *firing, eval_time: 42m}

  - name: a server is overloaded for twenty minutes
    interval: 1m
    input_series:
      - {series: 'kvorum_disk_full{job="kvorum"}', values: 1+0x20 0+0x20}
      - {series: 'kvorum_memory_full{job="kvorum"}', values: 1+0x20 0+0x20}
      - {series: 'kvorum_raft_failed{job="kvorum"}', values: 1+0x20 0+0x20}
      - {series: 'kvorum_replicas_missing{job="kvorum"}', values: 1+0x20 0+0x20}
      - {series: 'kvorum_memory_used_bytes{job="kvorum"}', values: 95+0x20 50+0x20}
      - {series: 'kvorum_memory_limit_bytes{job="kvorum"}', values: 100+0x40}
      - {series: 'kvorum_connected_clients{job="kvorum"}', values: 95+0x20 50+0x20}
      - {series: 'kvorum_max_clients{job="kvorum"}', values: 100+0x40}
      - {series: 'kvorum_replica_data_age_seconds{job="kvorum"}', values: 60+0x20 0+0x20}
      - {series: 'kvorum_memory_rejections_total{job="kvorum"}', values: 0+1x20 20+0x20}
      - {series: 'kvorum_db_protected_bytes{job="kvorum"}', values: 95+0x20 50+0x20}
      - {series: 'kvorum_db_quota_bytes{job="kvorum"}', values: 100+0x40}
      - {series: 'kvorum_client_connections_refused_total{job="kvorum"}', values: 0+1x20 20+0x20}
      - {series: 'kvorum_raft_elections_won_total{job="kvorum"}', values: 0+1x20 20+0x20}
      - {series: 'kvorum_unknown_outcomes_total{job="kvorum"}', values: 0+1x20 20+0x20}
      - {series: 'kvorum_wal_sync_duration_seconds_bucket{job="kvorum", le="1"}', values: 0+1x20 20+0x20}
      - {series: 'kvorum_wal_sync_duration_seconds_bucket{job="kvorum", le="+Inf"}', values: 0+1x20 20+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFull"}', value: 1}
          - {labels: '{alertname="KvorumOutOfMemory"}', value: 1}
          - {labels: '{alertname="KvorumReplicaStopped"}', value: 1}
          - {labels: '{alertname="KvorumReplicasMissing"}', value: 1}
          - {labels: '{alertname="KvorumMemoryRunsOut"}', value: 1}
          - {labels: '{alertname="KvorumDatabaseQuotaRunsOut"}', value: 1}
          - {labels: '{alertname="KvorumConnectionsRunOut"}', value: 1}
          - {labels: '{alertname="KvorumReplicaBehind"}', value: 1}
          - {labels: '{alertname="KvorumCommandsRejected"}', value: 1}
          - {labels: '{alertname="KvorumConnectionsRefused"}', value: 1}
          - {labels: '{alertname="KvorumLeadersChange"}', value: 1}
          - {labels: '{alertname="KvorumUnknownOutcomes"}', value: 1}
          - {labels: '{alertname="KvorumSlowDisk"}', value: 1}
      - {expr: *firing, eval_time: 40m}

  - name: a disk fills up, and is enlarged
    interval: 1m
    input_series:
      - {series: 'kvorum_disk_free_bytes{job="kvorum"}', values: 1000-5x70 90000+0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="KvorumDiskFillsUp"}', value: 1}
      - {expr: *firing, eval_time: 80m}

  - name: short problems alert only while they recur
    interval: 1m
    input_series:
      - {series: 'kvorum_problems{job="kvorum", kind="script-busy", level="bad"}', values: 1 0+0x18 1 0 0 1 0 0 1 0 0 1 0 0 1 0+0x10}
      - {series: 'kvorum_problems{job="kvorum", kind="clients-disconnected", level="risk"}', values: 1 0+0x18 1 0 0 1 0 0 1 0 0 1 0 0 1 0+0x10}
      - {series: 'kvorum_problems{job="kvorum", kind="connections-refused", level="advice"}', values: 1 0+0x18 1 0 0 1 0 0 1 0 0 1 0 0 1 0+0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m}
      - expr: *firing
        eval_time: 33m
        exp_samples:
          - {labels: '{alertname="KvorumRecurringRejections"}', value: 3}
      - {expr: *firing, eval_time: 40m}

  - name: the certificate of a proxy enters its last week, and is renewed
    interval: 1m
    input_series:
      - {series: 'kvorum_tls_certificate_expiry_timestamp_seconds{job="kvorum", instance="proxy"}', values: 605400+0x20 9000000+0x10}
      - {series: 'kvorum_tls_certificate_expiry_timestamp_seconds{job="kvorum", instance="server"}', values: 605400+0x30}
      - {series: 'kvorum_problems{job="kvorum", instance="server"}', values: 0+0x30}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m}
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KvorumProxyCertificateExpiring"}', value: 1}
      - {expr: *firing, eval_time: 25m}

  - name: a rotation locks out clients and restarted servers, and is corrected
    interval: 1m
    input_series:
      - {series: 'kvorum_problems{job="kvorum", instance="server", kind="certificate-mismatch", level="bad"}', values: 1+0x20 0+0x5}
      - {series: 'kvorum_problems{job="kvorum", instance="server", kind="peer-trust-mismatch", level="risk"}', values: 1+0x20 0+0x5}
      - {series: 'kvorum_problems{job="kvorum", instance="server", kind="node-crowded", level="risk"}', values: 1+0x20 0+0x5}
      - {series: 'kvorum_tls_certificate_regressions{job="kvorum", instance="server"}', values: 1+0x20 0+0x5}
      - {series: 'kvorum_tls_certificate_regressions{job="kvorum", instance="proxy"}', values: 1+0x20 0+0x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KvorumOutage"}', value: 1}
          - {labels: '{alertname="KvorumOutageImminent"}', value: 1}
          - {labels: '{alertname="KvorumAtRisk"}', value: 1}
          - {labels: '{alertname="KvorumProxyCertificateMismatch"}', value: 1}
      - {expr: *firing, eval_time: 23m}
