# Prometheus alerting rules for individual locks. They need the metrics of GET /v1/metrics, from scrape
# jobs whose names start with `oarlock-locks`. See docs/reference/lock-metrics.md.
#
# oarlock does not know what you expect of a lock. State that in recording rules of your own, each with
# the label `lock`:
#
#     oarlock_expected_success_seconds   the longest time between two successful runs
#     oarlock_expected_hold_seconds      the longest time for which a client may hold the lock
#     oarlock_expected_leader            1 for a lock that must always have a holder
#
# The alerts start from these series, and not from those of the nodes. They therefore also fire for a
# lock that has left the history, or that never ran.
#
# If the scraped targets have the labels `cluster` or `namespace`, give your rules the same ones.

groups:
  - name: oarlock-locks
    rules:
      # The history of a busy cluster can forget a success before the period is over, a restore
      # returns to an older one, and no node responds during an outage. Prometheus therefore remembers
      # the latest value. It ignores one that is more than 5 minutes in the future, because a wrong
      # clock would otherwise silence the alert until that time.
      - record: lock:oarlock_lock_last_success_timestamp_seconds:max
        expr: >-
          max by (cluster, namespace, lock) (oarlock_lock_last_success_timestamp_seconds <= time() + 300
          or last_over_time(lock:oarlock_lock_last_success_timestamp_seconds:max[1d]) <= time() + 300)
          and on (cluster, namespace, lock) oarlock_expected_success_seconds
      - alert: OarlockJobOverdue
        expr: >-
          oarlock_expected_success_seconds unless on (cluster, namespace, lock)
          (time() - lock:oarlock_lock_last_success_timestamp_seconds:max
          <= on (cluster, namespace, lock) group_right oarlock_expected_success_seconds)
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.lock }} has not succeeded in the last {{ $value | humanizeDuration }}"
          description: >-
            `oarlock history LOCK` shows how its runs ended. If a run is missing, check the scheduler
            on each machine, and `oarlock why LOCK`.
      - alert: OarlockLockHeldTooLong
        expr: >-
          time() - min by (cluster, namespace, lock) (oarlock_lock_held_since_timestamp_seconds)
          > on (cluster, namespace, lock) group_right oarlock_expected_hold_seconds
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.lock }} has been held for {{ $value | humanizeDuration }}"
          description: "`oarlock why LOCK` names the holder, and says how to free the lock."
      - alert: OarlockElectionHasNoLeader
        # Nothing runs under a lock that is kept after a failure. A failed or truncated scrape says
        # nothing about a lock that it omits, and has the next alert.
        expr: >-
          oarlock_expected_leader unless on (cluster, namespace, lock)
          (oarlock_lock_held == 1 unless oarlock_lock_kept == 1)
          unless ((oarlock_expected_leader unless on (cluster, namespace, lock) oarlock_lock_held)
          and on (cluster, namespace) (oarlock_lock_metrics_truncated == 1
          or max by (cluster, namespace, job) (up{job=~"oarlock-locks.*"}) == 0))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No instance holds {{ $labels.lock }}"
          description: >-
            `oarlock why LOCK` shows whether the lock is blocked. If it is free, no instance is running.
      - alert: OarlockLockMetricsIncomplete
        # Without this alert, a lock that is held for too long would go unnoticed.
        expr: >-
          max by (cluster, namespace, job) (up{job=~"oarlock-locks.*"}) == 0
          or max by (cluster, namespace, job) (oarlock_lock_metrics_truncated) == 1
          or (group by (cluster, namespace) (oarlock_expected_hold_seconds)
          unless on (cluster, namespace) up{job=~"oarlock-locks.*"})
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Prometheus lacks the metrics of some locks"
          description: >-
            The targets page of Prometheus shows the error of a failed scrape. If
            oarlock_lock_metrics_truncated is 1, scrape longer prefixes.
