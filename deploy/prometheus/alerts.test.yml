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
          - exp_labels: {job: kvorum, severity: page}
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
          - exp_labels: {job: kvorum, severity: ticket}
            exp_annotations:
              summary: Old backups of kvorum are not being deleted
              description: The backup location will fill up. `kvorum cluster status` names the cause.
      - {alertname: KvorumBackupRetentionFails, eval_time: 51m}
      - {alertname: KvorumLogArchiveIsBehind, eval_time: 15m}
      - alertname: KvorumLogArchiveIsBehind
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: kvorum, severity: page}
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
