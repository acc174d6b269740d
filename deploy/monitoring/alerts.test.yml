# Tests of the alerts. Run them with `promtool test rules alerts.test.yml`.
#
# Each test but the first has a time at which alerts fire. Most tests also have an earlier time, before the
# fault, at which none does.
rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: nothing fires while all is well
    interval: 15s
    input_series:
      - { series: 'up{job="halfmoon",instance="s1"}', values: '1x1000' }
      - { series: 'halfmoon_ready{job="halfmoon",instance="s1"}', values: '1x1000' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x100 0x900' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q2"}', values: '0x100 4x900' }
      - { series: 'halfmoon_sequencer_committed{job="halfmoon",instance="q2"}', values: '0+10x1000' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q2",node="1"}', values: '1x1000' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q2",node="2"}', values: '1x1000' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q2",node="3"}', values: '1x1000' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q2",node="1"}', values: '0+10x1000' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q2",node="2"}', values: '0+10x1000' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q2",node="3"}', values: '-20+10x1000' }
      - { series: 'halfmoon_metadata_answers{job="halfmoon",instance="q2"}', values: '1x1000' }
      # This storage node has not asked the metadata store again since an outage.
      - { series: 'halfmoon_metadata_answers{job="halfmoon",instance="s1"}', values: '0x1000' }
      - { series: 'halfmoon_storage_state_whole{job="halfmoon",instance="s1"}', values: '1x1000' }
      - { series: 'halfmoon_storage_log_segments{job="halfmoon",instance="s1"}', values: '3x1000' }
      - { series: 'halfmoon_storage_copied_bytes_total{job="halfmoon",instance="s1"}', values: '0x1000' }
      - { series: 'halfmoon_storage_state_lag_seconds{job="halfmoon",instance="s1"}', values: '0+15x6 0x993' }
      # This storage node is a spare.
      - { series: 'halfmoon_storage_state_whole{job="halfmoon",instance="s4"}', values: '0x1000' }
      - { series: 'halfmoon_storage_log_segments{job="halfmoon",instance="s4"}', values: '0x1000' }
      - { series: 'halfmoon_storage_copied_bytes_total{job="halfmoon",instance="s4"}', values: '0x1000' }
      - { series: 'halfmoon_disk_free_bytes{job="halfmoon",instance="s1"}', values: '500x1000' }
      - { series: 'halfmoon_disk_size_bytes{job="halfmoon",instance="s1"}', values: '1000x1000' }
      - { series: 'halfmoon_log_places{job="halfmoon",instance="e1"}', values: '400x1000' }
      - { series: 'halfmoon_log_places_max{job="halfmoon",instance="e1"}', values: '1000x1000' }
      - { series: 'halfmoon_safe_point_age_seconds{job="halfmoon",instance="e1"}', values: '70x1000' }
      - { series: 'halfmoon_requests_refused_total{job="halfmoon",instance="e1"}', values: '7x1000' }
      - { series: 'halfmoon_queue_waiting{job="halfmoon",instance="e1"}', values: '0 5 0 5 0x996' }
      - { series: 'halfmoon_keys_deadlocked{job="halfmoon",instance="e1"}', values: '0x1000' }
      - { series: 'halfmoon_parked{job="halfmoon",instance="e1"}', values: '0x1000' }
      - { series: 'halfmoon_suspended_parked{job="halfmoon",instance="e1"}', values: '0x1000' }
      - { series: 'halfmoon_wake_backlog_seconds{job="halfmoon",instance="e1"}', values: '0 90 0 2x997' }
      - { series: 'halfmoon_schedules_blocked{job="halfmoon",instance="e1"}', values: '0 1 1 0x997' }
      - { series: 'halfmoon_function_errors_total{job="halfmoon",instance="e1",function="f"}', values: '0+1x1000' }
      - { series: 'halfmoon_function_calls_total{job="halfmoon",instance="e1",function="f"}', values: '0+100x1000' }
      - { series: 'halfmoon_function_failed_attempts_total{job="halfmoon",instance="e1",function="f"}', values: '0+20x1000' }
      - { series: 'halfmoon_roots_taken_over_unfinished{job="halfmoon",instance="e1"}', values: '0x1000' }
      - { series: 'halfmoon_workers_died_total{job="halfmoon",instance="e1"}', values: '1x1000' }
      - { series: 'halfmoon_workers_killed_total{job="halfmoon",instance="e1"}', values: '0x1000' }
      - { series: 'halfmoon_certificate_end_timestamp_seconds{job="halfmoon",instance="e1"}', values: '5000000x1000' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4h }

  - name: a node does not answer
    interval: 15s
    input_series:
      - { series: 'up{job="halfmoon",instance="s1"}', values: '1x20 0x100' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x400' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m30s }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 6m30s
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonNodeDown",alertstate="firing",severity="warning",instance="s1",job="halfmoon"}', value: 1 }

  - name: a node runs and does not serve
    interval: 15s
    input_series:
      - { series: 'halfmoon_ready{job="halfmoon",instance="s1"}', values: '0x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonNodeNotReady",alertstate="firing",severity="warning",instance="s1",job="halfmoon"}', value: 1 }

  - name: no sequencer is active
    interval: 15s
    input_series:
      - { series: 'up{job="halfmoon",instance="q1"}', values: '1x100' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x20 0x80' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m15s }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonNoSequencer",alertstate="firing",severity="critical"}', value: 1 }

  - name: of two clusters only one has a sequencer
    interval: 15s
    input_series:
      - { series: 'up{job="halfmoon",instance="q1",cluster="a"}', values: '1x100' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1",cluster="a"}', values: '3x100' }
      - { series: 'up{job="halfmoon",instance="q2",cluster="b"}', values: '1x100' }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonNoSequencer",alertstate="firing",severity="critical",cluster="b"}', value: 1 }

  - name: one of three storage nodes is gone, then a second
    interval: 15s
    input_series:
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="1"}', values: '1x200' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="2"}', values: '1x40 0x160' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="3"}', values: '1x20 0x180' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 9m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonQuorumAtRisk",alertstate="firing",severity="critical",instance="q1"}', value: 1 }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonQuorumAtRisk",alertstate="firing",severity="critical",instance="q1"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonQuorumLost",alertstate="firing",severity="critical",instance="q1"}', value: 1 }

  - name: one of five storage nodes is gone, then a second
    interval: 15s
    input_series:
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="1"}', values: '1x200' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="2"}', values: '1x200' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="3"}', values: '1x200' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="4"}', values: '1x40 0x160' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="5"}', values: '0x200' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 14m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonQuorumAtRisk",alertstate="firing",severity="critical",instance="q1"}', value: 1 }

  - name: a storage node is connected and falls behind
    interval: 15s
    input_series:
      - { series: 'halfmoon_sequencer_committed{job="halfmoon",instance="q1"}', values: '0+10x100' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="1"}', values: '1x100' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="2"}', values: '1x100' }
      - { series: 'halfmoon_sequencer_member_connected{job="halfmoon",instance="q1",node="3"}', values: '1x100' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q1",node="1"}', values: '0+10x100' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q1",node="2"}', values: '0+10x100' }
      - { series: 'halfmoon_sequencer_member_durable_seq{job="halfmoon",instance="q1",node="3"}', values: '0+1x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonStorageBehind",alertstate="firing",severity="warning",instance="q1",job="halfmoon",node="3"}', value: 1 }

  - name: each fold takes longer than the one before
    interval: 15s
    input_series:
      - { series: 'halfmoon_storage_state_lag_seconds{job="halfmoon",instance="s1"}', values: '0x20 0+15x8 0+15x16 0+15x32 0+15x64' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 20m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonStateStoreBehind",alertstate="firing",severity="warning",instance="s1",job="halfmoon"}', value: 1 }

  - name: a new member gets nothing
    interval: 15s
    input_series:
      - { series: 'halfmoon_storage_state_whole{job="halfmoon",instance="s4"}', values: '0x200' }
      - { series: 'halfmoon_storage_log_segments{job="halfmoon",instance="s4"}', values: '3x200' }
      - { series: 'halfmoon_storage_copied_bytes_total{job="halfmoon",instance="s4"}', values: '0+9x40 360x160' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 15m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 35m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCopyStalled",alertstate="firing",severity="warning",instance="s4",job="halfmoon"}', value: 1 }

  - name: a disk fills up
    interval: 15s
    input_series:
      - { series: 'halfmoon_disk_free_bytes{job="halfmoon",instance="s1"}', values: '1000-10x98 20x400' }
      - { series: 'halfmoon_disk_size_bytes{job="halfmoon",instance="s1"}', values: '1000x498' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 1h
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonDiskFillsUp",alertstate="firing",severity="warning",instance="s1",job="halfmoon"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonDiskFillsUp",alertstate="firing",severity="critical",instance="s1",job="halfmoon"}', value: 1 }

  - name: a disk has room, and will be full within a day
    interval: 1m
    input_series:
      - { series: 'halfmoon_disk_free_bytes{job="halfmoon",instance="s1"}', values: '390-0.5x800' }
      - { series: 'halfmoon_disk_size_bytes{job="halfmoon",instance="s1"}', values: '1000x800' }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 3h
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonDiskFillsUp",alertstate="firing",severity="warning",instance="s1",job="halfmoon"}', value: 1 }

  - name: the log's lookup tables fill up
    interval: 15s
    input_series:
      - { series: 'halfmoon_log_places{job="halfmoon",instance="e1"}', values: '0+10x85 850x100' }
      - { series: 'halfmoon_log_places_max{job="halfmoon",instance="e1"}', values: '1000x185' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 12m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 19m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonLogFillsUp",alertstate="firing",severity="warning"}', value: 1 }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 25m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonLogFillsUp",alertstate="firing",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonLogFillsUp",alertstate="firing",severity="critical"}', value: 1 }

  - name: a call holds the log
    interval: 15s
    input_series:
      - { series: 'halfmoon_safe_point_age_seconds{job="halfmoon",instance="e1"}', values: '0+15x100' }
      - { series: 'halfmoon_safe_point_age_seconds{job="halfmoon",instance="e2"}', values: '0+15x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 14m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 16m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonLogHeld",alertstate="firing",severity="warning"}', value: 1 }

  - name: sequencers take over again and again
    interval: 15s
    input_series:
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '7x100 0 9 0 11 0 13 0x400' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q2"}', values: '0x100 8 0 10 0 12 0 14x400' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 25m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonManyTakeovers",alertstate="firing",severity="warning"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1h40m }

  - name: etcd is away
    interval: 15s
    input_series:
      - { series: 'halfmoon_metadata_answers{job="halfmoon",instance="q1"}', values: '1x20 0x100' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x400' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m45s }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonMetadataStoreAway",alertstate="firing",severity="critical",instance="q1",job="halfmoon"}', value: 1 }

  - name: etcd answers, and has a problem
    interval: 15s
    input_series:
      - { series: 'halfmoon_sequencer_metadata_problems{job="halfmoon",instance="q1"}', values: '0x20 1x100' }
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x400' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m45s }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonMetadataProblem",alertstate="firing",severity="critical"}', value: 1 }

  - name: one clock is behind, and another one is only a little ahead
    interval: 15s
    input_series:
      - series: 'halfmoon_sequencer_clock_offset_seconds{job="halfmoon",instance="q1",node_role="storage",node="2"}'
        values: '0x20 -3x100'
      - series: 'halfmoon_sequencer_clock_offset_seconds{job="halfmoon",instance="q1",node_role="engine",node="21"}'
        values: '0.2x120'
      - { series: 'halfmoon_sequencer_epoch{job="halfmoon",instance="q1"}', values: '3x400' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m45s }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertname="HalfmoonClockOff",alertstate="firing",severity="warning",node_role="storage",node="2"}'
            value: 1

  - name: calls are refused, wait and are parked
    interval: 15s
    input_series:
      - { series: 'halfmoon_requests_refused_total{job="halfmoon",instance="e1"}', values: '0+1x200' }
      - { series: 'halfmoon_queue_waiting{job="halfmoon",instance="e1"}', values: '5x200' }
      - { series: 'halfmoon_keys_deadlocked{job="halfmoon",instance="e1"}', values: '2x200' }
      - { series: 'halfmoon_parked{job="halfmoon",instance="e1"}', values: '0x80 2x120' }
      - { series: 'halfmoon_suspended_parked{job="halfmoon",instance="e1"}', values: '0x80 2x120' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCallsRefused",alertstate="firing",severity="critical",instance="e1"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonKeysDeadlocked",alertstate="firing",severity="critical"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonCallsWait",alertstate="firing",severity="warning",instance="e1",job="halfmoon"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonCallsParked",alertstate="firing",severity="warning",instance="e1",job="halfmoon"}', value: 1 }

  - name: wakes are late, and an engine that has gone has parked a call
    interval: 15s
    input_series:
      - { series: 'halfmoon_wake_backlog_seconds{job="halfmoon",instance="e1"}', values: '0+15x200' }
      - { series: 'halfmoon_parked{job="halfmoon",instance="e1"}', values: '0x200' }
      - { series: 'halfmoon_suspended_parked{job="halfmoon",instance="e1"}', values: '0x80 1x120' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonWakesLate",alertstate="firing",severity="warning"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonCallsParked",alertstate="firing",severity="warning"}', value: 1 }

  - name: exports do not keep up
    interval: 15s
    input_series:
      - { series: 'halfmoon_export_age_seconds{job="halfmoon",instance="e1"}', values: '0+15x200' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonExportsLate",alertstate="firing",severity="warning"}', value: 1 }

  - name: a schedule is blocked
    interval: 15s
    input_series:
      - { series: 'halfmoon_schedules_blocked{job="halfmoon",instance="e1"}', values: '0x20 1x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 11m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonScheduleBlocked",alertstate="firing",severity="warning"}', value: 1 }

  - name: calls fail, and functions crash
    interval: 15s
    input_series:
      # A busy function does not hide one whose calls all fail.
      - { series: 'halfmoon_function_errors_total{job="halfmoon",instance="e1",function="busy"}', values: '0x200' }
      - { series: 'halfmoon_function_calls_total{job="halfmoon",instance="e1",function="busy"}', values: '0+1000x200' }
      - { series: 'halfmoon_function_errors_total{job="halfmoon",instance="e1",function="crash"}', values: '0+2x200' }
      - { series: 'halfmoon_function_calls_total{job="halfmoon",instance="e1",function="crash"}', values: '0+2x200' }
      - { series: 'halfmoon_function_failed_attempts_total{job="halfmoon",instance="e1",function="crash"}', values: '0+20x200' }
      - { series: 'halfmoon_function_calls_total{job="halfmoon",instance="e1",function="renew"}', values: '5x200' }
      - { series: 'halfmoon_function_failed_attempts_total{job="halfmoon",instance="e1",function="renew"}', values: '0+1x200' }
      - { series: 'halfmoon_workers_died_total{job="halfmoon",instance="e1"}', values: '0+1x200' }
      - { series: 'halfmoon_workers_killed_total{job="halfmoon",instance="e1"}', values: '0x200' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCallsFail",alertstate="firing",severity="warning",function="crash"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonAttemptsFail",alertstate="firing",severity="warning",function="renew"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonWorkersDie",alertstate="firing",severity="warning",instance="e1"}', value: 1 }

  - name: the calls of a lost engine do not end
    interval: 15s
    input_series:
      - { series: 'halfmoon_roots_taken_over_unfinished{job="halfmoon",instance="e1"}', values: '3x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 11m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCallsNotTakenOver",alertstate="firing",severity="warning",instance="e1",job="halfmoon"}', value: 1 }

  - name: certificates expire in two weeks, and in two days
    interval: 15s
    input_series:
      - { series: 'halfmoon_certificate_end_timestamp_seconds{job="halfmoon",instance="e1"}', values: '1210000x100' }
      - { series: 'halfmoon_certificate_end_timestamp_seconds{job="halfmoon",instance="e2"}', values: '173200x100' }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 1m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCertificateExpires",alertstate="firing",severity="warning",instance="e2",job="halfmoon"}', value: 1 }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonCertificateExpires",alertstate="firing",severity="warning",instance="e1",job="halfmoon"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonCertificateExpires",alertstate="firing",severity="warning",instance="e2",job="halfmoon"}', value: 1 }
          - { labels: 'ALERTS{alertname="HalfmoonCertificateExpires",alertstate="firing",severity="critical",instance="e2",job="halfmoon"}', value: 1 }

  - name: the newest backup becomes two days old, and another cluster has never had one
    interval: 15s
    input_series:
      # The clock of a test begins at 0.
      - { series: 'halfmoon_backup_timestamp_seconds{job="halfmoon",cluster="a",instance="q1"}', values: '-172500x100' }
      - { series: 'halfmoon_backup_timestamp_seconds{job="halfmoon",cluster="b",instance="q2"}', values: '0x100' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="HalfmoonBackupOld",alertstate="firing",severity="warning",cluster="a"}', value: 1 }

  - name: an engine lacks the key of secrets, and does not reach its forwarder
    interval: 1m
    input_series:
      - { series: 'halfmoon_secrets_unreadable{job="halfmoon",instance="e1"}', values: '2 0 2x30' }
      - { series: 'halfmoon_forwarder_unreachable{job="halfmoon",instance="e1"}', values: '1 0 1x30' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="HalfmoonSecretsUnreadable"}', value: 1 }
          - { labels: '{alertname="HalfmoonForwarderUnreachable"}', value: 1 }
