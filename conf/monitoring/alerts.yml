# Alerting rules. To check them: promtool check rules conf/monitoring/alerts.yml
groups:
  - name: raftd
    rules:
      - alert: RaftdNodeDown
        expr: up{job="raftd"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: >-
            The cluster remains available while a majority is running. Clients can use the other
            nodes.
      - alert: RaftdNoLeader
        expr: max by (job) (raftd_leader) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader; commands are blocked"
          description: "Start enough nodes to form a quorum, and check the network between them."
      - alert: RaftdOneMoreFailureStopsIt
        expr: >-
          count by (job) (up{job="raftd"} == 1) <= max by (job) (floor(raftd_members / 2) + 1)
          and max by (job) (raftd_members) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Another failure would cause loss of quorum"
          description: >-
            Restart or replace the failed nodes (docs/operations.md: Add, replace and remove nodes).
      - alert: RaftdElections
        expr: increase(raftd_elections_total[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started more than three elections in ten minutes"
          description: "The network, disks or CPUs are too slow for the election timeout."
      - alert: RaftdLags
        expr: max by (peer) (raftd_peer_lag_entries) > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is more than 10,000 entries behind the leader"
          description: >-
            The node will catch up automatically unless its disk or network is too slow for the
            load.
      - alert: RaftdDiskLow
        expr: raftd_disk_low == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is low on disk space"
          description: >-
            Puts are rejected unless a majority of nodes have enough space
            (docs/operations.md: Disk).
      - alert: RaftdSnapshotsFail
        expr: raftd_snapshot_failing_seconds > 60
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has been unable to write snapshots for
            {{ $value | humanizeDuration }}
          description: "The Raft log will eventually fill the disk (docs/operations.md: Disk)."
      - alert: RaftdPutsRefused
        expr: max by (job) (raftd_puts_refused) == 1
        labels: {severity: critical}
        annotations:
          summary: "Puts are rejected: too few nodes have free disk space"
          description: >-
            All other commands work. Delete jobs, free disk space, or add a node with a larger disk.
      - alert: RaftdCertificateExpires
        expr: raftd_certificate_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate on {{ $labels.instance }} expires within two weeks"
          description: >-
            Renew the certificate (docs/security.md: Renew and revoke certificates). The node loads
            it automatically.
      - alert: RaftdClockDiffers
        expr: abs(raftd_clock_ahead_seconds) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock on {{ $labels.instance }} differs from the leader's by {{ $value }} s"
          description: "Synchronize all nodes with NTP; schedules follow the leader's clock."
      - alert: RaftdSlowDisk
        expr: histogram_quantile(0.99, rate(raftd_fsync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "1% of disk writes on {{ $labels.instance }} take more than 0.1 s"
          description: "A leader transfers leadership if its disk stalls for two election timeouts."
      - alert: RaftdQueueGrows
        expr: deriv(raftd_jobs{state="ready"}[30m]) > 0 and raftd_jobs{state="ready"} > 100000
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The queue is growing by {{ $value }} ready jobs per second"
          description: "Add workers, or find out why they are slow."
