# Unit tests of cluster/lock-alerts.yml, for promtool. A series has one sample per minute, from time 0.
rule_files: [../../../cluster/lock-alerts.yml]
tests:
  - name: a success that has left the history counts until the period is over
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_success_seconds{lock="job"}', values: 3600x90}
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="job",instance="1"}', values: 0+0x5 stale}
      # A job of the same name succeeds in another cluster.
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="job",cluster="other"}', values: 0+60x90}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 59m, exp_samples: []}
      - expr: &firing count by (alertname, lock) (ALERTS{alertstate="firing"})
        eval_time: 64m
        exp_samples: [{labels: '{alertname="OarlockJobOverdue",lock="job"}', value: 1}]

  - name: a restore does not take back a success
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_success_seconds{lock="job"}', values: 3600x130}
      # The job succeeds at 0 and at 50 min. The restore at 70 min returns to the first success.
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="job",instance="1"}', values: 0x49 3000x19 0x60}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 109m, exp_samples: []}
      - expr: *firing
        eval_time: 114m
        exp_samples: [{labels: '{alertname="OarlockJobOverdue",lock="job"}', value: 1}]

  - name: a success in the future does not silence the alert
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_success_seconds{lock="corrected"}', values: 3600x90}
      - {series: 'oarlock_expected_success_seconds{lock="reported"}', values: 3600x90}
      # A leader's clock is a year ahead. Only one job succeeds again after its correction, at 10 min.
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="corrected"}', values: 31536000x9 600x80}
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="reported"}', values: 0x9 31536000x80}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 59m, exp_samples: []}
      - expr: *firing
        eval_time: 74m
        exp_samples:
          - {labels: '{alertname="OarlockJobOverdue",lock="corrected"}', value: 1}
          - {labels: '{alertname="OarlockJobOverdue",lock="reported"}', value: 1}

  - name: a job is not overdue if the clock of the cluster is a little ahead
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_success_seconds{lock="job"}', values: 180x20}
      # The job succeeds every minute, and the clock is 90 s ahead.
      - {series: 'oarlock_lock_last_success_timestamp_seconds{lock="job"}', values: 90+60x20}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 10m, exp_samples: []}

  - name: only the lock with an expectation is held for too long
    interval: 1m
    input_series:
      - {series: 'up{job="oarlock-locks"}', values: 1x30}
      - {series: 'oarlock_expected_hold_seconds{lock="deploy"}', values: 600x30}
      - {series: 'oarlock_lock_held_since_timestamp_seconds{lock="deploy",instance="1"}', values: 0+0x20 stale}
      - {series: 'oarlock_lock_held_since_timestamp_seconds{lock="deploy",instance="2"}', values: 0+0x20 stale}
      - {series: 'oarlock_lock_held_since_timestamp_seconds{lock="leader",instance="1"}', values: 0+0x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples: [{labels: '{alertname="OarlockLockHeldTooLong",lock="deploy"}', value: 1}]
      - {expr: ALERTS, eval_time: 22m, exp_samples: []}

  - name: an election lacks a leader if its lock is free, kept or unknown, but not during a failover
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_leader{lock="free"}', values: 1x9}
      - {series: 'oarlock_expected_leader{lock="kept"}', values: 1x9}
      - {series: 'oarlock_expected_leader{lock="unknown"}', values: 1x9}
      - {series: 'oarlock_expected_leader{lock="led"}', values: 1x9}
      - {series: 'oarlock_lock_held{lock="free"}', values: 0+0x9}
      - {series: 'oarlock_lock_held{lock="kept"}', values: 1x9}
      - {series: 'oarlock_lock_kept{lock="kept"}', values: 1x9}
      - {series: 'oarlock_lock_held{lock="led"}', values: 1 1 1 stale 0 1 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="OarlockElectionHasNoLeader",lock="free"}', value: 1}
          - {labels: '{alertname="OarlockElectionHasNoLeader",lock="kept"}', value: 1}
          - {labels: '{alertname="OarlockElectionHasNoLeader",lock="unknown"}', value: 1}

  - name: a failed or truncated scrape does not show that an election lacks a leader
    interval: 1m
    input_series:
      - {series: 'oarlock_expected_leader{lock="omitted",cluster="down"}', values: 1x9}
      - {series: 'up{job="oarlock-locks",cluster="down"}', values: 0+0x9}
      - {series: 'oarlock_expected_leader{lock="omitted",cluster="full"}', values: 1x9}
      - {series: 'oarlock_expected_leader{lock="free",cluster="full"}', values: 1x9}
      - {series: 'oarlock_lock_held{lock="free",cluster="full"}', values: 0+0x9}
      - {series: 'oarlock_lock_metrics_truncated{job="oarlock-locks",cluster="full"}', values: 1x9}
    promql_expr_test:
      - expr: count by (lock) (ALERTS{alertname="OarlockElectionHasNoLeader",alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{lock="free"}', value: 1}]

  - name: metrics are incomplete if a job is truncated, down or missing, but not if one node is down
    interval: 1m
    input_series:
      - {series: 'up{job="oarlock-locks-a",instance="1"}', values: 0+0x9}
      - {series: 'up{job="oarlock-locks-a",instance="2"}', values: 1x9}
      - {series: 'up{job="oarlock-locks-b",instance="1"}', values: 0+0x9}
      - {series: 'oarlock_lock_metrics_truncated{job="oarlock-locks-c",instance="1"}', values: 1x9}
      - {series: 'oarlock_expected_hold_seconds{lock="deploy",cluster="unscraped"}', values: 600x9}
    promql_expr_test:
      - expr: count by (job, cluster) (ALERTS{alertname="OarlockLockMetricsIncomplete",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{job="oarlock-locks-b"}', value: 1}
          - {labels: '{job="oarlock-locks-c"}', value: 1}
          - {labels: '{cluster="unscraped"}', value: 1}
