# Unit tests for `promtool test rules`. Samples are a minute apart. Each test lists every alert that fires, so the
# series that it does not list are cases that must stay silent.
rule_files: [../../packaging/helm/catstore/files/alerts.yml]
tests:
  - name: one server of three is dead
    interval: 1m
    input_series:
      - {series: 'up{job="catstore", instance="a"}', values: 1x9}
      - {series: 'up{job="catstore", instance="c"}', values: 1 0x8}
      - {series: 'catstore_ready{job="catstore", instance="a"}', values: 1x9}
      - {series: 'catstore_groups{job="catstore", instance="a", state="degraded"}', values: 0 1x8}
      - {series: 'catstore_groups{job="catstore", instance="b", state="degraded"}', values: 0 1x8}
      - {series: 'catstore_master_voters_down{job="catstore", instance="a"}', values: 0 1x8}
      - {series: 'up{job="postgres", instance="d"}', values: 0x9}
    promql_expr_test:
      - expr: &firing count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="CatstoreGroupDegraded", job="catstore"}', value: 1}
          - {labels: '{alertname="CatstoreMastersDegraded", job="catstore"}', value: 1}
          - {labels: '{alertname="CatstoreNodeDown", job="catstore", instance="c"}', value: 1}

  - name: all pods of one cluster vanish, and one pod of another
    interval: 1m
    input_series:
      - {series: 'up{job="catstore", namespace="gone", instance="a"}', values: 1x4 stale}
      - {series: 'up{job="catstore", namespace="smaller", instance="a"}', values: 1x4 stale}
      - {series: 'up{job="catstore", namespace="smaller", instance="b"}', values: 1x180}
      - {series: 'up{job="postgres", instance="d"}', values: 1x4 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: []
      - expr: *firing
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="CatstoreClusterVanished", job="catstore", namespace="gone"}', value: 1}

  - name: two servers of three have lost their data
    interval: 1m
    input_series:
      - {series: 'catstore_groups{instance="a", state="unknown"}', values: 1x9}
      - {series: 'catstore_groups{instance="b", state="unknown"}', values: 0x9}
      - {series: 'catstore_ready{instance="a"}', values: 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreGroupUnavailable"}', value: 1}
          - {labels: '{alertname="CatstoreMastersUnavailable"}', value: 1}

  - name: one server is cut off while the others serve
    interval: 1m
    input_series:
      - {series: 'catstore_groups{instance="a", state="unknown"}', values: 1x9}
      - {series: 'catstore_ready{instance="a"}', values: 0x9}
      - {series: 'catstore_groups{instance="b", state="unknown"}', values: 0x9}
      - {series: 'catstore_groups{instance="b", state="degraded"}', values: 1x9}
      - {series: 'catstore_master_voters_down{instance="b"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="CatstoreGroupDegraded"}', value: 1}
          - {labels: '{alertname="CatstoreMastersDegraded"}', value: 1}
          - {labels: '{alertname="CatstoreNodeNotReady", instance="a"}', value: 1}

  - name: every node is dead
    interval: 1m
    input_series:
      - {series: 'up{job="catstore", instance="a"}', values: 0x9}
      - {series: 'up{job="catstore-2", instance="b"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreGroupUnavailable", job="catstore"}', value: 1}
          - {labels: '{alertname="CatstoreNodeDown", job="catstore", instance="a"}', value: 1}

  - name: a healthy cluster does not hide the failures of others
    interval: 1m
    input_series:
      - {series: 'catstore_groups{job="a", state="healthy"}', values: 1x9}
      - {series: 'catstore_groups{job="a", state="unavailable"}', values: 0x9}
      - {series: 'catstore_ready{job="a"}', values: 1x9}
      - {series: 'catstore_master_voters_down{job="a"}', values: 0x9}
      - {series: 'catstore_ready{job="b"}', values: 1x9}
      - {series: 'catstore_groups{job="b", state="unavailable"}', values: 1x9}
      - {series: 'catstore_groups{job="a", namespace="b", state="unavailable"}', values: 1x9}
      - {series: 'catstore_groups{job="a", cluster="b", state="unavailable"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreMastersUnavailable", job="b"}', value: 1}
          - {labels: '{alertname="CatstoreGroupUnavailable", job="b"}', value: 1}
          - {labels: '{alertname="CatstoreGroupUnavailable", job="a", namespace="b"}', value: 1}
          - {labels: '{alertname="CatstoreGroupUnavailable", job="a", cluster="b"}', value: 1}

  - name: disk space
    interval: 1m
    input_series:
      - {series: 'catstore_disk_free_bytes{instance="large"}', values: 99x9}
      - {series: 'catstore_disk_size_bytes{instance="large"}', values: 1000x9}
      - {series: 'catstore_disk_reserve_bytes{instance="large"}', values: 10x9}
      - {series: 'catstore_disk_free_bytes{instance="small"}', values: 19x9}
      - {series: 'catstore_disk_size_bytes{instance="small"}', values: 50x9}
      - {series: 'catstore_disk_reserve_bytes{instance="small"}', values: 10x9}
      - {series: 'catstore_disk_free_bytes{instance="full"}', values: 9x9}
      - {series: 'catstore_disk_size_bytes{instance="full"}', values: 1000x9}
      - {series: 'catstore_disk_reserve_bytes{instance="full"}', values: 10x9}
      - {series: 'catstore_disk_free_bytes{instance="roomy"}', values: 101x9}
      - {series: 'catstore_disk_size_bytes{instance="roomy"}', values: 1000x9}
      - {series: 'catstore_disk_reserve_bytes{instance="roomy"}', values: 10x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="CatstoreDiskFull", instance="full"}', value: 1}
          - {labels: '{alertname="CatstoreDiskSpaceLow", instance="large"}', value: 1}
          - {labels: '{alertname="CatstoreDiskSpaceLow", instance="small"}', value: 1}
          - {labels: '{alertname="CatstoreDiskSpaceLow", instance="full"}', value: 1}

  - name: slow fsync
    interval: 1m
    input_series:
      - {series: 'catstore_fsync_duration_seconds_sum{instance="slow"}', values: 0+5x15}
      - {series: 'catstore_fsync_duration_seconds_count{instance="slow"}', values: 0+100x15}
      - {series: 'catstore_fsync_duration_seconds_sum{instance="fast"}', values: 0+1x15}
      - {series: 'catstore_fsync_duration_seconds_count{instance="fast"}', values: 0+100x15}
      - {series: 'catstore_fsync_duration_seconds_sum{instance="idle"}', values: 5x15}
      - {series: 'catstore_fsync_duration_seconds_count{instance="idle"}', values: 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="CatstoreSlowFsync", instance="slow"}', value: 1}

  - name: a certificate causes a warning, and later also a critical alert
    interval: 1m
    input_series:
      - {series: 'catstore_certificate_expiry_timestamp_seconds{instance="22-days"}', values: 1900800x1}
      - {series: 'catstore_certificate_expiry_timestamp_seconds{instance="20-days"}', values: 1728000x1}
      - {series: 'catstore_certificate_expiry_timestamp_seconds{instance="2-days"}', values: 172800x1}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreCertificateExpiring", instance="20-days"}', value: 1}
          - {labels: '{alertname="CatstoreCertificateExpiring", instance="2-days"}', value: 2}

  - name: only lasting server errors of client requests count
    interval: 1m
    input_series:
      - {series: 'catstore_requests_total{job="failing", route="redis", status="200"}', values: 0+98x9}
      - {series: 'catstore_requests_total{job="failing", route="redis", status="503"}', values: 0+2x9}
      - {series: 'catstore_requests_total{job="failing", route="internal", status="200"}', values: 0+9000x9}
      - {series: 'catstore_requests_total{job="election", route="redis", status="200"}', values: 0+100x9}
      - {series: 'catstore_requests_total{job="election", route="redis", status="503"}', values: 0 0 100x7}
      - {series: 'catstore_requests_total{job="healthy", route="get", status="404"}', values: 0+100x9}
      - {series: 'catstore_requests_total{job="healthy", route="probe", status="503"}', values: 0+100x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="CatstoreHighErrorRate", job="failing"}', value: 1}

  - name: limits
    interval: 1m
    input_series:
      - {series: 'catstore_slow_requests_total{job="a", cause="limit"}', values: 0 1x15}
      - {series: 'catstore_slow_requests_total{job="b", cause="fsync"}', values: 0+9x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreRequestsHitLimits", job="a"}', value: 1}
      - expr: *firing
        eval_time: 12m
        exp_samples: []

  - name: database limits
    interval: 1m
    input_series:
      - {series: 'catstore_database_size_bytes{job="shop", database="shop"}', values: 80 95x3}
      - {series: 'catstore_database_limit_bytes{job="shop", database="shop"}', values: 100x4}
      - {series: 'catstore_database_evicts{job="shop", database="shop"}', values: 0+0x4}
      - {series: 'catstore_database_size_bytes{job="pages", database="pages"}', values: 100x4}
      - {series: 'catstore_database_limit_bytes{job="pages", database="pages"}', values: 100x4}
      - {series: 'catstore_database_evicts{job="pages", database="pages"}', values: 1x4}
      - {series: 'catstore_database_size_bytes{job="unlimited", database="unlimited"}', values: 500x4}
      - {series: 'catstore_database_evicts{job="unlimited", database="unlimited"}', values: 0+0x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, database) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CatstoreDatabaseNearlyFull", database="shop"}', value: 1}

  - name: corrupt values
    interval: 1m
    input_series:
      - {series: 'catstore_unrecoverable_values{instance="a"}', values: 0 1}
      - {series: 'catstore_repaired_values_total{instance="b"}', values: 0 1}
      - {series: 'catstore_repaired_values_total{instance="restarted"}', values: 3 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreValuesUnrecoverable", instance="a"}', value: 1}
          - {labels: '{alertname="CatstoreValuesRepaired", instance="b"}', value: 1}

  - name: keys in different groups
    interval: 1m
    input_series:
      - {series: 'catstore_cross_slot_errors_total{job="spread"}', values: 0 1}
      - {series: 'catstore_cross_slot_errors_total{job="gathered"}', values: 7 7}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreCrossSlotErrors", job="spread"}', value: 1}

  - name: continuous backup
    interval: 1m
    input_series:
      - {series: 'catstore_backup_age_seconds{job="stopped"}', values: 2 400}
      - {series: 'catstore_backup_age_seconds{job="running"}', values: 2 3}
      - {series: 'catstore_backup_gaps_total{job="running"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="CatstoreBackupStale", job="stopped"}', value: 1}
          - {labels: '{alertname="CatstoreBackupGap", job="running"}', value: 1}

  - name: failing archiver
    interval: 1m
    input_series:
      - {series: 'catstore_backup_failing{job="denied"}', values: 1x20}
      - {series: 'catstore_backup_failing{job="throttled"}', values: 0x15 1x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CatstoreBackupFailing", job="denied"}', value: 1}

  - name: elections
    interval: 1m
    input_series:
      - {series: 'catstore_term{job="unstable"}', values: 1+1x9}
      - {series: 'catstore_term{job="upgraded"}', values: 1 2 3 4x6}
      - {series: 'catstore_term{job="joined"}', values: 0 90x8}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="CatstoreFrequentElections", job="unstable"}', value: 1}
