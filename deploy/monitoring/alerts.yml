# Alerts for Prometheus. docs/operating/alerts.md says what each means, and what to do.
#
# critical: calls fail, or would fail after one more failure. Act now.
# warning: act within a day.
#
# The job of the nodes is called `halfmoon`. If one Prometheus watches several clusters, give their targets a
# label `cluster`.
groups:
  - name: halfmoon
    rules:
      - alert: HalfmoonNodeDown
        expr: up{job="halfmoon"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The node at {{ $labels.instance }} does not answer.
          help: docs/operating/alerts.md#halfmoonnodedown

      - alert: HalfmoonNodeNotReady
        expr: halfmoon_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node at {{ $labels.instance }} runs, but does not serve.
          help: docs/operating/alerts.md#halfmoonnodenotready

      - alert: HalfmoonNoSequencer
        expr: |
          count by (cluster) (up{job="halfmoon"})
            unless on (cluster) count by (cluster) (halfmoon_sequencer_epoch > 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No sequencer is active, so calls wait.
          help: docs/operating/alerts.md#halfmoonnosequencer

      - alert: HalfmoonQuorumLost
        expr: avg by (cluster, instance) (halfmoon_sequencer_member_connected) <= 0.5
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Too few storage nodes are connected, so calls wait.
          help: docs/operating/alerts.md#halfmoonquorumlost

      # If one more member were gone, only half of the members or fewer would be connected.
      - alert: HalfmoonQuorumAtRisk
        expr: |
          (
            sum by (cluster, instance) (halfmoon_sequencer_member_connected) - 1
              <= count by (cluster, instance) (halfmoon_sequencer_member_connected) / 2
          )
          and on (cluster, instance) halfmoon_sequencer_member_connected == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: If one more storage node fails, the cluster stops.
          help: docs/operating/alerts.md#halfmoonquorumatrisk

      # The node lacks what others had on their disks a minute ago.
      - alert: HalfmoonStorageBehind
        expr: |
          (
            halfmoon_sequencer_member_durable_seq
              < on (job, instance) group_left halfmoon_sequencer_committed offset 1m
          )
          and halfmoon_sequencer_member_connected == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Storage node {{ $labels.node }} is more than a minute behind the others.
          help: docs/operating/alerts.md#halfmoonstoragebehind

      # The lag begins at 0 again with each fold, also while the node falls further behind.
      - alert: HalfmoonStateStoreBehind
        expr: max_over_time(halfmoon_storage_state_lag_seconds[5m]) >= 60
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The state store of the node at {{ $labels.instance }} does not keep up with its writes.
          help: docs/operating/alerts.md#halfmoonstatestorebehind

      # The condition on segments leaves out spares, which have no log and nothing to copy.
      - alert: HalfmoonCopyStalled
        expr: |
          halfmoon_storage_state_whole == 0
            and halfmoon_storage_log_segments > 0
            and increase(halfmoon_storage_copied_bytes_total[10m]) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The new storage node at {{ $labels.instance }} does not get the state that it has to copy.
          help: docs/operating/alerts.md#halfmooncopystalled

      - alert: HalfmoonDiskFillsUp
        expr: |
          halfmoon_disk_free_bytes / halfmoon_disk_size_bytes < 0.15
            or (
              halfmoon_disk_free_bytes / halfmoon_disk_size_bytes < 0.4
                and predict_linear(halfmoon_disk_free_bytes[6h], 24 * 3600) < 0
            )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The disk of the node at {{ $labels.instance }} is nearly full, or will be within a day.
          help: docs/operating/alerts.md#halfmoondiskfillsup

      - alert: HalfmoonDiskFillsUp
        expr: halfmoon_disk_free_bytes / halfmoon_disk_size_bytes < 0.05
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of the node at {{ $labels.instance }} is almost full.
          help: docs/operating/alerts.md#halfmoondiskfillsup

      - alert: HalfmoonLogFillsUp
        expr: max by (cluster) (halfmoon_log_places / halfmoon_log_places_max) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The log's lookup tables are {{ $value | humanizePercentage }} full.
          help: docs/operating/alerts.md#halfmoonlogfillsup

      # New calls are refused once the log's tables in memory (`log_table_mib`) are seven eighths full.
      - alert: HalfmoonLogFillsUp
        expr: max by (cluster) (halfmoon_log_places / halfmoon_log_places_max) > 0.8
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The log's lookup tables are {{ $value | humanizePercentage }} full, and new calls will soon be refused.
          help: docs/operating/alerts.md#halfmoonlogfillsup

      - alert: HalfmoonLogHeld
        expr: max by (cluster) (halfmoon_safe_point_age_seconds) > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A call has kept the log from being trimmed for {{ $value | humanizeDuration }}.
          help: docs/operating/alerts.md#halfmoonlogheld

      # Each takeover begins an epoch. Only the active sequencer reports it, and the others report 0.
      - alert: HalfmoonManyTakeovers
        expr: |
          max_over_time((max by (cluster) (halfmoon_sequencer_epoch > 0))[1h:])
            - min_over_time((max by (cluster) (halfmoon_sequencer_epoch > 0))[1h:]) > 5
        labels: { severity: warning }
        annotations:
          summary: Sequencers have taken over {{ $value }} times in the last hour.
          help: docs/operating/alerts.md#halfmoonmanytakeovers

      - alert: HalfmoonMetadataStoreAway
        # Only sequencers ask the metadata store every second. Other nodes may not have asked it for a long
        # time.
        expr: halfmoon_metadata_answers == 0 and on (job, instance) halfmoon_sequencer_epoch
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The metadata store (etcd) does not answer the sequencer at {{ $labels.instance }}.
          help: docs/operating/alerts.md#halfmoonmetadatastoreaway

      - alert: HalfmoonMetadataProblem
        expr: max by (cluster) (halfmoon_sequencer_metadata_problems) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The metadata store (etcd) has lost the cluster, takes no writes, or knows of an old disk.
          help: docs/operating/alerts.md#halfmoonmetadataproblem

      - alert: HalfmoonClockOff
        expr: max by (cluster, node_role, node) (abs(halfmoon_sequencer_clock_offset_seconds)) > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.node_role }} {{ $labels.node }} differs from the cluster's time.
          help: docs/operating/alerts.md#halfmoonclockoff

      - alert: HalfmoonCallsRefused
        expr: sum by (cluster, instance) (rate(halfmoon_requests_refused_total[5m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The engine at {{ $labels.instance }} is overloaded, and refuses calls.
          help: docs/operating/alerts.md#halfmooncallsrefused

      - alert: HalfmoonKeysDeadlocked
        expr: max by (cluster) (halfmoon_keys_deadlocked) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Keys of queues wait for each other.
          help: docs/operating/alerts.md#halfmoonkeysdeadlocked

      - alert: HalfmoonCallsWait
        expr: min_over_time(halfmoon_queue_waiting[10m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Calls on the engine at {{ $labels.instance }} have to wait for a worker all the time.
          help: docs/operating/alerts.md#halfmooncallswait

      - alert: HalfmoonCallsParked
        expr: |
          halfmoon_parked > 0
            or (max by (cluster) (halfmoon_suspended_parked) > 0 unless on (cluster) halfmoon_parked > 0)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} calls have failed again and again, and are parked.'
          help: docs/operating/alerts.md#halfmooncallsparked

      - alert: HalfmoonWakesLate
        expr: max by (cluster) (halfmoon_wake_backlog_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Suspended calls are woken {{ $value | humanizeDuration }} late.
          help: docs/operating/alerts.md#halfmoonwakeslate

      - alert: HalfmoonExportsLate
        expr: max by (cluster) (halfmoon_export_age_seconds) > 300
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: An external table has waited {{ $value | humanizeDuration }} for a complete export.
          help: docs/operating/alerts.md#halfmoonexportslate

      - alert: HalfmoonScheduleBlocked
        expr: max by (cluster) (halfmoon_schedules_blocked) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} schedules are blocked, or behind.'
          help: docs/operating/alerts.md#halfmoonscheduleblocked

      - alert: HalfmoonCallsFail
        expr: |
          sum by (cluster, function) (rate(halfmoon_function_errors_total[10m]))
            / sum by (cluster, function) (rate(halfmoon_function_calls_total[10m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls of {{ $labels.function }} fail, or are given up.'
          help: docs/operating/alerts.md#halfmooncallsfail

      - alert: HalfmoonAttemptsFail
        # Calls that are tried again have no end yet, so the alert above does not count them.
        expr: |
          sum by (cluster, function) (rate(halfmoon_function_failed_attempts_total[5m])) > 0
            unless sum by (cluster, function) (rate(halfmoon_function_calls_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Attempts of {{ $labels.function }} keep failing, and none of its calls ends.
          help: docs/operating/alerts.md#halfmoonattemptsfail

      - alert: HalfmoonCallsNotTakenOver
        expr: halfmoon_roots_taken_over_unfinished > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} calls that an engine has left behind do not end.'
          help: docs/operating/alerts.md#halfmooncallsnottakenover

      - alert: HalfmoonWorkersDie
        expr: |
          sum by (cluster, instance) (
            increase(halfmoon_workers_died_total[10m]) + increase(halfmoon_workers_killed_total[10m])
          ) > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Functions on the engine at {{ $labels.instance }} crash, hang or take too much memory.
          help: docs/operating/alerts.md#halfmoonworkersdie

      - alert: HalfmoonCertificateExpires
        expr: halfmoon_certificate_end_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate of the node at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          help: docs/operating/alerts.md#halfmooncertificateexpires

      - alert: HalfmoonCertificateExpires
        expr: halfmoon_certificate_end_timestamp_seconds - time() < 2 * 86400
        labels: { severity: critical }
        annotations:
          summary: The certificate of the node at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          help: docs/operating/alerts.md#halfmooncertificateexpires

      - alert: HalfmoonSecretsUnreadable
        expr: halfmoon_secrets_unreadable > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The engine at {{ $labels.instance }} cannot read {{ $value }} secrets.
          help: docs/operating/alerts.md#halfmoonsecretsunreadable

      - alert: HalfmoonForwarderUnreachable
        expr: halfmoon_forwarder_unreachable == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The engine at {{ $labels.instance }} cannot reach its forwarder.
          help: docs/operating/alerts.md#halfmoonforwarderunreachable

      - alert: HalfmoonBackupOld
        # The metric is 0 in a cluster that has never had a backup.
        expr: time() - max by (cluster) (halfmoon_backup_timestamp_seconds != 0) > 2 * 86400
        labels: { severity: warning }
        annotations:
          summary: The newest backup is {{ $value | humanizeDuration }} old.
          help: docs/operating/alerts.md#halfmoonbackupold
