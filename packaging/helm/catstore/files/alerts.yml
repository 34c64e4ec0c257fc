# Prometheus alert rules for catstore. docs/operations/alerts.md explains how to install them and how to respond.
#
# Nodes belong to one cluster if they agree in the labels `cluster`, `namespace` and `job`. The first two are optional.
# The name of the job must contain "catstore".
groups:
  - name: catstore
    rules:
      # A master that is cut off reports every group as unknown, whether the others are dead or serving. So all masters
      # must agree, except those that know no groups because they have lost their data.
      - alert: CatstoreGroupUnavailable
        expr: |
          min by (cluster, namespace, job) (
            sum without (state) (catstore_groups{state=~"unavailable|unknown"})
            and sum without (state) (catstore_groups) > 0
          ) > 0
          or max by (cluster, namespace, job) (up{job=~".*catstore.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Some or all keys of {{ $labels.job }} are unavailable.
          runbook_url: docs/operations/alerts.md#group-unavailable

      # Prometheus forgets the targets that it no longer discovers, so they are not down, but absent.
      - alert: CatstoreClusterVanished
        expr: |
          count by (cluster, namespace, job) (last_over_time(up{job=~".*catstore.*"}[1d]))
          unless count by (cluster, namespace, job) (up{job=~".*catstore.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus no longer finds any node of {{ $labels.job }}.
          runbook_url: docs/operations/alerts.md#cluster-vanished

      - alert: CatstoreGroupDegraded
        expr: max by (cluster, namespace, job) (catstore_groups{state="degraded"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A voter is down in {{ $value }} of the groups of {{ $labels.job }}.
          runbook_url: docs/operations/alerts.md#group-degraded

      # Only the leader of the masters exports catstore_master_voters_down.
      - alert: CatstoreMastersUnavailable
        expr: |
          count by (cluster, namespace, job) (catstore_ready)
          unless count by (cluster, namespace, job) (catstore_master_voters_down)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The masters of {{ $labels.job }} have no leader.
          runbook_url: docs/operations/alerts.md#masters-unavailable

      - alert: CatstoreMastersDegraded
        expr: max by (cluster, namespace, job) (catstore_master_voters_down) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A master of {{ $labels.job }} is down.
          runbook_url: docs/operations/alerts.md#masters-degraded

      - alert: CatstoreNodeDown
        expr: up{job=~".*catstore.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook_url: docs/operations/alerts.md#node-down

      - alert: CatstoreNodeNotReady
        expr: catstore_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is running but cannot serve requests.
          runbook_url: docs/operations/alerts.md#node-not-ready

      - alert: CatstoreDiskSpaceLow
        expr: |
          catstore_disk_free_bytes < 0.1 * catstore_disk_size_bytes
          or catstore_disk_free_bytes < 2 * catstore_disk_reserve_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left.
          runbook_url: docs/operations/alerts.md#disk-space

      - alert: CatstoreDiskFull
        expr: catstore_disk_free_bytes < catstore_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} has less free disk space than its reserve.
          runbook_url: docs/operations/alerts.md#disk-space

      # A cache is meant to be full.
      - alert: CatstoreDatabaseNearlyFull
        expr: |
          max by (cluster, namespace, job, database) (
            catstore_database_size_bytes / catstore_database_limit_bytes
            and (catstore_database_evicts == 0 or catstore_database_refuses_writes == 1)
          ) >= 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Database {{ $labels.database }} of {{ $labels.job }} is at {{ $value | humanizePercentage }} of its limit.
          runbook_url: docs/operations/alerts.md#database-nearly-full

      - alert: CatstoreSlowFsync
        expr: rate(catstore_fsync_duration_seconds_sum[5m]) / rate(catstore_fsync_duration_seconds_count[5m]) > 0.025
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: An fsync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average.
          runbook_url: docs/operations/alerts.md#slow-fsync

      - alert: CatstoreCertificateExpiring
        expr: catstore_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} has less than 21 days left.
          runbook_url: docs/operations/alerts.md#certificate-expiring

      - alert: CatstoreCertificateExpiring
        expr: catstore_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: {severity: critical}
        annotations:
          summary: The certificate of {{ $labels.instance }} has less than 3 days left.
          runbook_url: docs/operations/alerts.md#certificate-expiring

      # The window is shorter than `for`, so that the errors of a single election do not fire the alert.
      # Status 507 is a full disk or database, which have their own alerts.
      - alert: CatstoreHighErrorRate
        expr: |
          sum by (cluster, namespace, job) (
            rate(catstore_requests_total{route!~"internal|probe|health|metrics", status=~"5..", status!="507"}[2m])
          ) / sum by (cluster, namespace, job) (
            rate(catstore_requests_total{route!~"internal|probe|health|metrics"}[2m])
          ) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: In {{ $labels.job }}, {{ $value | humanizePercentage }} of the requests fail.
          runbook_url: docs/operations/alerts.md#high-error-rate

      - alert: CatstoreRequestsHitLimits
        expr: sum by (cluster, namespace, job) (increase(catstore_slow_requests_total{cause="limit"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A request to {{ $labels.job }} has hit a limit in the last 10 minutes.
          runbook_url: docs/operations/alerts.md#requests-hit-limits

      - alert: CatstoreValuesUnrecoverable
        expr: catstore_unrecoverable_values > 0
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.instance }} has corrupt values that it cannot repair.
          runbook_url: docs/operations/alerts.md#corrupt-values

      - alert: CatstoreValuesRepaired
        expr: increase(catstore_repaired_values_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has repaired corrupt values in the last hour.
          runbook_url: docs/operations/alerts.md#corrupt-values

      # One error is enough: the workers of some job queues exit at the first.
      - alert: CatstoreCrossSlotErrors
        expr: sum by (cluster, namespace, job) (increase(catstore_cross_slot_errors_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Commands on {{ $labels.job }} have failed because their keys are in different groups.
          runbook_url: docs/operations/alerts.md#crossslot-errors

      - alert: CatstoreBackupStale
        expr: max by (cluster, namespace, job) (catstore_backup_age_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: The latest moment that the backup of {{ $labels.job }} can restore is {{ $value | humanizeDuration }} old.
          runbook_url: docs/operations/alerts.md#continuous-backup

      - alert: CatstoreBackupFailing
        expr: max by (cluster, namespace, job) (catstore_backup_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The archiver of {{ $labels.job }} keeps failing.
          runbook_url: docs/operations/alerts.md#continuous-backup

      - alert: CatstoreBackupGap
        expr: max by (cluster, namespace, job) (increase(catstore_backup_gaps_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The backup of {{ $labels.job }} has had a gap in the last hour.
          runbook_url: docs/operations/alerts.md#continuous-backup

      # A rolling restart causes up to one election per voter.
      - alert: CatstoreFrequentElections
        expr: max by (cluster, namespace, job) (changes(catstore_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: A group of {{ $labels.job }} has held {{ $value }} elections in 15 minutes.
          runbook_url: docs/operations/alerts.md#frequent-elections
