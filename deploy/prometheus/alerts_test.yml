# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a trouble that every node reports is one alert, and a note is none
    interval: 15s
    input_series:
      - {series: 'holdfast_trouble_since_timestamp_seconds{instance="a",kind="mostly_failing",severity="error",subject="orders/place"}', values: "5x20"}
      - {series: 'holdfast_trouble_since_timestamp_seconds{instance="b",kind="mostly_failing",severity="error",subject="orders/place"}', values: "5x20"}
      - {series: 'holdfast_trouble_since_timestamp_seconds{instance="a",kind="limit_stuck",severity="note",subject="smtp"}', values: "5x20"}
    alert_rule_test:
      - eval_time: 1m
        alertname: HoldfastError
        exp_alerts:
          - exp_labels: {kind: mostly_failing, subject: orders/place, severity: critical}
            exp_annotations:
              summary: "mostly_failing: orders/place; `holdfast status` has the remedy"
              runbook: docs/operations/runbook.md#any-trouble
      - {eval_time: 1m, alertname: HoldfastWarning, exp_alerts: []}
  - name: only a partition without a leader raises an alert
    interval: 15s
    input_series:
      - {series: 'holdfast_partition_leading{instance="a",partition="0"}', values: "1x20"}
      - {series: 'holdfast_partition_leading{instance="b",partition="0"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="a",partition="1"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="b",partition="1"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: HoldfastPartitionWithoutLeader
        exp_alerts:
          - exp_labels: {partition: "1", severity: critical}
            exp_annotations:
              summary: No node serves partition 1
              runbook: docs/operations/runbook.md#a-quorum-is-lost
  - name: a high p99 flush latency raises an alert
    interval: 1m
    input_series:
      - {series: 'holdfast_journal_flush_duration_seconds_bucket{instance="a",le="0.1"}', values: "0+50x30"}
      - {series: 'holdfast_journal_flush_duration_seconds_bucket{instance="a",le="0.2"}', values: "0+100x30"}
      - {series: 'holdfast_journal_flush_duration_seconds_bucket{instance="a",le="+Inf"}', values: "0+100x30"}
      - {series: 'holdfast_journal_flush_duration_seconds_bucket{instance="b",le="0.1"}', values: "0+100x30"}
      - {series: 'holdfast_journal_flush_duration_seconds_bucket{instance="b",le="+Inf"}', values: "0+100x30"}
    alert_rule_test:
      - eval_time: 25m
        alertname: HoldfastDiskSlow
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: The p99 flush latency is 198ms on a
              runbook: docs/operations/runbook.md#a-disk-is-full-or-slow
  - name: only a source that stays stalled raises an alert
    interval: 15s
    input_series:
      - {series: 'holdfast_source_stalled{instance="a",source="sqlite:///shop.db"}', values: "1x20"}
      - {series: 'holdfast_source_stalled{instance="a",source="sqlite:///mail.db"}', values: "0x6 1 1 0x12"}
    alert_rule_test:
      - eval_time: 2m
        alertname: HoldfastSourceStalled
        exp_alerts:
          - exp_labels: {source: "sqlite:///shop.db", severity: warning}
            exp_annotations:
              summary: sqlite:///shop.db makes no progress; see `holdfast status`
              runbook: docs/operations/runbook.md#a-source-makes-no-progress
  - name: a failed run of a schedule raises an alert for an hour, a skipped one does not
    interval: 1m
    input_series:
      - {series: 'holdfast_schedule_runs_total{instance="a",service="reports",handler="daily",outcome="failed"}', values: "0x5 1x80"}
      - {series: 'holdfast_schedule_runs_total{instance="a",service="cache",handler="refresh",outcome="failed"}', values: "0x85"}
      - {series: 'holdfast_schedule_runs_total{instance="a",service="cache",handler="refresh",outcome="skipped"}', values: "0+1x85"}
    alert_rule_test:
      - eval_time: 10m
        alertname: HoldfastScheduleFails
        exp_alerts:
          - exp_labels: {service: reports, handler: daily, severity: warning}
            exp_annotations:
              summary: A scheduled run of reports/daily failed within the last hour
              runbook: docs/operations/runbook.md#a-schedule-fails
      - eval_time: 80m
        alertname: HoldfastScheduleFails
        exp_alerts: []
  - name: a schedule that skips all its runs raises an alert, one that skips some does not
    interval: 1m
    input_series:
      - {series: 'holdfast_schedule_runs_total{instance="a",service="reports",handler="daily",outcome="started"}', values: "3x20"}
      - {series: 'holdfast_schedule_runs_total{instance="a",service="reports",handler="daily",outcome="skipped"}', values: "0x5 1x15"}
      - {series: 'holdfast_schedule_runs_total{instance="a",service="cache",handler="refresh",outcome="started"}', values: "0+1x20"}
      - {series: 'holdfast_schedule_runs_total{instance="a",service="cache",handler="refresh",outcome="skipped"}', values: "0+1x20"}
    alert_rule_test:
      - eval_time: 10m
        alertname: HoldfastScheduleSkips
        exp_alerts:
          - exp_labels: {service: reports, handler: daily, severity: warning}
            exp_annotations:
              summary: Every scheduled run of reports/daily in the last hour was skipped
              runbook: docs/operations/runbook.md#a-schedule-skips-runs
  - name: a backup whose last verification is two days old raises an alert
    interval: 5m
    input_series:
      - {series: 'holdfast_backup_verified_timestamp_seconds{instance="a"}', values: "-172800x24"}
      - {series: 'holdfast_backup_verified_timestamp_seconds{instance="b"}', values: "-86400x24"}
    alert_rule_test:
      - eval_time: 90m
        alertname: HoldfastBackupNotVerified
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: No `holdfast backup verify` has succeeded for two days, according to a
              runbook: docs/operations/runbook.md#the-backup-is-not-verified
  - name: a backup that keeps failing raises an alert, one that fails briefly does not
    interval: 1m
    input_series:
      - {series: 'holdfast_backup_failing{instance="a"}', values: "0 1x10"}
      - {series: 'holdfast_backup_lag_seconds{instance="a"}', values: "0+60x11"}
      - {series: 'holdfast_backup_failing{instance="b"}', values: "0x4 1 0x5"}
      - {series: 'holdfast_backup_lag_seconds{instance="b"}', values: "2x11"}
    alert_rule_test:
      - eval_time: 5m
        alertname: HoldfastBackupBehind
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: The backup of a fails or lags; see `holdfast backup status`
              runbook: docs/operations/runbook.md#the-backup-is-behind
  - name: a healthy cluster does not hide the lost quorum of another, whichever label tells them apart
    interval: 15s
    input_series:
      - {series: 'holdfast_partition_leading{instance="a",zone="x",partition="0"}', values: "1x20"}
      - {series: 'holdfast_partition_leading{instance="b",zone="y",partition="0"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="c",holdfast_cluster="shop",partition="0"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="c",job="shop",partition="0"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="c",namespace="shop",partition="0"}', values: "0x20"}
      - {series: 'holdfast_partition_leading{instance="c",cluster="shop",partition="0"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: HoldfastPartitionWithoutLeader
        exp_alerts:
          - exp_labels: {holdfast_cluster: shop, partition: "0", severity: critical}
            exp_annotations: &leaderless
              summary: No node serves partition 0
              runbook: docs/operations/runbook.md#a-quorum-is-lost
          - {exp_labels: {job: shop, partition: "0", severity: critical}, exp_annotations: *leaderless}
          - {exp_labels: {namespace: shop, partition: "0", severity: critical}, exp_annotations: *leaderless}
          - {exp_labels: {cluster: shop, partition: "0", severity: critical}, exp_annotations: *leaderless}
  - name: a node that is down raises an alert in any job, and another program does not
    interval: 1m
    input_series:
      - {series: 'up{instance="a",job="holdfast"}', values: "0x30"}
      - {series: 'up{instance="a",job="shop",holdfast_cluster="shop"}', values: "0x30"}
      - {series: 'up{instance="a",job="staging"}', values: "1 0x30"}
      - {series: 'holdfast_node_ready{instance="a",job="staging"}', values: "1 stale"}
      - {series: 'up{instance="a",job="holdfast-workers"}', values: "1 0x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: HoldfastNodeDown
        exp_alerts:
          - exp_labels: {instance: a, job: holdfast, severity: critical}
            exp_annotations: &down
              summary: a does not respond
              runbook: docs/operations/runbook.md#a-node-is-lost
          - {exp_labels: {instance: a, job: shop, holdfast_cluster: shop, severity: critical}, exp_annotations: *down}
          - {exp_labels: {instance: a, job: staging, severity: critical}, exp_annotations: *down}
