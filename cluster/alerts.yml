# Prometheus alerting rules. They expect the nodes' metrics under the job name `oarlock`, and their
# /readyz under `oarlock-ready` (see cluster/prometheus.yml). A test drives real nodes into the
# condition of each alert, and checks that it fires. The package installs the pages that `runbook`
# cites under /usr/share/doc/oarlock.
#
# One Prometheus can scrape multiple clusters, and a healthy cluster must not hide the outage of
# another. Every aggregation and join therefore keeps the target labels `cluster` and `namespace`,
# which together identify a cluster. A single cluster needs neither label.

groups:
  - name: oarlock
    rules:
      - alert: OarlockNoLeader
        # A node is ready while it is in contact with a leader that has a quorum. /readyz needs no
        # token, so it distinguishes an outage from a Prometheus whose token is rejected.
        # Service discovery drops the targets of deleted pods, so a labeled cluster is expected for
        # an hour after its last scrape. vector(1) covers a Prometheus without any target.
        expr: >-
          (group by (cluster, namespace) (up{job="oarlock"}
          or last_over_time(up{job="oarlock",cluster!=""}[1h])
          or last_over_time(up{job="oarlock",namespace!=""}[1h]))
          or on () vector(1))
          unless on (cluster, namespace) (oarlock_ready{job="oarlock"} == 1 or up{job="oarlock-ready"} == 1)
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "No leader has a quorum, so no lock can be granted or released"
          description: >-
            Run `oarlock doctor`, and start the nodes that are down. If `oarlock status` shows a
            leader, Prometheus cannot reach the nodes.
          runbook: docs/operations/runbooks.md#oarlocknoleader
      - alert: OarlockLockedOut
        # The second part covers a cluster that the job `oarlock` does not scrape at all.
        expr: >-
          (up{job="oarlock"} == 0 and on (cluster, namespace, instance) up{job="oarlock-ready"} == 1)
          or (up{job="oarlock-ready"} == 1 unless on (cluster, namespace) up{job="oarlock"})
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is ready, but Prometheus cannot read its metrics"
          description: >-
            The targets page of Prometheus shows the error. After 401 or 403, create a new access
            token; otherwise, check the CA and the node's certificate.
          runbook: docs/operations/runbooks.md#oarlocklockedout
      - alert: OarlockGrantsNothing
        # A full disk and state divergence have separate alerts.
        expr: oarlock_stoppage{job="oarlock",reason!~"disk-full|states-differ"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The leader rejects the requests of all clients: {{ $labels.reason }}"
          description: >-
            Run `oarlock doctor`, which explains the cause and the remedy. Locks can still be
            released.
          runbook: docs/operations/runbooks.md#oarlockgrantsnothing
      - alert: OarlockStatesDiffer
        expr: max by (cluster, namespace) (oarlock_members_different{job="oarlock"}) > 0
        labels: {severity: page}
        annotations:
          summary: "The state of {{ $value }} members differs from the leader's, so they may have lost locks"
          description: >-
            The leader's log names the members. Replace them, or restore the cluster if the leader
            grants nothing.
          runbook: docs/operations/runbooks.md#oarlockstatesdiffer
      - alert: OarlockStatesNotCompared
        # Only the leader reports a finite age, so this also fires if the leader is not scraped, or
        # if a voter is down whose target has disappeared.
        expr: min by (cluster, namespace) (oarlock_comparison_age_seconds{job="oarlock"}) > 60
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The state of some voter has not been compared for 10 minutes, so a difference would go unnoticed"
          description: >-
            Run `oarlock doctor`. Start the voter if it is down, and otherwise check its disk and
            CPU. Locks are still granted.
          runbook: docs/operations/runbooks.md#oarlockstatesnotcompared
      - alert: OarlockCopiedNode
        expr: oarlock_peer_conflicts{job="oarlock"} > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is rejecting a process that runs on a copy of a data directory"
          description: >-
            Clones can form a second cluster that grants the same locks. The node's log has the
            address of the copy. Stop it.
          runbook: docs/operations/runbooks.md#oarlockcopiednode
      - alert: OarlockMultipleClusters
        # The range also finds a cluster that has taken the place of another, as after a loss of
        # all disks. A restore creates a new ID too.
        expr: >-
          count by (cluster, namespace)
          (count by (cluster, namespace, id) (last_over_time(oarlock_cluster{job="oarlock"}[1h]))) > 1
        labels: {severity: page}
        annotations:
          summary: "The nodes have reported {{ $value }} cluster IDs within an hour, so a lock may have two holders"
          description: >-
            This is expected for an hour after a restore. Otherwise, a node belongs to another
            cluster, or the nodes have lost their data. Run `oarlock status` with all their addresses.
          runbook: docs/operations/runbooks.md#oarlockmultipleclusters
      - alert: OarlockCommitStalled
        # The leader steps down within seconds, so the metric stays 1 for five minutes.
        expr: oarlock_commit_stalled{job="oarlock"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} could not commit as the leader, although its heartbeats arrived"
          description: >-
            Check the MTU of its network, and the disks of the members with `oarlock doctor --config
            FILE`.
          runbook: docs/operations/runbooks.md#oarlockcommitstalled
      - alert: OarlockLeaderDiskFull
        # A leader with a full disk tries to transfer leadership to each voter in turn. It remains
        # the leader if no transfer succeeds.
        expr: (oarlock_disk_low{job="oarlock"} == 1) and (oarlock_is_leader{job="oarlock"} == 1)
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "The disk of the leader {{ $labels.instance }} is nearly full, so no new lock is granted"
          description: >-
            If another node has free space, make it the leader with `oarlock transfer ID`. Then free
            space. Locks can still be released.
          runbook: docs/operations/runbooks.md#oarlockleaderdiskfull
      - alert: OarlockDiskFull
        expr: oarlock_disk_low{job="oarlock"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: >-
            Free at least twice reserve_bytes. As the leader, this node would grant no new lock.
          runbook: docs/operations/runbooks.md#oarlockdiskfull
      - alert: OarlockDiskHung
        expr: oarlock_disk_hung{job="oarlock"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.instance }} completes no sync, so the node does not count toward the quorum"
          description: >-
            Do not restart another node, because that can stop the cluster. Check the disk with
            `journalctl -k`, and repair it or replace the node.
          runbook: docs/operations/runbooks.md#oarlockdiskhung
      - alert: OarlockNodeDown
        expr: up{job="oarlock"} == 0 unless on (cluster, namespace, instance) up{job="oarlock-ready"} == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus"
          description: >-
            Start the node, or replace it with `oarlock members replace`. A cluster of three nodes
            tolerates no further failure.
          runbook: docs/operations/runbooks.md#oarlocknodedown
      - alert: OarlockRestarts
        expr: changes(process_start_time_seconds{job="oarlock"}[15m]) > 3
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has started more than three times in 15 minutes"
          description: >-
            Its log says why it exits. If the log shows no exit, check `journalctl -k` for the
            out-of-memory killer.
          runbook: docs/operations/runbooks.md#oarlockrestarts
      - alert: OarlockNotReady
        expr: oarlock_ready{job="oarlock"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is running, but cannot reach a leader or has not caught up"
          description: >-
            Check its log, its certificates, and the network between the nodes.
          runbook: docs/operations/runbooks.md#oarlocknotready
      - alert: OarlockLinkBlocked
        # A member that is down reports no links of its own, and is left to OarlockNodeDown.
        expr: >-
          oarlock_link_up{job="oarlock"} == 0 and on (cluster, namespace, to)
          label_replace(group by (cluster, namespace, from) (oarlock_link_up{job="oarlock"}), "to", "$1", "from", "(.+)")
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.from }} cannot connect to node {{ $labels.to }}, although both are running"
          description: >-
            This can prevent the next election. Check the firewalls in that direction. The log of
            {{ $labels.instance }} has the error.
          runbook: docs/operations/runbooks.md#oarlocklinkblocked
      - alert: OarlockElections
        # Every election increments the term, even if no node wins. The median ignores a node that
        # returns after a long absence or keeps restarting.
        expr: >-
          quantile by (cluster, namespace) (0.5, max_over_time(oarlock_term{job="oarlock"}[10m])
          - min_over_time(oarlock_term{job="oarlock"}[10m])) > 5
        labels: {severity: ticket}
        annotations:
          summary: "There were more than five leader elections in 10 minutes"
          description: >-
            Look for slow disks, a slow network or paused machines. `oarlock doctor --config FILE`
            measures the sync latency.
          runbook: docs/operations/runbooks.md#oarlockelections
      - alert: OarlockSlowSync
        # An fsync is counted when it completes. On a hung disk, the log grows while none completes.
        expr: >-
          histogram_quantile(0.99, sum by (cluster, namespace, instance, le) (rate(oarlock_fsync_seconds_bucket{job="oarlock"}[5m]))) > 0.1
          or (delta(oarlock_log_last_index{job="oarlock"}[5m]) > 0
          unless on (cluster, namespace, instance) increase(oarlock_fsync_seconds_count{job="oarlock"}[5m]) > 0)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 sync latency of {{ $labels.instance }} exceeds 100 ms, or its syncs hang"
          description: >-
            The disk is shared, overloaded or failing. Every grant waits for the syncs of a quorum.
          runbook: docs/operations/runbooks.md#oarlockslowsync
      - alert: OarlockViewHangs
        expr: oarlock_view_hangs{job="oarlock"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "sled hangs on {{ $labels.instance }}, so the node keeps its state store in memory"
          description: >-
            Locks and snapshots still work. Restart the node when convenient.
          runbook: docs/operations/runbooks.md#oarlockviewhangs
      - alert: OarlockFreezeMissing
        expr: max by (cluster, namespace) (oarlock_freezes_missing{job="oarlock"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A scheduled freeze should be active but is not, so deployments are not blocked"
          description: >-
            `oarlock freezes` shows which one, and the leader's log says why. Create the freeze
            manually meanwhile.
          runbook: docs/operations/runbooks.md#oarlockfreezemissing
      - alert: OarlockNoSnapshot
        # Snapshots keep the log below 320 MiB or ten times the snapshot, whichever is larger. Raise the
        # first figure if log_segment_bytes is above 64 MiB.
        expr: >-
          oarlock_log_bytes{job="oarlock"} > clamp_min(10 * oarlock_snapshot_bytes{job="oarlock"}, 320 * 1024 * 1024)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} takes too few snapshots, so its log will fill the disk"
          description: >-
            Check its log and its disk, and restart it.
          runbook: docs/operations/runbooks.md#oarlocknosnapshot
      - alert: OarlockNoBackup
        # Fires 50 hours after the last backup, when two nightly ones in a row are missing. Only the
        # node that received a confirmation knows of it, and only until it restarts, so the range
        # remembers it. Without any backup, the metric is 0 and the alert fires after 25 hours.
        # abs() keeps a node whose clock is far ahead from hiding the alert.
        expr: >-
          min by (cluster, namespace)
          (abs(time() - max_over_time(oarlock_last_backup_timestamp_seconds{job="oarlock"}[25h]))) > 25 * 3600
        for: 25h
        labels: {severity: ticket}
        annotations:
          summary: "No backup of the cluster has completed for more than a day"
          description: >-
            Read the log of the backup job, or set one up. If all nodes are lost, so is everything
            since the last backup.
          runbook: docs/operations/runbooks.md#oarlocknobackup
      - alert: OarlockFarBehind
        expr: >-
          max by (cluster, namespace) (oarlock_log_applied_index{job="oarlock"})
          - on (cluster, namespace) group_right () oarlock_log_applied_index{job="oarlock"} > 10000
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is more than 10,000 log entries behind"
          description: >-
            Until it has caught up, the loss of another node can stop the cluster.
          runbook: docs/operations/runbooks.md#oarlockfarbehind
      - alert: OarlockFull
        expr: sum by (cluster, namespace, reason) (rate(oarlock_refusals_total{job="oarlock",reason=~".*-full"}[5m])) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Requests are rejected because a limit is reached: {{ $labels.reason }}"
          description: >-
            A client is probably leaking locks, sessions or waiters. Find it with `oarlock list`.
          runbook: docs/operations/runbooks.md#oarlockfull
      - alert: OarlockServerErrors
        # Health checks and scrapes are excluded: /readyz returns 503 by design, and the others
        # would dilute the error rate.
        expr: >-
          sum by (cluster, namespace) (rate(oarlock_http_requests_total{job="oarlock",status=~"5..",route!~"/livez|/readyz|/metrics"}[5m]))
          / sum by (cluster, namespace) (rate(oarlock_http_requests_total{job="oarlock",route!~"/livez|/readyz|/metrics"}[5m])) > 0.05
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "More than 5% of HTTP requests fail with a server error"
          description: >-
            Look for leader elections, slow syncs and nodes that are down.
          runbook: docs/operations/runbooks.md#oarlockservererrors
      - alert: OarlockRedisUnavailable
        expr: >-
          sum by (cluster, namespace, instance) (rate(oarlock_redis_replies_total{job="oarlock",error="LOADING"}[5m]))
          / sum by (cluster, namespace, instance) (rate(oarlock_redis_replies_total{job="oarlock"}[5m])) > 0.05
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} rejects more than 5% of Redis commands with LOADING"
          description: >-
            The node finds no leader or is overloaded, or an upgrade is incomplete. Check its log.
          runbook: docs/operations/runbooks.md#oarlockredisunavailable
      - alert: OarlockAuditLacksLines
        # A node counts a gap at its start before the first scrape, which increase() cannot see.
        # The second part therefore compares with the last value from before the window. It needs a
        # range for that, because a failed scrape leaves no value.
        expr: >-
          increase(oarlock_audit_entries_missing_total{job="oarlock"}[10m]) > 0
          or (oarlock_audit_entries_missing_total{job="oarlock"} > 0
          unless oarlock_audit_entries_missing_total{job="oarlock"}
          == last_over_time(oarlock_audit_entries_missing_total{job="oarlock"}[1d] offset 10m))
        labels: {severity: ticket}
        annotations:
          summary: "The audit log of {{ $labels.instance }} has a gap"
          description: >-
            Check the disk that holds the audit file. The other nodes have the missing lock events.
          runbook: docs/operations/runbooks.md#oarlockauditlackslines
      - alert: OarlockMixedBuilds
        expr: >-
          count by (cluster, namespace)
          (count by (cluster, namespace, version, protocol, level) (oarlock_build{job="oarlock"})) > 1
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: "The nodes have been running different releases for a day"
          description: >-
            Finish the upgrade. `oarlock doctor` shows which nodes run which release.
          runbook: docs/operations/runbooks.md#oarlockmixedbuilds
      - alert: OarlockNearLimit
        # Stored build numbers accumulate in normal use. At their limit, old ones are evicted and no
        # request is rejected. For a per-node limit, such as connections, the fullest node counts.
        expr: >-
          max by (cluster, namespace, limit)
          (oarlock_limit_used{job="oarlock",limit!="builds"} / oarlock_limit_max{job="oarlock"}) >= 0.8
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The cluster uses {{ $value | humanizePercentage }} of its limit on {{ $labels.limit }}"
          description: >-
            Requests are rejected at the limit. Revoke unused access tokens, or find the largest
            user with `oarlock usage`.
          runbook: docs/operations/runbooks.md#oarlocknearlimit
      - alert: OarlockIdentityRejected
        # A single burst leaves the 5-minute window before the alert fires.
        expr: >-
          sum by (cluster, namespace, identity, resource)
          (rate(oarlock_identity_rejections_total{job="oarlock"}[5m])) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The identity {{ $labels.identity }} keeps reaching its quota or its share of {{ $labels.resource }}"
          description: >-
            Run `oarlock usage`. Ask the identity's owner to look for a leak or a retry loop, or
            raise its quota.
          runbook: docs/operations/runbooks.md#oarlockidentityrejected
      - alert: OarlockCertificateRunsOut
        # A certificate with a lifetime of a few days is assumed to be renewed automatically, before
        # the last third of its lifetime.
        expr: >-
          oarlock_certificate_left_seconds{job="oarlock"} < 14 * 86400
          unless (oarlock_certificate_left_seconds{job="oarlock"} > oarlock_certificate_life_seconds{job="oarlock"} / 3
          and oarlock_certificate_life_seconds{job="oarlock"} < 9 * 86400)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "A certificate, CA or revocation list of {{ $labels.instance }} ({{ $labels.of }}) expires within two weeks"
          description: >-
            Renew the certificate with `oarlock pki node`, or the revocation list with `oarlock pki
            revoke`. The node needs no restart.
          runbook: docs/operations/runbooks.md#oarlockcertificaterunsout
      - alert: OarlockCertificateRunsOutSoon
        expr: >-
          oarlock_certificate_left_seconds{job="oarlock"} < 3 * 86400
          unless (oarlock_certificate_left_seconds{job="oarlock"} > oarlock_certificate_life_seconds{job="oarlock"} / 3
          and oarlock_certificate_life_seconds{job="oarlock"} < 9 * 86400)
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "A certificate, CA or revocation list of {{ $labels.instance }} ({{ $labels.of }}) expires within three days"
          description: >-
            Renew the certificate with `oarlock pki node`, or the revocation list with `oarlock pki
            revoke`. The node needs no restart.
          runbook: docs/operations/runbooks.md#oarlockcertificaterunsoutsoon
      - alert: OarlockClientCertificateRunsOut
        # The certificate has been renewed if any node has seen the new one.
        expr: >-
          max by (cluster, namespace, name) (oarlock_client_certificate_left_seconds{job="oarlock"}) < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of the client {{ $labels.name }} expires within two weeks"
          description: >-
            Renew it with `oarlock pki client` and deploy it to the client, or revoke it if it is no
            longer needed.
          runbook: docs/operations/runbooks.md#oarlockclientcertificaterunsout
      - alert: OarlockClientCertificateRunsOutSoon
        expr: >-
          max by (cluster, namespace, name) (oarlock_client_certificate_left_seconds{job="oarlock"}) < 3 * 86400
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The certificate of the client {{ $labels.name }} expires within three days"
          description: >-
            Renew it with `oarlock pki client` and deploy it to the client, or revoke it if it is no
            longer needed.
          runbook: docs/operations/runbooks.md#oarlockclientcertificaterunsoutsoon
      - alert: OarlockTokenRunsOut
        # A follower's clock advances only with log entries, so the minimum is the current value.
        expr: >-
          min by (cluster, namespace, name) (oarlock_token_left_seconds{job="oarlock"}) < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The access token {{ $labels.name }} expires within two weeks"
          description: >-
            Create a token with the same name (`oarlock tokens create`) and deploy it to its
            clients, or revoke it if it is no longer needed.
          runbook: docs/operations/runbooks.md#oarlocktokenrunsout
      - alert: OarlockTokenRunsOutSoon
        expr: >-
          min by (cluster, namespace, name) (oarlock_token_left_seconds{job="oarlock"}) < 3 * 86400
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The access token {{ $labels.name }} expires within three days"
          description: >-
            Create a token with the same name (`oarlock tokens create`) and deploy it to its
            clients, or revoke it if it is no longer needed.
          runbook: docs/operations/runbooks.md#oarlocktokenrunsoutsoon
      - alert: OarlockIssuerKeysStale
        # The state is replicated, so every node reports it. Keys are fetched every hour, and their
        # age covers a fetch that did not run or whose result could not be stored.
        expr: >-
          max by (cluster, namespace, name) (oarlock_issuer_fetch_failing{job="oarlock"}) == 1
          or min by (cluster, namespace, name) (oarlock_issuer_keys_age_seconds{job="oarlock"}) > 2 * 3600
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The leader cannot refresh the keys of the JWT issuer {{ $labels.name }}"
          description: >-
            Run `oarlock issuers list`, which shows the error. JWTs keep working until the issuer
            signs with a new key.
          runbook: docs/operations/runbooks.md#oarlockissuerkeysstale
