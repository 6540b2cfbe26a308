# Tests of the alerts: `promtool test rules understudy.rules.test.yml`, or `bash .ci/run alerts`.
# Samples are one minute apart. Each check lists all alerts that fire at that time, so it also shows that no other alert fires.
rule_files: [understudy.rules.yml]
evaluation_interval: 1m
tests:
  - name: a node is down for 20 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="understudy",instance="n1"}', values: 0x20 1x5}
      - {series: 'understudy_condition{instance="m1",name="nodes"}', values: 1x20 0x5}
      - {series: 'understudy_condition{instance="m1",name="copies"}', values: 1x20 0x5}
      - {series: 'understudy_replication_lag_seconds{instance="n2",namespace="shop"}', values: 0+60x20 0x5}
    promql_expr_test:
      - {eval_time: 0m, exp_samples: [], expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})' }
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyProcessDown"}', value: 1}
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyProcessDown"}', value: 1}
          - {labels: '{alertname="UnderstudyMembersMissing"}', value: 1}
          - {labels: '{alertname="UnderstudyCopiesMissing"}', value: 1}
          - {labels: '{alertname="UnderstudyReplicationLags"}', value: 1}
      - {eval_time: 22m, exp_samples: [], expr: *firing }

  - name: open cuts keep their alert when the leader changes
    interval: 1m
    input_series:
      - {series: 'understudy_open_cuts{instance="m1",namespace="shop"}', values: 8x9 stale}
      - {series: 'understudy_open_cuts{instance="m2",namespace="shop"}', values: _x10 8x10 0x5}
    promql_expr_test:
      - {eval_time: 14m, exp_samples: [], expr: *firing }
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyOpenCuts"}', value: 1}
      - {eval_time: 22m, exp_samples: [], expr: *firing }

  - name: conflicts alert until they are decided
    interval: 1m
    input_series:
      - {series: 'understudy_open_conflicts{instance="n1",namespace="shop"}', values: 0 2x120 0x5}
      - {series: 'understudy_open_conflicts{instance="n2",namespace="shop"}', values: 0x130}
    promql_expr_test:
      - {eval_time: 0m, exp_samples: [], expr: *firing }
      - eval_time: 120m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyConflicts"}', value: 1}
      - {eval_time: 123m, exp_samples: [], expr: *firing }

  - name: only transactions that stay in doubt alert
    interval: 1m
    input_series:
      - {series: 'understudy_transaction_doubt_seconds{instance="n1",namespace="bank"}', values: 0.004 2 40 100 0 0}
      - {series: 'understudy_transaction_doubt_seconds{instance="n2",namespace="bank"}', values: 0.002x5}
    promql_expr_test:
      - {eval_time: 1m, exp_samples: [], expr: *firing }
      - eval_time: 3m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyTransactionsInDoubt"}', value: 1}
      - {eval_time: 5m, exp_samples: [], expr: *firing }

  - name: shards are unavailable
    interval: 1m
    input_series:
      - {series: 'understudy_condition{instance="m1",name="majority"}', values: 1x5 0x5}
      - {series: 'understudy_condition{instance="m1",name="primaries"}', values: 1x5 0x5}
      - {series: 'understudy_condition{instance="m1",name="in_sync"}', values: 1x5 0x5}
      - {series: 'understudy_condition{instance="m1",name="replication"}', values: 1x5 0x5}
      - {series: 'understudy_condition{instance="n1",name="leases"}', values: 1x5 0x5}
    promql_expr_test:
      - {eval_time: 0m, exp_samples: [], expr: *firing }
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyNoMajority"}', value: 1}
          - {labels: '{alertname="UnderstudyShardsWithoutPrimary"}', value: 1}
          - {labels: '{alertname="UnderstudyTooFewInSync"}', value: 1}
          - {labels: '{alertname="UnderstudyCopiesDegraded"}', value: 1}
          - {labels: '{alertname="UnderstudyLeasesMissing"}', value: 1}
      - {eval_time: 7m, exp_samples: [], expr: *firing }

  - name: one machine with many shards fails, and primaries are rebalanced
    interval: 1m
    input_series:
      - {series: 'understudy_failovers_total{reason="node-down"}', values: 0 1000x60}
      - {series: 'understudy_failovers_total{reason="hand-over"}', values: 0+10x60}
      - {series: 'understudy_leader_changes_total', values: 0 1x60}
      - {series: 'understudy_requests_total{namespace="shop"}', values: 0+1000x60}
      - {series: 'understudy_request_errors_total{namespace="shop",class="server"}', values: 0 900x60}
    promql_expr_test:
      - {eval_time: 4m, exp_samples: [], expr: *firing }
      - {eval_time: 12m, exp_samples: [], expr: *firing }
      - {eval_time: 40m, exp_samples: [], expr: *firing }

  - name: failovers and elections continue
    interval: 1m
    input_series:
      - {series: 'understudy_failovers_total{instance="m1",reason="node-down"}', values: 0+1x40}
      - {series: 'understudy_failovers_total{instance="m2",reason="node-down"}', values: 0+1x40}
      - {series: 'understudy_leader_changes_total', values: 0+1x40}
    promql_expr_test:
      - {eval_time: 25m, exp_samples: [], expr: *firing }
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyFailoversRepeat"}', value: 1}
          - {labels: '{alertname="UnderstudyLeaderUnstable"}', value: 1}

  - name: only server errors count as failures
    interval: 1m
    input_series:
      - {series: 'understudy_requests_total{namespace="shop"}', values: 0+1000x50}
      - {series: 'understudy_request_errors_total{namespace="shop",class="client"}', values: 0+400x50}
      - {series: 'understudy_request_errors_total{namespace="shop",class="redirect"}', values: 0+400x50}
      - {series: 'understudy_request_errors_total{namespace="shop",class="server"}', values: 0+40x20 900+100x29}
    promql_expr_test:
      - {eval_time: 20m, exp_samples: [], expr: *firing }
      - eval_time: 40m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyRequestsFail"}', value: 1}

  - name: the share of slow requests and syncs rises from 0.5 % to 10 %
    interval: 1m
    input_series:
      - {series: 'understudy_request_duration_seconds_bucket{namespace="shop",operation="put",le="1.0"}', values: 0+995x20 20800+900x29}
      - {series: 'understudy_request_duration_seconds_bucket{namespace="shop",operation="put",le="2.5"}', values: 0+1000x50}
      - {series: 'understudy_request_duration_seconds_bucket{namespace="shop",operation="put",le="+Inf"}', values: 0+1000x50}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{instance="n1",le="0.25"}', values: 0+995x20 20800+900x29}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{instance="n1",le="2.5"}', values: 0+1000x50}
      - {series: 'understudy_journal_sync_duration_seconds_bucket{instance="n1",le="+Inf"}', values: 0+1000x50}
    promql_expr_test:
      - {eval_time: 20m, exp_samples: [], expr: *firing }
      - eval_time: 40m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyRequestsSlow"}', value: 1}
          - {labels: '{alertname="UnderstudySyncsSlow"}', value: 1}

  - name: a disk fills up
    interval: 1m
    input_series:
      - {series: 'understudy_store_free_bytes', values: 1000-5x100}
    promql_expr_test:
      - {eval_time: 30m, exp_samples: [], expr: *firing }
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyDiskFillsUp"}', value: 1}

  - name: a full disk is not reported as broken
    interval: 1m
    input_series:
      - {series: 'understudy_condition{instance="n1",name="disk"}', values: 1x10}
      - {series: 'understudy_store_full', values: 1x10}
      - {series: 'understudy_store_failures_total', values: 0+1x10}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyDiskUnusable"}', value: 1}

  - name: a disk is broken
    interval: 1m
    input_series:
      - {series: 'understudy_store_full', values: 0x10}
      - {series: 'understudy_store_failures_total', values: 0 0 1x8}
      - {series: 'understudy_condition{instance="n1",name="store"}', values: 0 0 1x8}
      - {series: 'understudy_damaged_stores', values: 0 0 1x8}
      - {series: 'understudy_start_check_objects_repaired', values: 0 0 1x8}
      - {series: 'understudy_start_check_dedup_entries_repaired', values: 0x10}
      - {series: 'understudy_scrub_differing_total', values: 0 0 1x8}
      - {series: 'understudy_forward_mended_total', values: 0x10}
    promql_expr_test:
      - {eval_time: 1m, exp_samples: [], expr: *firing }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyWritesFail"}', value: 1}
          - {labels: '{alertname="UnderstudyBlockUnreadable"}', value: 1}
          - {labels: '{alertname="UnderstudyDamagedStoreKept"}', value: 1}
          - {labels: '{alertname="UnderstudyDataRepaired"}', value: 1}
          - {labels: '{alertname="UnderstudyCopiesDiffer"}', value: 1}

  - name: a node is overloaded
    interval: 1m
    input_series:
      - {series: 'understudy_store_held_back_us_total', values: 0+12000000x40}
      - {series: 'understudy_memory_throttled_seconds_total', values: 0+45x40}
      - {series: 'understudy_reads_behind_total', values: 0+1x40}
      - {series: 'understudy_log_lines_dropped_total', values: 0x30 5x10}
    promql_expr_test:
      - {eval_time: 10m, exp_samples: [], expr: *firing }
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyWritesHeldBack"}', value: 1}
          - {labels: '{alertname="UnderstudyMemoryThrottled"}', value: 1}
          - {labels: '{alertname="UnderstudyReadsBehind"}', value: 1}
          - {labels: '{alertname="UnderstudyLogLinesDropped"}', value: 1}

  - name: a node keeps restarting
    interval: 1m
    input_series:
      - {series: 'understudy_start_time_seconds', values: 0+60x10}
      - {series: 'understudy_reads_forked_total', values: 0x3 1x7}
    promql_expr_test:
      - {eval_time: 2m, exp_samples: [], expr: *firing }
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyRestarts"}', value: 1}
          - {labels: '{alertname="UnderstudyReadsForked"}', value: 1}

  - name: a certificate expires in 3 days and 70 minutes
    interval: 1m
    input_series:
      - {series: 'understudy_condition{instance="m1",name="certificate"}', values: 1x90}
      - {series: 'understudy_certificate_ends_seconds', values: 263400x90}
      - {series: 'understudy_condition{instance="m1",name="certificate_files"}', values: 0x70 1x20}
    promql_expr_test:
      - {eval_time: 30m, exp_samples: [], expr: *firing }
      - eval_time: 65m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyCertificateEndsSoon"}', value: 1}
      - eval_time: 85m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyCertificateEndsSoon"}', value: 1}
          - {labels: '{alertname="UnderstudyCertificateEnds"}', value: 1}
          - {labels: '{alertname="UnderstudyCertificateFiles"}', value: 1}

  - name: a wrong clock
    interval: 1m
    input_series:
      - {series: 'understudy_condition{instance="m1",name="clocks"}', values: 1x30}
    promql_expr_test:
      - {eval_time: 10m, exp_samples: [], expr: *firing }
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyWrongClock"}', value: 1}

  - name: growth alerts before it reaches a limit
    interval: 1m
    input_series:
      - {series: 'understudy_limit_used{instance="m1",limit="client_ids"}', values: 70x30 80x50}
      - {series: 'understudy_limit_max{instance="m1",limit="client_ids"}', values: 100x80}
      - {series: 'understudy_expiry_backlog_objects{instance="n1"}', values: 0+5000x80}
    promql_expr_test:
      - {eval_time: 30m, exp_samples: [], expr: *firing }
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyLimitNear"}', value: 1}
          - {labels: '{alertname="UnderstudyExpiryLags"}', value: 1}

  - name: a site is missing
    interval: 1m
    input_series:
      - {series: 'understudy_condition{instance="m1",name="sites"}', values: 1x20 0x5}
    promql_expr_test:
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudySitesMissing"}', value: 1}
      - {eval_time: 22m, exp_samples: [], expr: *firing }

  - name: backups every minute stop
    interval: 1m
    input_series:
      - {series: 'understudy_last_backup_age_seconds{instance="m1"}', values: 60-0.25x200 60+60x30}
    promql_expr_test:
      - {eval_time: 208m, exp_samples: [], expr: *firing }
      - eval_time: 215m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyBackupOld"}', value: 1}

  - name: a log outgrows its hold until the next backup
    interval: 1m
    input_series:
      - {series: 'understudy_shards_with_lost_hold{instance="n1",namespace="shop"}', values: 0x5 2x10 0x5}
    promql_expr_test:
      - {eval_time: 5m, exp_samples: [], expr: *firing }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyLogHoldLost"}', value: 1}
      - {eval_time: 20m, exp_samples: [], expr: *firing }

  - name: a nightly backup is missing
    interval: 5m
    input_series:
      - {series: 'understudy_last_backup_age_seconds{instance="m1"}', values: 0+300x330}
    promql_expr_test:
      - {eval_time: 25h, exp_samples: [], expr: *firing }
      - eval_time: 27h
        expr: *firing
        exp_samples:
          - {labels: '{alertname="UnderstudyBackupOld"}', value: 1}
