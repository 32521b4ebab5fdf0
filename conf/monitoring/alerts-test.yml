# Tests for alerts.yml. Each check lists all alerts that are firing.
rule_files: [alerts.yml]
evaluation_interval: 5m
tests:
  - name: a healthy cluster does not hide one that is down or has no leader
    interval: 1m
    input_series:
      - {series: 'up{job="raftd", cluster="a", instance="1"}', values: '1x9'}
      - {series: 'raftd_leader{job="raftd", cluster="a", instance="1"}', values: '1x9'}
      - {series: 'up{job="raftd", cluster="b", instance="2"}', values: '1 1 0x7'}
      - {series: 'up{job="raftd", cluster="c", instance="3"}', values: '1x9'}
      - {series: 'raftd_leader{job="raftd", cluster="c", instance="3"}', values: '3 3 0x7'}
    promql_expr_test:
      - expr: &firing count without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftdNodeDown", cluster="b", instance="2"}', value: 1}
          - {labels: '{alertname="RaftdNoLeader", cluster="b"}', value: 1}
          - {labels: '{alertname="RaftdNoLeader", cluster="c"}', value: 1}

  - name: a broken link is reported unless a node is down
    interval: 1m
    input_series:
      - {series: 'up{job="raftd", cluster="a", instance="1"}', values: '1x20'}
      - {series: 'up{job="raftd", cluster="a", instance="2"}', values: '1x20'}
      - {series: 'up{job="raftd", cluster="a", instance="3"}', values: '1x5 0x15'}
      - {series: 'raftd_members{job="raftd", cluster="a", instance="1"}', values: '3x20'}
      - series: 'raftd_peer_connected{job="raftd", cluster="a", instance="1", peer="2"}'
        values: '1x20'
      - series: 'raftd_peer_connected{job="raftd", cluster="a", instance="1", peer="3"}'
        values: '0x20'
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftdPeerDisconnected", cluster="a", peer="3"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftdNodeDown", cluster="a", instance="3"}', value: 1}
          - {labels: '{alertname="RaftdOneMoreFailureStopsIt", cluster="a"}', value: 1}

  - name: problems of one node
    interval: 1m
    input_series:
      - &up {series: 'up{job="raftd", instance="1"}', values: '1x140'}
      - {series: 'raftd_refused_by_peers_total{instance="1"}', values: '5x70 5+60x70'}
      - {series: 'raftd_draining{instance="1"}', values: '1x30 0x39 1x70'}
      - {series: 'raftd_disk_low{instance="1"}', values: '0x70 1x70'}
      - {series: 'raftd_disk_free_bytes{instance="1"}', values: '1000x70 1000-10x70'}
      - {series: 'raftd_memory_bytes{instance="1"}', values: '95x140'}
      - {series: 'raftd_kept_bytes{instance="1"}', values: '25x70 5x70'}
      - {series: 'raftd_evictions_total{instance="1", kind="value"}', values: '0x100 1x40'}
      - {series: 'raftd_memory_limit_bytes{instance="1"}', values: '100x140'}
      - {series: 'raftd_snapshot_failing_seconds{instance="1"}', values: '0x70 0+60x70'}
      - {series: 'raftd_damaged_body_files_total{instance="1"}', values: '0x100 1x40'}
      - {series: 'raftd_state_divergences_total{instance="1"}', values: '0x100 1x40'}
      - {series: 'raftd_client_connections{instance="1"}', values: '70x70 90x70'}
      - {series: 'raftd_client_connections_limit{instance="1"}', values: '100x140'}
      - {series: 'raftd_certificate_expiry_seconds{instance="1"}', values: '2000000x70 86400x70'}
      - {series: 'raftd_clock_ahead_seconds{instance="1"}', values: '0.1x70 -2x70'}
      - {series: 'raftd_fsync_seconds_bucket{instance="1", le="0.1"}', values: '0+10x70 700x70'}
      - {series: 'raftd_fsync_seconds_bucket{instance="1", le="1"}', values: '0+10x140'}
      - {series: 'raftd_fsync_seconds_bucket{instance="1", le="+Inf"}', values: '0+10x140'}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples: []
      - expr: *firing
        eval_time: 140m
        exp_samples:
          - {labels: '{alertname="RaftdNodeRefused", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdEarlyEvictions", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdNodeDraining", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdDiskLow", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdDiskFillsUp", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdMemoryNearLimit", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdSnapshotsFail", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdBodyFileDamaged", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdStateDiverged", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdConnectionsNearLimit", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdCertificateExpires", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdClockDiffers", instance="1"}', value: 1}
          - {labels: '{alertname="RaftdSlowDisk", instance="1"}', value: 1}

  - name: problems of a cluster are reported once
    interval: 1m
    input_series:
      - *up
      - {series: 'raftd_puts_refused{cluster="a", instance="1"}', values: '0x40 1x40'}
      - {series: 'raftd_puts_refused{cluster="a", instance="2"}', values: '0x40 1x40'}
      - {series: 'raftd_lost_jobs{cluster="a", instance="1"}', values: '0x36 2x3 2x40'}
      - {series: 'raftd_lost_jobs{cluster="a", instance="2"}', values: '0x40 1x40'}
      - {series: 'raftd_state_disputed{cluster="a", instance="1"}', values: '0x40 1x40'}
      - {series: 'raftd_state_disputed{cluster="a", instance="2"}', values: '0x40 1x40'}
      - {series: 'raftd_elections_total{cluster="a", instance="1"}', values: '1x40 1+0.4x40'}
      - {series: 'raftd_elections_total{cluster="a", instance="2"}', values: '1x40 1+0.4x40'}
      - series: 'raftd_refusals_total{cluster="a", instance="1", reason="failed-login"}'
        values: '0+1x80'
      - series: 'raftd_refusals_total{cluster="a", instance="2", reason="failed-login"}'
        values: '0x40 0+2x40'
      - series: 'raftd_peer_lag_entries{cluster="a", instance="1", peer="2"}'
        values: '5x40 20000x40'
      - series: 'raftd_commit_seconds_bucket{cluster="a", instance="1", le="0.5"}'
        values: '0+10x40 400x40'
      - series: 'raftd_commit_seconds_bucket{cluster="a", instance="1", le="1"}'
        values: '0+10x80'
      - series: 'raftd_commit_seconds_bucket{cluster="a", instance="1", le="+Inf"}'
        values: '0+10x80'
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples: []
      - expr: *firing
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="RaftdPutsRefused", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdJobsLost", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdStateDisputed", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdElections", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdLoginsFail", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdLags", peer="2", cluster="a"}', value: 1}
          - {labels: '{alertname="RaftdSlowCommits", cluster="a"}', value: 1}

  - name: a node that replays its log does not report new evictions
    interval: 1m
    input_series:
      - *up
      - series: 'raftd_evictions_total{instance="1", kind="value"}'
        values: '900x9 _ _ 700 900x9 950x80'
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RaftdEarlyEvictions", instance="1"}', value: 1}
      - expr: *firing
        eval_time: 100m
        exp_samples: []

  - name: a cluster whose nodes are all gone is reported
    interval: 1m
    input_series:
      - {series: 'up{job="raftd", cluster="a", instance="1"}', values: '1x5 stale'}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftdNoNodes"}', value: 1}

  - name: each lasting symptom has one alert with its level, and most notices have none
    interval: 1m
    input_series:
      - *up
      - series: 'raftd_symptom{instance="1", name="a", kind="stalled", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="2", name="a", kind="stalled", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="b", kind="no-workers", level="warning"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="c", kind="late", level="warning"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="d", kind="growing", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="e", kind="held", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="f", kind="failures", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="g", kind="failures", level="warning"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="h", kind="dead", level="warning"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="i", kind="full", level="critical"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="j", kind="stalled", level="notice"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="k", kind="draining", level="notice"}'
        values: '1x10'
      - series: 'raftd_symptom{instance="1", name="brief", kind="late", level="warning"}'
        values: '_x7 1x3'
    promql_expr_test:
      - expr: count by (alertname, name, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftdTubeNotConsumed", name="a", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftdTubeNotConsumed", name="b", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftdJobsWaitLong", name="c", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftdQueueGrows", name="d", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftdTubeBlocked", name="e", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftdJobsFail", name="f", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftdFailureShareHigh", name="f", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftdFailureShareHigh", name="g", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftdDeadLetters", name="h", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftdNeedsAttention", name="i", severity="critical"}', value: 1}

  - name: a command quotes the name of a tube only if the shell requires it
    interval: 1m
    input_series:
      - {series: 'raftd_symptom{name="mail", kind="failures", level="warning"}', values: '1x10'}
      - {series: 'raftd_symptom{name="a;$(b)", kind="failures", level="warning"}', values: '1x10'}
    alert_rule_test:
      - alertname: RaftdFailureShareHigh
        eval_time: 10m
        exp_alerts:
          - exp_labels: {name: mail, tube: mail, kind: failures, level: warning, severity: warning}
            exp_annotations:
              summary: Many attempts in tube mail fail
              description: "`raftd errors mail` and the dashboard show the errors."
          - exp_labels:
              {name: "a;$(b)", tube: "a;$(b)", kind: failures, level: warning, severity: warning}
            exp_annotations:
              summary: Many attempts in tube a;$(b) fail
              description: "`raftd errors 'a;$(b)'` and the dashboard show the errors."

  - name: one node that keeps starting elections is reported
    interval: 1m
    input_series:
      - *up
      - {series: 'raftd_elections_total{cluster="a", instance="1"}', values: '0+0.4x20'}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftdElections", cluster="a"}', value: 1}

  - name: a backup from any node counts, even after that node restarts
    interval: 1h
    input_series:
      - *up
      - series: 'raftd_last_backup_timestamp_seconds{cluster="a", instance="1"}'
        values: '0 0 7200 0x27'
      - {series: 'raftd_last_backup_timestamp_seconds{cluster="a", instance="2"}', values: '0x30'}
      - {series: 'raftd_last_backup_timestamp_seconds{cluster="never"}', values: '0x30'}
      - {series: 'raftd_last_backup_timestamp_seconds{cluster="new"}', values: '_x20 0x10'}
    promql_expr_test:
      - expr: *firing
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="RaftdBackupTooOld", cluster="never"}', value: 1}
      - expr: *firing
        eval_time: 29h
        exp_samples:
          - {labels: '{alertname="RaftdBackupTooOld", cluster="never"}', value: 1}
          - {labels: '{alertname="RaftdBackupTooOld", cluster="a"}', value: 1}
