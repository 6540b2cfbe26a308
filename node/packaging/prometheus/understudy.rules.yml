# Alerts for Prometheus; docs/operate/monitoring.md says how to use them. `manual` names a page below docs/ and a heading in it.
# Each `expr` is one line: a test reads them, and compares their names with the program's. Each alert needs a case in
# understudy.rules.test.yml.
groups:
  - name: understudy-cluster
    rules:
      - alert: UnderstudyProcessDown
        expr: up{job="understudy"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Start the process, or replace it. `understudy cluster status` shows the effect on the cluster."
          manual: "operate/repair/README.md: When something is wrong"

      - alert: UnderstudyNoMajority
        expr: understudy_condition{name="majority"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The manager {{ $labels.instance }} reaches no leader with a majority"
          description: "If all managers say so, nothing fails over and new clients cannot write. Start managers until a majority runs."
          manual: "operate/repair/managers.md: When the managers are lost"

      # Only the leading manager reports these conditions. Dropping the instance keeps an alert active when the leader changes.
      - alert: UnderstudyShardsWithoutPrimary
        expr: max by (name) (understudy_condition{name="primaries"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Some shards have no primary and are unavailable"
          description: "`understudy cluster status` names the nodes to start, or prints the command that promotes other replicas."
          manual: "operate/repair/shards.md: A shard without a primary"

      - alert: UnderstudyCopiesMissing
        expr: max by (name) (understudy_condition{name="copies"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Some shards have fewer replicas than wanted"
          description: "Start the missing node, or another one. `understudy cluster status` prints the alternatives."
          manual: "operate/repair/machines.md: Replacing a machine"

      - alert: UnderstudySitesMissing
        expr: max by (name) (understudy_condition{name="sites"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Some shards lack a replica at one site, and have several at another"
          description: "`understudy cluster status` names the site. Start a node there, or remove the site's nodes if they are gone for good."
          manual: "operate/repair/machines.md: Replacing a machine"

      - alert: UnderstudyCopiesDegraded
        expr: max by (name) (understudy_condition{name="replication"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Replication to some replicas makes no progress"
          description: "`understudy cluster status` names the link. Check the network, and the disk of the receiving node."
          manual: "operate/repair/shards.md: Degraded replicas"

      - alert: UnderstudyMembersMissing
        expr: max by (name) (understudy_condition{name=~"managers|nodes"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster lacks {{ $labels.name }}"
          description: "`understudy cluster status` names them. Start them, or take them out."
          manual: "operate/repair/machines.md: Replacing a machine"

      - alert: UnderstudyTooFewInSync
        expr: max by (name) (understudy_condition{name="in_sync"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Some in_sync shards have fewer replicas than min_in_sync, and accept no writes"
          description: "Start the missing nodes. `understudy cluster status` names them, and prints the alternatives."
          manual: "operate/repair/shards.md: Too few replicas in sync"

      - alert: UnderstudyTransactionsInDoubt
        expr: max by (namespace) (understudy_transaction_doubt_seconds) >= 30
        labels:
          severity: critical
        annotations:
          summary: "Transactions in namespace '{{ $labels.namespace }}' have been in doubt for 30 s, and their keys stay locked"
          description: "One of their shards cannot commit, or its primary cannot reach the others. Repair what `understudy cluster status` lists, and the locks end by themselves."
          manual: "operate/repair/shards.md: Transactions in doubt"

      - alert: UnderstudyOpenCuts
        expr: max by (namespace) (understudy_open_cuts) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Writes to namespace '{{ $labels.namespace }}' may exist only on a disk that is away"
          description: "The logs of these shards grow until the disk is back or declared lost. `understudy cluster status` prints the command."
          manual: "operate/repair/disks.md: A lost disk"

      - alert: UnderstudyConflicts
        expr: sum by (namespace) (understudy_open_conflicts) > 0
        labels:
          severity: warning
        annotations:
          summary: "Conflicts in namespace '{{ $labels.namespace }}' wait for a decision"
          description: "Decide them on the admin page. `understudy cluster status` prints the command that lists them."
          manual: "reference/conflicts.md: Resolving a conflict"

      # One failed node causes a failover for each of its shards, so the rule looks at how long failovers continue, not at their number.
      - alert: UnderstudyFailoversRepeat
        expr: max(increase(understudy_failovers_total{reason!="hand-over"}[10m])) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Shards have kept failing over for half an hour"
          description: "`understudy cluster failovers` names the nodes and the reasons."
          manual: "operate/monitoring.md: Failovers and elections"

      - alert: UnderstudyLeaderUnstable
        expr: max(increase(understudy_leader_changes_total[10m])) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The managers have kept electing new leaders for half an hour"
          description: "Check the managers' disks and network. `understudy cluster status` reports managers that are too far apart."
          manual: "operate/monitoring.md: Failovers and elections"

  - name: understudy-load
    rules:
      # `for` exceeds the window of the rate, so that the retries during one failover raise no alert.
      - alert: UnderstudyRequestsFail
        expr: sum by (namespace) (rate(understudy_request_errors_total{class="server"}[5m])) / sum by (namespace) (rate(understudy_requests_total[5m])) > 0.05
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "More than 5 % of the requests to namespace '{{ $labels.namespace }}' fail"
          description: "Run `understudy cluster status`. The dashboard shows the errors by reason."
          manual: "operate/monitoring.md: Requests"

      - alert: UnderstudyRequestsSlow
        expr: histogram_quantile(0.99, sum by (namespace, operation, le) (rate(understudy_request_duration_seconds_bucket[5m]))) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the {{ $labels.operation }} requests to namespace '{{ $labels.namespace }}' take over a second"
          description: "Compare the latency with the sync times and the replication lag on the dashboard."
          manual: "operate/monitoring.md: Requests"

      - alert: UnderstudyReplicationLags
        expr: max by (namespace) (understudy_replication_lag_seconds) > 30
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A secondary of namespace '{{ $labels.namespace }}' is more than 30 s behind"
          description: "`understudy cluster shards --all` shows the replicas. Start the node, or check its disk and network."
          manual: "operate/monitoring.md: Replication lag"

      - alert: UnderstudySyncsSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(understudy_journal_sync_duration_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the journal syncs of {{ $labels.instance }} take over 250 ms"
          description: "Every write waits for a sync. Move other load off the disk, or use a faster one."
          manual: "operate/monitoring.md: Metrics to watch"

  - name: understudy-node
    rules:
      - alert: UnderstudyDiskUnusable
        expr: understudy_condition{name="disk"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, failed or hangs"
          description: "Its log and `/status` say which."
          manual: "operate/repair/disks.md: A full disk"

      - alert: UnderstudyDiskFillsUp
        expr: predict_linear(understudy_store_free_bytes[6h], 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day if it goes on like this"
          description: "Make room before writes are refused."
          manual: "operate/repair/disks.md: A full disk"

      - alert: UnderstudyExpiryLags
        expr: understudy_expiry_backlog_objects > 10000
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Objects expire faster than {{ $labels.instance }} deletes them"
          description: "Expired objects take disk space until they are deleted. Add nodes or data threads."
          manual: "operate/monitoring.md: Metrics to watch"

      - alert: UnderstudyLeasesMissing
        expr: understudy_condition{name="leases"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is primary of shards for which it has no lease"
          description: "It reaches neither the managers nor the other replicas. Look at its network."
          manual: "operate/repair/README.md: When something is wrong"

      # The rate is in microseconds per second.
      - alert: UnderstudyWritesHeldBack
        expr: rate(understudy_store_held_back_us_total[10m]) > 100000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} holds writes back for more than a tenth of the time"
          description: "More is written than its disk and processors take. Write less, or use a faster disk."
          manual: "operate/monitoring.md: Metrics to watch"

      - alert: UnderstudyMemoryThrottled
        expr: rate(understudy_memory_throttled_seconds_total[10m]) > 0.5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is near its memory limit, and slows clients down most of the time"
          description: "Give the node more memory, or add nodes."
          manual: "operate/sizing.md: Memory"

      # A full disk also fails writes without being broken. UnderstudyDiskUnusable covers that case.
      - alert: UnderstudyWritesFail
        expr: increase(understudy_store_failures_total[10m]) > 0 unless max_over_time(understudy_store_full[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} refused a write"
          description: "Its primaries moved. Restart the node. If it happens again, replace the disk and start with an empty folder."
          manual: "operate/repair/README.md: When something is wrong"

      - alert: UnderstudyBlockUnreadable
        expr: understudy_condition{name="store"} == 1
        labels:
          severity: warning
        annotations:
          summary: "A block of the store of {{ $labels.instance }} cannot be read"
          description: "`conditions` of its `/status` says what it waits for."
          manual: "operate/repair/disks.md: A block that cannot be read"

      - alert: UnderstudyDamagedStoreKept
        expr: understudy_damaged_stores > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps a damaged store"
          description: "Look at the disk. Remove the store when nothing is missing any more."
          manual: "operate/repair/disks.md: A damaged store"

      - alert: UnderstudyDataRepaired
        expr: understudy_start_check_objects_repaired + understudy_start_check_dedup_entries_repaired > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} repaired data when it started"
          description: "Its log names the shards. Check the disk, and compare the replicas of their namespaces."
          manual: "operate/repair/shards.md: Comparing the replicas"

      - alert: UnderstudyCopiesDiffer
        expr: increase(understudy_scrub_differing_total[1h]) + increase(understudy_forward_mended_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found replicas with other objects than their primary"
          description: "The replicas are repaired automatically. The log names them: check their disks."
          manual: "operate/repair/shards.md: Comparing the replicas"

      - alert: UnderstudyReadsBehind
        expr: rate(understudy_reads_behind_total[10m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Replicas at {{ $labels.instance }} are older than readers allow"
          description: "Look at its disk and network."
          manual: "operate/monitoring.md: Metrics to watch"

      - alert: UnderstudyReadsForked
        expr: increase(understudy_reads_forked_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A failover cut off what clients of {{ $labels.instance }} had read"
          description: "These clients get the error FORKED, and have to handle it."
          manual: "reference/consistency.md: Reads"

  - name: understudy-process
    rules:
      - alert: UnderstudyRestarts
        expr: changes(understudy_start_time_seconds[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps restarting"
          description: "The last lines of its log say why."
          manual: "operate/repair/README.md: When something is wrong"

      - alert: UnderstudyLimitNear
        expr: understudy_limit_used / understudy_limit_max > 0.75
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has used three quarters of its limit of {{ $labels.limit }}"
          description: "The manual says what happens at each limit, and how to avoid it."
          manual: "operate/monitoring.md: Limits that growth can reach"

      - alert: UnderstudyWrongClock
        expr: max by (name) (understudy_condition{name="clocks"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A server's wall clock differs from the cluster's clock"
          description: "`understudy cluster status` names the server. Check its time synchronisation."
          manual: "operate/repair/machines.md: A wrong clock"

      # The limit is 26 hours, or 10 minutes if the last two days had more than 100 backups.
      - alert: UnderstudyBackupOld
        expr: >-
          min(understudy_last_backup_age_seconds) > 26 * 3600
          or (min(understudy_last_backup_age_seconds) > 600 and max(resets(understudy_last_backup_age_seconds[2d])) > 100)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The last complete backup is older than usual"
          description: "Losing the cluster would lose all later writes. Read the log of the backup job, unless it is making a full backup."
          manual: "operate/backup.md: A backup every minute"

      - alert: UnderstudyLogHoldLost
        expr: sum by (namespace) (understudy_shards_with_lost_hold) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A log of {{ $labels.namespace }} has lost the hold of a chain of backups"
          description: "The times since the last backup cannot be restored. Make a backup now. Then check the free disk space, raise --hold-bytes, or make backups more often."
          manual: "operate/backup.md: Holding the logs"

      - alert: UnderstudyCertificateEndsSoon
        expr: understudy_condition{name="certificate"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days"
          description: "Renew it; no restart is needed."
          manual: "operate/security.md: Renewing and revoking"

      - alert: UnderstudyCertificateEnds
        expr: understudy_certificate_ends_seconds - time() < 3 * 86400
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 3 days, after which its connections are refused"
          description: "Renew it; no restart is needed."
          manual: "operate/security.md: Renewing and revoking"

      - alert: UnderstudyCertificateFiles
        expr: understudy_condition{name="certificate_files"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate files of {{ $labels.instance }} are wrong"
          description: "Those read before are in use. Set the files right before the next restart."
          manual: "operate/security.md: Renewing and revoking"

      - alert: UnderstudyLogLinesDropped
        expr: increase(understudy_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log"
          description: "The reader of its standard error has stalled."
          manual: "operate/monitoring.md: Logs and other tools"
