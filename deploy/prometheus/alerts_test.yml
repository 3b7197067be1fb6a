# promtool test rules deploy/prometheus/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a quiet outbox raises nothing
    interval: 15s
    input_series:
      - { series: 'outbox_events_pending{job="relay",instance="a",route="*"}', values: '900x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="relay",instance="a",route="*"}', values: '1x80' }
      - { series: 'outbox_dead_letters{job="relay",instance="a",route="*"}', values: '0x80' }
      - { series: 'outbox_blocked_aggregates{job="relay",instance="a",route="*"}', values: '0x80' }
      - { series: 'outbox_breaker_state{job="relay",instance="a",route="orders"}', values: '0x80' }
      - { series: 'outbox_paused_topics{job="relay",instance="a",route="orders"}', values: '0x80' }
      - { series: 'outbox_late_events_total{job="relay",instance="a",route="orders",found_by="full_sweep"}', values: '0x80' }
      - { series: 'outbox_late_events_total{job="relay",instance="a",route="orders",found_by="look_back"}', values: '0+7x80' }
      - { series: 'outbox_listener_up{job="relay",instance="a",route="*"}', values: '1x80' }
      - { series: 'outbox_unrouted_oldest_age_seconds{job="relay",instance="a",route="*"}', values: '0x80' }
      - { series: 'outbox_oldest_writer_age_seconds{job="relay",instance="a",route="*"}', values: '2x80' }
      # Two relays share the route.
      - { series: 'outbox_buckets_owned{job="relay",instance="a",route="orders"}', values: '32x80' }
      - { series: 'outbox_buckets_owned{job="relay",instance="b",route="orders"}', values: '32x80' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="2.5"}', values: '0+10x80' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="5"}', values: '0+10x80' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="+Inf"}', values: '0+10x80' }
    alert_rule_test:
      - { eval_time: 20m, alertname: OutboxPendingHigh }
      - { eval_time: 20m, alertname: OutboxPendingGrowing }
      - { eval_time: 20m, alertname: OutboxOldestPendingOld }
      - { eval_time: 20m, alertname: OutboxDeadLetters }
      - { eval_time: 20m, alertname: OutboxBatchSlow }
      - { eval_time: 20m, alertname: OutboxBreakerOpen }
      - { eval_time: 20m, alertname: OutboxTopicsPaused }
      - { eval_time: 20m, alertname: OutboxBlocked }
      - { eval_time: 20m, alertname: OutboxLookBackMissed }
      - { eval_time: 20m, alertname: OutboxUnrouted }
      - { eval_time: 20m, alertname: OutboxListenerDown }
      - { eval_time: 20m, alertname: OutboxNoOwner }
      - { eval_time: 20m, alertname: OutboxOldWriter }
      - { eval_time: 20m, alertname: OutboxGaugesMissing }

  - name: a backlog that stays, seen by two relays
    interval: 15s
    input_series:
      - { series: 'outbox_events_pending{job="relay",instance="a",route="*"}', values: '1001x80' }
      - { series: 'outbox_events_pending{job="relay",instance="b",route="*"}', values: '1001x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="relay",instance="a",route="*"}', values: '0+15x80' }
    alert_rule_test:
      - { eval_time: 1m, alertname: OutboxPendingHigh }
      - eval_time: 3m
        alertname: OutboxPendingHigh
        exp_alerts:
          - exp_labels: { job: relay, severity: warning }
            exp_annotations:
              runbook: docs/operations/runbook.md#an-event-is-stuck
              summary: 1001 events are pending
              description: The backlog has exceeded 1,000 events for two minutes. Check `outbox-relay status` and broker throughput.
      - { eval_time: 20m, alertname: OutboxPendingGrowing }
      - { eval_time: 2m, alertname: OutboxOldestPendingOld }
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxOldestPendingOld",alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: the events behind a blocked event raise no alert for the backlog, except in another part
    interval: 15s
    input_series:
      - { series: 'outbox_events_pending{job="relay",instance="a",outbox="consumer_billing",route="*"}', values: '2000+100x120' }
      - { series: 'outbox_oldest_pending_age_seconds{job="relay",instance="a",outbox="consumer_billing",route="*"}', values: '0+15x120' }
      - { series: 'outbox_blocked_aggregates{job="relay",instance="a",outbox="consumer_billing",route="*"}', values: '1x120' }
      - { series: 'outbox_problems{job="relay",instance="a",outbox="consumer_billing",route="*",code="blocked"}', values: '1x120' }
      - { series: 'outbox_events_pending{job="relay",instance="a",outbox="consumer_mail",route="*"}', values: '2000x120' }
    promql_expr_test:
      - expr: count by (alertname, outbox) (count_over_time(ALERTS{alertstate="firing"}[25m]))
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="OutboxBlocked",outbox="consumer_billing"}', value: 1 }
          - { labels: '{alertname="OutboxPendingHigh",outbox="consumer_mail"}', value: 1 }

  - name: everything that should wake somebody
    interval: 15s
    input_series:
      - { series: 'outbox_events_pending{job="relay",instance="a",route="*"}', values: '2000+100x120' }
      - { series: 'outbox_dead_letters{job="relay",instance="a",route="*"}', values: '0x4 1x120' }
      - { series: 'outbox_blocked_aggregates{job="relay",instance="a",route="*"}', values: '0x4 2x120' }
      - { series: 'outbox_problems{job="relay",instance="a",route="*",code="lagging"}', values: '1x120' }
      # It goes on probing: half-open now and then.
      - { series: 'outbox_breaker_state{job="relay",instance="a",route="orders"}', values: '2 1 2 2 1 2 2 1 2x120' }
      - { series: 'outbox_paused_topics{job="relay",instance="a",route="orders"}', values: '3x120' }
      - { series: 'outbox_late_events_total{job="relay",instance="a",route="orders",found_by="full_sweep"}', values: '0x4 1x120' }
      - { series: 'outbox_listener_up{job="relay",instance="a",route="*"}', values: '0x120' }
      - { series: 'outbox_unrouted_oldest_age_seconds{job="relay",instance="a",route="*"}', values: '0+15x120' }
      - { series: 'outbox_oldest_writer_age_seconds{job="relay",instance="a",route="*"}', values: '0+15x120' }
      - { series: 'outbox_buckets_owned{job="relay",instance="a",route="orders"}', values: '32x120' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="2.5"}', values: '0+5x120' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="5"}', values: '0+9x120' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="10"}', values: '0+10x120' }
      - { series: 'outbox_batch_duration_seconds_bucket{job="relay",instance="a",route="orders",le="+Inf"}', values: '0+10x120' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="OutboxPendingHigh"}', value: 1 }
          - { labels: '{alertname="OutboxPendingGrowing"}', value: 1 }
          - { labels: '{alertname="OutboxDeadLetters"}', value: 1 }
          - { labels: '{alertname="OutboxBatchSlow"}', value: 1 }
          - { labels: '{alertname="OutboxBreakerOpen"}', value: 1 }
          - { labels: '{alertname="OutboxTopicsPaused"}', value: 1 }
          - { labels: '{alertname="OutboxLookBackMissed"}', value: 1 }
          - { labels: '{alertname="OutboxUnrouted"}', value: 1 }
          - { labels: '{alertname="OutboxListenerDown"}', value: 1 }
          - { labels: '{alertname="OutboxNoOwner"}', value: 1 }
          - { labels: '{alertname="OutboxOldWriter"}', value: 1 }

  - name: relays that can't ask the database
    interval: 15s
    input_series:
      - { series: 'outbox_buckets_owned{job="relay",instance="a",route="orders"}', values: '64x80' }
      - { series: 'outbox_events_pending{job="relay",instance="a",route="*"}', values: '3 3 _x80' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="OutboxGaugesMissing"}', value: 1 }]

  - name: each capture problem raises only its own alert
    interval: 15s
    input_series:
      - { series: 'outbox_capture_halted{job="healthy",instance="a",route="*"}', values: '0x80' }
      - { series: 'outbox_wal_slot_active{job="healthy",instance="a",route="*"}', values: '1x80' }
      - { series: 'outbox_wal_retained_bytes{job="healthy",instance="a",route="*"}', values: '100000000x80' }
      - { series: 'outbox_wal_safe_bytes{job="healthy",instance="a",route="*"}', values: '900000000x80' }
      - { series: 'outbox_capture_lag_bytes{job="healthy",instance="a",route="*"}', values: '0+9x19 0+9x19 0+9x19 0+9x20' }
      - { series: 'outbox_capture_lag_bytes{job="stalled",instance="a",route="*"}', values: '0+9x80' }
      - { series: 'outbox_wal_slot_active{job="stalled",instance="a",route="*"}', values: '1x80' }
      - { series: 'outbox_capture_lag_bytes{job="stopped",instance="a",route="*"}', values: '0+9x80' }
      - { series: 'outbox_capture_halted{job="halted",instance="a",route="*"}', values: '1x80' }
      - { series: 'outbox_wal_slot_active{job="stopped",instance="a",route="*"}', values: '0x80' }
      - { series: 'outbox_wal_retained_bytes{job="limited",instance="a",route="*"}', values: '800000000x80' }
      - { series: 'outbox_wal_safe_bytes{job="limited",instance="a",route="*"}', values: '200000000x80' }
      - { series: 'outbox_wal_retained_bytes{job="unlimited",instance="a",route="*"}', values: '6000000000x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxCaptureHalted",job="halted"}', value: 1 }
          - { labels: '{alertname="OutboxCaptureLagging",job="stalled"}', value: 1 }
          - { labels: '{alertname="OutboxCaptureStopped",job="stopped"}', value: 1 }
          - { labels: '{alertname="OutboxSlotAtRisk",job="limited"}', value: 1 }
          - { labels: '{alertname="OutboxWalRetained",job="unlimited"}', value: 1 }

  - name: many outboxes alert on lasting failures only
    interval: 15s
    input_series:
      - { series: 'outbox_named_failing{job="healthy",instance="a",route="*",outbox="new"}', values: '_x38 1x4' }
      - { series: 'outbox_named_failing{job="tenant",instance="a",route="*",outbox="acme"}', values: '1x80' }
      - { series: 'outbox_named_failing{job="tenant",instance="b",route="*",outbox="acme"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="OutboxFailing",job="tenant"}', value: 1 }

  - name: a publication of history partitions alerts once per deployment
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="healthy",instance="a",route="*",code="replication_at_risk",severity="warning"}', values: '0x80' }
      - { series: 'outbox_problems{job="published",instance="a",route="*",code="replication_at_risk",severity="warning"}', values: '1x80' }
      - { series: 'outbox_problems{job="published",instance="b",route="*",code="replication_at_risk",severity="warning"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="OutboxReplicationAtRisk",job="published"}', value: 1 }

  - name: an unsafe database alerts once for all its outboxes, and so does a removed outbox
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="citus",instance="a",route="*",code="unsafe_database",severity="error"}', values: '1x36 stale _x2 1x40' }
      - { series: 'outbox_problems{job="citus",instance="a",outbox="billing",route="*",code="unsafe_database",severity="error"}', values: '1x36 stale _x2 1x40' }
      - { series: 'outbox_problems{job="fixed",instance="a",route="*",code="unsafe_database",severity="error"}', values: '1x20 0x60' }
      - { series: 'outbox_problems{job="removed",instance="a",route="*",code="outbox_stranded",severity="warning"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m30s
        exp_samples:
          - { labels: '{alertname="OutboxUnsafeDatabase",job="citus"}', value: 1 }
          - { labels: '{alertname="OutboxQueueStranded",job="removed"}', value: 1 }

  - name: a consumer that cannot receive alerts once, and one that restarts does not
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="restarted",instance="a",route="*",code="intake_failing",severity="error"}', values: '0x36 1x2 0x40' }
      - { series: 'outbox_problems{job="refused",instance="a",route="*",code="intake_failing",severity="error"}', values: '1x80' }
      - { series: 'outbox_problems{job="refused",instance="b",route="*",code="intake_failing",severity="error"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m45s
        exp_samples:
          - { labels: '{alertname="OutboxNotReceiving",job="refused"}', value: 1 }

  - name: a consumer that cannot decode its messages alerts
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="unmapped",instance="a",route="*",code="messages_undecodable",severity="error"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="OutboxUndecodable",job="unmapped"}', value: 1 }

  - name: a gap pages once for all replicas and through a restart, and untracked positions warn
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="gap",instance="a",route="*",code="messages_lost",severity="error"}', values: '1x70 stale _x8 1x20' }
      - { series: 'outbox_problems{job="gap",instance="b",route="*",code="messages_lost",severity="error"}', values: '1x70 stale _x8 1x20' }
      - { series: 'outbox_problems{job="acknowledged",instance="a",route="*",code="messages_lost",severity="error"}', values: '1x20 0x80' }
      - { series: 'outbox_problems{job="trimmed",instance="a",route="*",code="possible_gap",severity="warning"}', values: '1x100' }
      - { series: 'outbox_problems{job="acl",instance="a",route="*",code="positions_untracked",severity="warning"}', values: '1x100' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="OutboxMessagesLost",job="gap"}', value: 1 }
          - { labels: '{alertname="OutboxPositionsUntracked",job="acl"}', value: 1 }
          - { labels: '{alertname="OutboxPossibleGap",job="trimmed"}', value: 1 }

  - name: a relay that has yielded warns, unless the destination is down for all
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="typo",instance="b",route="orders",code="relay_yielded",severity="warning"}', values: '1x80' }
      - { series: 'outbox_problems{job="outage",instance="b",route="orders",code="relay_yielded",severity="warning"}', values: '1x80' }
      - { series: 'outbox_breaker_state{job="outage",instance="a",route="orders"}', values: '2x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="OutboxRelayYielded",job="typo"}', value: 1 }
          - { labels: '{alertname="OutboxBreakerOpen",job="outage"}', value: 1 }

  - name: a former queue pages only while it cannot be delivered
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="drained",instance="a",route="*",code="queue_draining",severity="warning"}', values: '1x4 0x76' }
      - { series: 'outbox_problems{job="renamed",instance="a",route="*",code="queue_stuck",severity="error"}', values: '1x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="renamed",instance="a",route="*"}', values: '0+15x80' }
      - { series: 'outbox_problems{job="removed",instance="a",route="*",code="queue_stranded",severity="warning"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="OutboxQueueStuck",job="renamed"}', value: 1 }
          - { labels: '{alertname="OutboxQueueStranded",job="removed"}', value: 1 }

  - name: one cause pages once, however many outboxes it affects
    interval: 15s
    input_series:
      - { series: 'outbox_named_failing{job="database",instance="a",route="*",outbox="acme"}', values: '1x80' }
      - { series: 'outbox_named_failing{job="database",instance="a",route="*",outbox="bolt"}', values: '1x80' }
      - { series: 'outbox_affected_outboxes{job="database",instance="a",route="*",code="database_error"}', values: '30x80' }
      - { series: 'outbox_problems{job="database",instance="a",route="*",code="discovery_failing",severity="error"}', values: '1x80' }
      - { series: 'outbox_named_failing{job="broker",instance="a",route="*",outbox="acme"}', values: '1x80' }
      - { series: 'outbox_affected_outboxes{job="broker",instance="a",route="*",code="broker_unavailable"}', values: '30x80' }
      - { series: 'outbox_breaker_state{job="broker",instance="a",route="orders"}', values: '2x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="broker",instance="a",route="*"}', values: '0+15x80' }
      - { series: 'outbox_problems{job="source",instance="a",route="*",code="discovery_failing",severity="error"}', values: '1x80' }
      - { series: 'outbox_problems{job="capture",instance="a",route="*",code="capture_stopped",severity="error"}', values: '1x80' }
    promql_expr_test:
      - expr: count by (alertname, job) (max_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxDatabaseError",job="database"}', value: 1 }
          - { labels: '{alertname="OutboxBreakerOpen",job="broker"}', value: 1 }
          - { labels: '{alertname="OutboxNotDiscovered",job="source"}', value: 1 }
          - { labels: '{alertname="OutboxCaptureStopped",job="capture"}', value: 1 }
    alert_rule_test:
      - eval_time: 5m
        alertname: OutboxBreakerOpen
        exp_alerts:
          - exp_labels: { job: broker, route: orders, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#the-destination-is-down
              summary: "Route orders: destination unavailable on a"
              description: "Events remain in the outbox without consuming attempts. `outbox-relay status` gives the error. Outboxes affected: 30."

  - name: a full local queue pages only if its handler has not
    interval: 15s
    input_series:
      - { series: 'outbox_breaker_state{job="down",instance="a",route="default"}', values: '2x80' }
      - { series: 'outbox_problems{job="down",instance="a",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="down",instance="a",route="*",code="local_queue_full",severity="warning"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="retrying",instance="a",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="retrying",instance="a",route="*",code="local_queue_full",severity="warning"}', values: '0x20 1x60' }
    promql_expr_test:
      - expr: count by (alertname, job) (max_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxBreakerOpen",job="down"}', value: 1 }
          - { labels: '{alertname="OutboxNotReceiving",job="retrying"}', value: 1 }

  - name: a nearly full or unsafe destination warns
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="shop",instance="a",route="*",code="nearly_full",severity="warning"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="shop",instance="a",route="*",code="unsafe_destination",severity="warning"}', values: '0x20 1x60' }
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="OutboxNearlyFull",severity="warning"}', value: 1 }
          - { labels: '{alertname="OutboxUnsafeDestination",severity="warning"}', value: 1 }

  - name: one part's page hides no other part's
    interval: 15s
    input_series:
      - { series: 'outbox_breaker_state{job="partner",instance="a",outbox="partner",route="partner"}', values: '2x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="partner",instance="a",outbox="partner",route="*"}', values: '0+15x80' }
      - { series: 'outbox_problems{job="partner",instance="a",outbox="consumer_billing",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="partner",instance="a",outbox="consumer_mail",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="partner",instance="a",outbox="outbox",route="*",code="queue_stuck",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_oldest_pending_age_seconds{job="partner",instance="a",outbox="consumer_mail",route="*"}', values: '0x20 0+15x60' }
      - { series: 'outbox_breaker_state{job="source",instance="a",route="default"}', values: '2x80' }
      - { series: 'outbox_problems{job="source",instance="a",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="grant",instance="a",outbox="consumer_billing",route="*",code="database_error",severity="error"}', values: '1x80' }
      - { series: 'outbox_problems{job="grant",instance="a",outbox="consumer_billing",route="*",code="intake_failing",severity="error"}', values: '1x80' }
      - { series: 'outbox_problems{job="grant",instance="a",outbox="consumer_mail",route="*",code="database_error",severity="error"}', values: '0x80' }
      - { series: 'outbox_problems{job="grant",instance="a",outbox="consumer_mail",route="*",code="intake_failing",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_problems{job="grant",instance="a",outbox="outbox",route="*",code="database_error",severity="error"}', values: '0x20 1x60' }
      - { series: 'outbox_buckets_owned{job="owner",instance="a",outbox="consumer_billing",route="default"}', values: '64x80' }
      - { series: 'outbox_buckets_owned{job="owner",instance="a",outbox="consumer_mail",route="default"}', values: '32x80' }
      - { series: 'outbox_events_pending{job="owner",instance="a",outbox="consumer_billing",route="*"}', values: '0x80' }
    promql_expr_test:
      - expr: count by (alertname, job, outbox) (max_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxBreakerOpen",job="partner",outbox="partner"}', value: 1 }
          - { labels: '{alertname="OutboxNotReceiving",job="partner",outbox="consumer_billing"}', value: 1 }
          - { labels: '{alertname="OutboxNotReceiving",job="partner",outbox="consumer_mail"}', value: 1 }
          - { labels: '{alertname="OutboxQueueStuck",job="partner",outbox="outbox"}', value: 1 }
          - { labels: '{alertname="OutboxOldestPendingOld",job="partner",outbox="consumer_mail"}', value: 1 }
          - { labels: '{alertname="OutboxBreakerOpen",job="source"}', value: 1 }
          - { labels: '{alertname="OutboxNotReceiving",job="source"}', value: 1 }
          - { labels: '{alertname="OutboxDatabaseError",job="grant",outbox="consumer_billing"}', value: 1 }
          - { labels: '{alertname="OutboxDatabaseError",job="grant",outbox="outbox"}', value: 1 }
          - { labels: '{alertname="OutboxNotReceiving",job="grant",outbox="consumer_mail"}', value: 1 }
          - { labels: '{alertname="OutboxNoOwner",job="owner",outbox="consumer_mail"}', value: 1 }
          - { labels: '{alertname="OutboxGaugesMissing",job="owner",outbox="consumer_mail"}', value: 1 }

  - name: a database that all parts lose pages once, and adding a part pages nobody
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="database",instance="a",outbox="outbox",route="*",code="database_error",severity="error"}', values: '1x80' }
      - { series: 'outbox_problems{job="database",instance="a",outbox="consumer_billing",route="*",code="database_error",severity="error"}', values: '0 0 1x78' }
      - { series: 'outbox_problems{job="database",instance="a",outbox="consumer_billing",route="*",code="intake_failing",severity="error"}', values: '1x80' }
      - { series: 'outbox_buckets_owned{job="database",instance="a",outbox="consumer_billing",route="default"}', values: '0x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="database",instance="a",outbox="outbox",route="*"}', values: '0+15x80' }
      - { series: 'outbox_buckets_owned{job="deploy",instance="a",route="default"}', values: '32x80' }
      - { series: 'outbox_buckets_owned{job="deploy",instance="b",outbox="outbox",route="default"}', values: '32x80' }
    promql_expr_test:
      - expr: count by (alertname, job, outbox) (max_over_time(ALERTS{alertstate="firing",severity="critical"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxDatabaseError",job="database"}', value: 1 }

  - name: a handler that answers 503 pages once, without a break
    interval: 15s
    input_series:
      - { series: 'outbox_breaker_state{job="relay",instance="a",outbox="consumer_billing",route="default"}', values: '2 1x9 2 2 1x30 2 1x40' }
      - { series: 'outbox_paused_topics{job="relay",instance="a",outbox="consumer_billing",route="default"}', values: '3x80' }
      - { series: 'outbox_problems{job="relay",instance="a",outbox="consumer_billing",route="*",code="topic_paused",severity="error"}', values: '0x80' }
      - { series: 'outbox_oldest_pending_age_seconds{job="relay",instance="a",outbox="consumer_billing",route="*"}', values: '0+15x80' }
    # Every evaluation from the first minute on.
    promql_expr_test:
      - expr: sum by (alertname, job, outbox) (count_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxBreakerOpen",job="relay",outbox="consumer_billing"}', value: 77 }

  - name: a handler that rejects its events pages, and a few bad events do not
    interval: 15s
    input_series:
      - { series: 'outbox_dead_letters_total{job="all",instance="a",outbox="consumer_billing",route="default",kind="rejected"}', values: '0x68 15+15x12' }
      - { series: 'outbox_events_published_total{job="all",instance="a",outbox="consumer_billing",route="default"}', values: '0+15x68 1020x12' }
      - { series: 'outbox_dead_letters_total{job="all",instance="a",outbox="consumer_mail",route="default",kind="rejected"}', values: '0x80' }
      - { series: 'outbox_events_published_total{job="all",instance="a",outbox="consumer_mail",route="default"}', values: '0+900x80' }
      - { series: 'outbox_dead_letters_total{job="half",instance="a",route="default",kind="failed"}', values: '0+5x80' }
      - { series: 'outbox_events_published_total{job="half",instance="a",route="default"}', values: '0+5x80' }
      - { series: 'outbox_dead_letters_total{job="quiet",instance="a",route="default",kind="rejected"}', values: '0x9 1x9 2x9 3x9 4x9 5x9 6x20' }
      - { series: 'outbox_events_published_total{job="quiet",instance="a",route="default"}', values: '7x80' }
      - { series: 'outbox_dead_letters_total{job="few",instance="a",route="default",kind="rejected"}', values: '0+1x80' }
      - { series: 'outbox_events_published_total{job="few",instance="a",route="default"}', values: '0+100x80' }
      - { series: 'outbox_dead_letters_total{job="one",instance="a",route="default",kind="rejected"}', values: '0x70 1x10' }
      - { series: 'outbox_events_published_total{job="one",instance="a",route="default"}', values: '7x80' }
      - { series: 'outbox_dead_letters_total{job="repaired",instance="a",route="default",kind="rejected"}', values: '0+15x20 300x60' }
      - { series: 'outbox_events_published_total{job="repaired",instance="a",route="default"}', values: '0x20 0+15x60' }
    promql_expr_test:
      - expr: count by (alertname, job, outbox) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="OutboxRejecting",job="all",outbox="consumer_billing"}', value: 1 }
          - { labels: '{alertname="OutboxRejecting",job="half"}', value: 1 }
          - { labels: '{alertname="OutboxRejecting",job="quiet"}', value: 1 }

  - name: the page for a hung handler names its consumer
    interval: 15s
    input_series:
      - { series: 'outbox_paused_topics{job="relay",instance="a",outbox="consumer_billing",route="default"}', values: '1x20' }
      - { series: 'outbox_problems{job="relay",instance="a",outbox="consumer_billing",route="*",code="topic_paused",severity="error"}', values: '1x20' }
    alert_rule_test:
      - eval_time: 2m
        alertname: OutboxTopicsPaused
        exp_alerts:
          - exp_labels: { job: relay, outbox: consumer_billing, route: default, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#a-topic-is-paused
              summary: "consumer_billing: Route default: some deliveries are paused"
              description: >-
                A topic, endpoint or handler refuses events or does not respond. /readyz names it.
                Delivery resumes automatically once it is fixed. Outboxes affected: 1.

  - name: a command selects the alert's outbox, if the alert names one
    interval: 15s
    input_series:
      - { series: 'outbox_dead_letters{job="service",instance="a",outbox="consumer_billing",route="*"}', values: '60x20' }
      - { series: 'outbox_dead_letters{job="single",instance="a",route="*"}', values: '2x20' }
      - { series: 'outbox_problems{job="service",instance="a",outbox="consumer_mail",route="*",code="messages_undecodable",severity="error"}', values: '1x20' }
    alert_rule_test:
      - eval_time: 3m
        alertname: OutboxDeadLetters
        exp_alerts:
          - exp_labels: { job: service, outbox: consumer_billing, severity: warning }
            exp_annotations:
              runbook: docs/operations/runbook.md#dead-letters
              summary: "consumer_billing: 60 dead letters"
              description: Failed events are no longer retried. Run `outbox-relay dead-letters reasons --outbox consumer_billing`, fix the cause, then redrive them.
          - exp_labels: { job: single, severity: warning }
            exp_annotations:
              runbook: docs/operations/runbook.md#dead-letters
              summary: 2 dead letters
              description: Failed events are no longer retried. Run `outbox-relay dead-letters reasons`, fix the cause, then redrive them.
      - eval_time: 3m
        alertname: OutboxUndecodable
        exp_alerts:
          - exp_labels: { job: service, outbox: consumer_mail, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
              summary: "consumer_mail: A consumer cannot decode its messages"
              description: They become dead letters. `outbox-relay status --outbox consumer_mail` names the setting to change.

  - name: an intermittent database error in one part does not delay the page for another
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="intermittent",instance="a",outbox="outbox",route="*",code="database_error",severity="error"}', values: '1x12' }
      - { series: 'outbox_problems{job="intermittent",instance="a",outbox="partner",route="*",code="database_error",severity="error"}', values: '1 0 0 1 0 0 1 0 0 1 0 0 1' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="OutboxDatabaseError"}', value: 1 }]

  - name: a page names the replicas that have an old password, and no others
    interval: 15s
    input_series:
      - { series: 'outbox_problems{job="database",instance="a",outbox="outbox",route="*",code="database_error",severity="error"}', values: '0x20' }
      - { series: 'outbox_problems{job="database",instance="a",outbox="consumer_mail",route="*",code="database_error",severity="error"}', values: '0x20' }
      - { series: 'outbox_problems{job="database",instance="a",outbox="consumer_mail",route="*",code="intake_failing",severity="error"}', values: '0x20' }
      - { series: 'outbox_problems{job="database",instance="b",outbox="outbox",route="*",code="database_error",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="database",instance="b",outbox="consumer_mail",route="*",code="database_error",severity="error"}', values: '0x20' }
      - { series: 'outbox_problems{job="database",instance="b",outbox="consumer_mail",route="*",code="intake_failing",severity="error"}', values: '1x20' }
      - { series: 'outbox_consumer_receiving{job="database",instance="a",outbox="consumer_mail",route="mail"}', values: '1x20' }
      - { series: 'outbox_consumer_receiving{job="database",instance="b",outbox="consumer_mail",route="mail"}', values: '0x20' }
      - { series: 'outbox_problems{job="all",instance="c",outbox="outbox",route="*",code="database_error",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="all",instance="c",outbox="partner",route="*",code="database_error",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="all",instance="d",outbox="outbox",route="*",code="database_error",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="all",instance="d",outbox="partner",route="*",code="database_error",severity="error"}', values: '1x20' }
      # With an old broker password, the relay that works reports the other's problems too.
      - { series: 'outbox_buckets_owned{job="broker",instance="e",route="orders"}', values: '64x20' }
      - { series: 'outbox_buckets_owned{job="broker",instance="f",route="orders"}', values: '0x20' }
      - { series: 'outbox_consumer_receiving{job="broker",instance="e",route="mail"}', values: '1x20' }
      - { series: 'outbox_consumer_receiving{job="broker",instance="f",route="mail"}', values: '0x20' }
      - { series: 'outbox_problems{job="broker",instance="e",route="*",code="intake_failing",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="broker",instance="f",route="*",code="intake_failing",severity="error"}', values: '1x20' }
      - { series: 'outbox_problems{job="broker",instance="e",route="*",code="relay_yielded",severity="warning"}', values: '1x20' }
      - { series: 'outbox_problems{job="broker",instance="f",route="*",code="relay_yielded",severity="warning"}', values: '1x20' }
    alert_rule_test:
      - eval_time: 4m
        alertname: OutboxDatabaseError
        exp_alerts:
          - exp_labels: { job: database, outbox: outbox, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#database-errors
              summary: "outbox: The relay cannot use its database on b (outboxes: 1)"
              description: Events wait unless another relay works. On the named relay, see /readyz for the error, and run `outbox-relay check --connect`.
          - exp_labels: { job: all, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#database-errors
              summary: "The relay cannot use its database on c, d (outboxes: 2)"
              description: Events wait unless another relay works. On the named relay, see /readyz for the error, and run `outbox-relay check --connect`.
      - eval_time: 4m
        alertname: OutboxNotReceiving
        exp_alerts:
          - exp_labels: { job: database, outbox: consumer_mail, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
              summary: "consumer_mail: A consumer is not receiving events on b"
              description: Messages wait at the broker unless another relay receives them. On the named relay, see /readyz for the error, or run `outbox-relay status --outbox consumer_mail`.
          - exp_labels: { job: broker, severity: critical }
            exp_annotations:
              runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
              summary: A consumer is not receiving events on f
              description: Messages wait at the broker unless another relay receives them. On the named relay, see /readyz for the error, or run `outbox-relay status`.
      - eval_time: 4m
        alertname: OutboxRelayYielded
        exp_alerts:
          - exp_labels: { job: broker, severity: warning }
            exp_annotations:
              runbook: docs/operations/runbook.md#the-destination-is-down
              summary: Delivery fails on f, and the other relays have taken over
              description: Events still flow. `outbox-relay status` names the relay and the cause.
