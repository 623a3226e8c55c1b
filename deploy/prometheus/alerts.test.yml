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
