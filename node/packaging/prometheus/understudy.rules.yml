# Alerts for Prometheus; docs/metrics.md says how to use them. `manual` names a page of the documentation and a chapter in it.
# Each `expr` is one line: a test reads them, and compares their names with the program's.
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
          description: "Start it, or replace it. Others have taken over what it led."
          manual: "repair.md: When something is wrong"

      - alert: UnderstudyNoMajority
        expr: understudy_condition{name="majority"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The manager {{ $labels.instance }} reaches no leader with a majority"
          description: "If all managers say so, nothing fails over and new clients cannot write. Start managers until a majority runs."
          manual: "repair.md: When the managers are lost"

      # Told by the leading manager alone. Without the instance an alert goes on when another one leads.
      - alert: UnderstudyShardsWithoutPrimary
        expr: max by (name) (understudy_condition{name="primaries"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Some shards have no primary and answer nobody"
          description: "`understudy cluster shards` names them, and the nodes that have to be started."
          manual: "repair.md: A shard without a primary"

      - alert: UnderstudyCopiesMissing
        expr: max by (name) (understudy_condition{name="copies"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Some shards have fewer copies than wanted"
          description: "Start the missing node, or another one."
          manual: "repair.md: Replacing a machine"

      - alert: UnderstudyCopiesDegraded
        expr: max by (name) (understudy_condition{name="replication"}) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Replication to some copies makes no progress"
          description: "`understudy cluster status` names the link. Check the network, and the disk of the receiving node."
          manual: "repair.md: Degraded copies"

      - alert: UnderstudyMembersMissing
        expr: max by (name) (understudy_condition{name=~"managers|nodes"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster lacks {{ $labels.name }}"
          description: "`understudy cluster status` names them. Start them, or take them out."
          manual: "repair.md: Replacing a machine"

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
          manual: "repair.md: A full disk"

      - alert: UnderstudyDiskFillsUp
        expr: predict_linear(understudy_store_free_bytes[6h], 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within a day if it goes on like this"
          description: "Make room before writes are refused."
          manual: "repair.md: A full disk"

      - alert: UnderstudyLeasesMissing
        expr: understudy_condition{name="leases"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is primary of shards for which it has no lease"
          description: "It reaches neither the managers nor the other copies. Look at its network."
          manual: "repair.md: When something is wrong"

      # Of a thousand thousand microseconds in a second.
      - alert: UnderstudyWritesHeldBack
        expr: rate(understudy_store_held_back_us_total[10m]) > 100000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} holds writes back for more than a tenth of the time"
          description: "More is written than its disk and processors take. Write less, or use a faster disk."
          manual: "metrics.md: Metrics to watch"

      # A full disk refuses them, too, and is no broken one: UnderstudyDiskUnusable tells of it.
      - alert: UnderstudyWritesFail
        expr: increase(understudy_store_failures_total[10m]) > 0 unless max_over_time(understudy_store_full[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} refused a write"
          description: "Its primaries moved. Restart the node. If it happens again, replace the disk and start with an empty folder."
          manual: "repair.md: When something is wrong"

      - alert: UnderstudyBlockUnreadable
        expr: understudy_condition{name="store"} == 1
        labels:
          severity: warning
        annotations:
          summary: "A block of the store of {{ $labels.instance }} cannot be read"
          description: "`conditions` of its `/status` says what it waits for."
          manual: "repair.md: A block that cannot be read"

      - alert: UnderstudyDamagedStoreKept
        expr: understudy_damaged_stores > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps a damaged store"
          description: "Look at the disk. Remove the store when nothing is missing any more."
          manual: "repair.md: A damaged store"

      - alert: UnderstudyDataRepaired
        expr: understudy_start_check_objects_repaired + understudy_start_check_dedup_entries_repaired > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} repaired data when it started"
          description: "Its log names them. Look at the disk, and run `understudy cluster verify`."
          manual: "metrics.md: Metrics to watch"

      - alert: UnderstudyCopiesDiffer
        expr: increase(understudy_scrub_differing_total[1h]) + increase(understudy_forward_mended_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} found copies with other objects than their primary"
          description: "They are set right. The log names them: look at their disks."
          manual: "repair.md: Comparing the copies"

      - alert: UnderstudyConflicts
        expr: increase(understudy_orphans_conflicts_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Writes that a failover cut off wait for a decision"
          description: "`understudy conflicts list` shows them in each namespace."
          manual: "consistency.md: Deciding a conflict"

      - alert: UnderstudyReadsBehind
        expr: rate(understudy_reads_behind_total[10m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Copies at {{ $labels.instance }} are older than readers allow"
          description: "Look at its disk and network."
          manual: "metrics.md: Metrics to watch"

      - alert: UnderstudyReadsForked
        expr: increase(understudy_reads_forked_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A failover cut off what clients of {{ $labels.instance }} had read"
          description: "They are told so, and have to act."
          manual: "consistency.md: Reads"

  - name: understudy-process
    rules:
      - alert: UnderstudyRestarts
        expr: changes(understudy_start_time_seconds[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} ends again and again"
          description: "The last lines of its log say why."
          manual: "repair.md: When something is wrong"

      - alert: UnderstudyCertificateEndsSoon
        expr: understudy_condition{name="certificate"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends within 30 days"
          description: "Renew it; no restart is needed."
          manual: "security.md: Renewing and revoking"

      - alert: UnderstudyCertificateEnds
        expr: understudy_certificate_ends_seconds - time() < 3 * 86400
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends within 3 days; then nobody talks to it any more"
          description: "Renew it; no restart is needed."
          manual: "security.md: Renewing and revoking"

      - alert: UnderstudyCertificateFiles
        expr: understudy_condition{name="certificate_files"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate files of {{ $labels.instance }} are wrong"
          description: "Those read before are in use. Set the files right before the next restart."
          manual: "security.md: Renewing and revoking"

      - alert: UnderstudyLogLinesDropped
        expr: increase(understudy_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log"
          description: "Whoever reads its standard error stands still."
          manual: "metrics.md: Logs and other tools"
