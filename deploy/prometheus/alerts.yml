# Alerts for outbox-relay. docs/reference/metrics.md describes the metrics, and each alert links to its section of the
# runbook.
# Every relay reports the same outbox-wide gauges (route="*"), so they are aggregated with max.
#
# One cause pages once: a rule with `unless ... ALERTS` stays silent while the alert for its cause is active. Causes
# come first, because the rules of a group are evaluated in order.
#
# A process with queues or consumers gives each part's series the label `outbox`. The rules keep that label and match on
# it, so that an alert for one part never silences another part. A description's commands select that part with --outbox.
#
# If a cause can be one replica's, such as an old password, the summary names the affected pods or instances. They are
# not labels, because an outage would then page once for each replica. Working relays also report the others'
# problems, so a summary prefers a gauge of the relay's own.
groups:
  - name: outbox
    rules:
      # How many outboxes have each kind of problem. A relay with a single outbox counts as 1.
      - record: job_code:outbox_affected_outboxes:max
        expr: max by (job, code) (outbox_affected_outboxes) > 0 or clamp_max(max by (job, code) (outbox_problems) > 0, 1)

      - record: job_outbox_code:outbox_affected_outboxes:max
        expr: max by (job, outbox, code) (outbox_affected_outboxes) > 0 or clamp_max(max by (job, outbox, code) (outbox_problems) > 0, 1)

      # Present while every part has a database error, which is then one cause.
      - record: job:outbox_all_without_database:count
        expr: |
          count by (job) (max by (job, outbox) (outbox_problems{code="database_error",outbox!=""}) > 0)
          == count by (job) (max by (job, outbox) (outbox_problems{code="database_error",outbox!=""}))
          > 1

      # If only one of many outboxes fails, OutboxFailing names it instead of the alert for its cause.
      - record: job:outbox_named_failing:count
        expr: count by (job) (max by (job, outbox) (outbox_named_failing))

      - alert: OutboxDatabaseError
        # The range keeps an intermittent error in one part from changing the labels, which would restart `for`.
        expr: |
          (last_over_time(job:outbox_all_without_database:count[1m]) and on (job) outbox_problems{code="database_error"} > 0)
          or on (job) (
            max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="database_error"})
            unless on (job, outbox) job:outbox_named_failing:count == 1
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#database-errors
          summary: >-
            {{ with $labels.outbox }}{{ . }}: {{ end }}The relay cannot use its database
            {{- range $i, $relay := printf `max by (instance, pod) (outbox_problems{job=%q,outbox=~%q,code="database_error"}) > 0` $labels.job (or $labels.outbox ".*") | query | sortByLabel "instance" }}
            {{- if $i }},{{ else }} on{{ end }} {{ or $relay.Labels.pod $relay.Labels.instance }}{{ end }}
            (outboxes: {{ $value }})
          description: Events wait unless another relay works. On the named relay, see /readyz for the error, and run `outbox-relay check --connect`.

      # The parts that OutboxDatabaseError covers, by name or all together.
      - record: job_outbox:outbox_database_alerts:max
        expr: |
          max by (job, outbox, alertstate) (
            ALERTS{alertname="OutboxDatabaseError"}
            or job_outbox_code:outbox_affected_outboxes:max{code="database_error"}
              * on (job) group_left (alertstate) topk by (job) (1, ALERTS{alertname="OutboxDatabaseError",outbox=""})
          )

      - alert: OutboxNoRelay
        # The first part covers a job whose relays have all disappeared within the last day. To cover a longer
        # outage, or a job that was never scraped, add `absent(outbox_events_published_total{job="outbox"})`.
        expr: |
          (count by (job) (last_over_time(outbox_events_published_total[1d])) unless count by (job) (outbox_events_published_total))
          or (max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="no_relay"}) unless on (job, outbox) job:outbox_named_failing:count == 1)
        for: 90s
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#no-relay-is-running
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}No relay is running, or none serves a route"
          description: Events wait in the outbox. Check that the relays are running and scraped, then run `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`.

      - alert: OutboxNoOwner
        # The second line covers a deploy that adds a part, during which only the new relays have the label `outbox`.
        expr: |
          sum by (job, outbox, route) (outbox_buckets_owned) < 64
          unless on (job, route) (outbox_buckets_owned{outbox=""} and on (job, route) sum by (job, route) (outbox_buckets_owned) >= 64)
          unless on (job, outbox) job_outbox:outbox_database_alerts:max
          unless on (job, outbox) ALERTS{alertname="OutboxNoRelay"}
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#no-relay-is-running
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: only {{ $value }} of 64 buckets have an owner"
          description: Events in unowned buckets are waiting. Check that every relay is running, scraped and not on standby (outbox_config_standby).

      - alert: OutboxBreakerOpen
        expr: max by (job, outbox, route) (outbox_breaker_state) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#the-destination-is-down
          summary: >-
            {{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: destination unavailable
            {{- range $i, $relay := printf `max by (instance, pod) (outbox_breaker_state{job=%q,outbox=%q,route=%q}) > 0` $labels.job $labels.outbox $labels.route | query | sortByLabel "instance" }}
            {{- if $i }},{{ else }} on{{ end }} {{ or $relay.Labels.pod $relay.Labels.instance }}{{ end }}
          description: >-
            Events remain in the outbox without consuming attempts. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` gives the error.
            {{- with printf `job_code:outbox_affected_outboxes:max{job=%q,code="broker_unavailable"}` $labels.job | query }}
            Outboxes affected: {{ . | first | value }}.{{ end }}

      - alert: OutboxTopicsPaused
        # The gauge also counts topics that another problem explains, such as an outage of the whole destination.
        expr: |
          max by (job, outbox, route) (outbox_paused_topics) > 0
          unless on (job, outbox) max by (job, outbox) (outbox_problems{code="topic_paused"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#a-topic-is-paused
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: some deliveries are paused"
          description: >-
            A topic, endpoint or handler refuses events or does not respond. /readyz names it. Delivery resumes automatically once it is fixed.
            {{- with printf `job_code:outbox_affected_outboxes:max{job=%q,code="topic_paused"}` $labels.job | query }}
            Outboxes affected: {{ . | first | value }}.{{ end }}

      - alert: OutboxStalled
        expr: |
          max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="stalled"})
          unless on (job, outbox) job:outbox_named_failing:count == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-stuck
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Delivery has stalled (outboxes: {{ $value }})"
          description: Events wait without a known cause. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` names the route.

      - alert: OutboxBlocked
        expr: |
          max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="blocked"})
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-blocked
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Failed events hold up their aggregates (outboxes: {{ $value }})"
          description: Run `outbox-relay blocked list{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` and fix the cause. The events are retried automatically, unless they crash the relay.

      - alert: OutboxScheduledRefused
        expr: |
          max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="scheduled_refused"})
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#scheduled-events-are-late
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The database refuses a scheduled event (outboxes: {{ $value }})"
          description: Its aggregate's later scheduled events wait. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` names the event and the constraint.

      - alert: OutboxNotDiscovered
        expr: |
          max by (job) (job_code:outbox_affected_outboxes:max{code="discovery_failing"})
          unless on (job) ALERTS{outbox="",alertname=~"Outbox(DatabaseError)"}
        for: 90s
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#one-of-many-outboxes-fails
          summary: Some outboxes are not being served
          description: Discovery fails or lists an invalid outbox. See /readyz for the error.

      - alert: OutboxFailing
        expr: |
          max by (job, outbox) (outbox_named_failing) == 1
          unless on (job) ALERTS{outbox="",alertstate="firing",alertname=~"Outbox(DatabaseError|NoRelay|BreakerOpen|TopicsPaused|Stalled|NotDiscovered)"}
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#one-of-many-outboxes-fails
          summary: "Outbox {{ $labels.outbox }} is failing"
          description: The outbox cannot be read, or some of its events cannot be delivered. Run `outbox-relay check --connect{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`.

      - alert: OutboxCaptureHalted
        expr: |
          (max by (job, outbox) (outbox_capture_halted) == 1 or max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="capture_halted"}))
          unless on (job, outbox) job_outbox:outbox_database_alerts:max
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#capture-has-halted
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Change data capture is halted"
          description: Capture cannot run, or events may be missing. /readyz and `outbox-relay wal status` give the reason.

      - alert: OutboxCaptureStopped
        expr: |
          (max by (job, outbox) (outbox_wal_slot_active) == 0 or max by (job, outbox) (job_outbox_code:outbox_affected_outboxes:max{code="capture_stopped"}))
          unless on (job, outbox) job_outbox:outbox_database_alerts:max{alertstate="firing"}
          unless on (job, outbox) ALERTS{alertstate="firing",alertname="OutboxCaptureHalted"}
        for: 4m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#capture-retains-wal
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}No relay is reading the capture slot"
          description: Events are waiting and WAL is accumulating. Run `outbox-relay check --connect`.

      - alert: OutboxNotReceiving
        expr: |
          max by (job, outbox) (outbox_problems{code="intake_failing"}) > 0
          unless on (job, outbox) (
            outbox_problems{code="local_queue_full"} > 0
            and on (job, outbox) ALERTS{alertname=~"Outbox(BreakerOpen|TopicsPaused|Stalled|Blocked)",alertstate="firing"}
          )
          unless on (job, outbox) job_outbox:outbox_database_alerts:max{alertstate="firing"}
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
          summary: >-
            {{ with $labels.outbox }}{{ . }}: {{ end }}A consumer is not receiving events
            {{- range $i, $relay := printf `min by (instance, pod) (outbox_consumer_receiving{job=%q,outbox=%q}) == 0` $labels.job $labels.outbox | query | sortByLabel "instance" }}
            {{- if $i }},{{ else }} on{{ end }} {{ or $relay.Labels.pod $relay.Labels.instance }}{{ end }}
          description: Messages wait at the broker unless another relay receives them. On the named relay, see /readyz for the error, or run `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`.

      - alert: OutboxUndecodable
        expr: |
          max by (job, outbox) (outbox_problems{code="messages_undecodable"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A consumer cannot decode its messages"
          description: They become dead letters. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` names the setting to change.

      - alert: OutboxMessagesLost
        # The gap is stored, so a restart must not end the alert and page again.
        expr: |
          max by (job, outbox) (max_over_time(outbox_problems{code="messages_lost"}[5m])) > 0
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#a-consumer-has-missed-messages
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The broker deleted messages before a consumer received them"
          description: Receiving continues. `outbox-relay gaps list{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` gives the range. Once any missing events have been sent again, `outbox-relay gaps acknowledge{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` ends the alert.

      - alert: OutboxUnsafeDatabase
        # A restarted relay reads the catalogs again, which must not end the alert and page again.
        expr: |
          max by (job) (max_over_time(outbox_problems{code="unsafe_database"}[2m])) > 0
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#the-database-is-unsafe
          summary: The database can lose or reorder events
          description: Delivery continues. `outbox-relay status` gives the cause. On Citus, run `outbox-relay migrate up`.

      - alert: OutboxPossibleGap
        expr: |
          max by (job, outbox) (max_over_time(outbox_problems{code="possible_gap"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#a-consumer-has-missed-messages
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A consumer may have missed messages"
          description: Receiving continues. `outbox-relay gaps list{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` gives the range. Once any missing events have been sent again, `outbox-relay gaps acknowledge{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` ends the alert.

      - alert: OutboxUnsafeDestination
        expr: max by (job, outbox) (outbox_problems{code="unsafe_destination"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#the-destination-is-unsafe-or-nearly-full
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A destination can lose or reorder events"
          description: Delivery continues. `outbox-relay status` names the broker's setting.

      - alert: OutboxNearlyFull
        expr: max by (job, outbox) (outbox_problems{code="nearly_full"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#the-destination-is-unsafe-or-nearly-full
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A destination is nearly full"
          description: Publishing stops when it is full. Raise `max_bytes`, and run `outbox-relay provision --grow`.

      - alert: OutboxPositionsUntracked
        expr: |
          max by (job, outbox) (outbox_problems{code="positions_untracked"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#a-consumer-is-not-receiving
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A consumer cannot track its position at the broker"
          description: Lost events can go unnoticed. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` names the missing table or permission.

      - alert: OutboxQueueStuck
        expr: |
          max by (job, outbox) (outbox_problems{code="queue_stuck"}) > 0
          unless on (job, outbox) job_outbox:outbox_database_alerts:max{alertstate="firing"}
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#a-former-queue-has-events
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A former queue cannot be delivered"
          description: Its events wait. `outbox-relay status` gives the cause.

      - alert: OutboxRejecting
        # A fifth of the events, because a route may serve several handlers. The second part covers a quiet route.
        expr: |
          sum by (job, outbox, route) (increase(outbox_dead_letters_total{kind!="undecodable"}[5m]))
            >= clamp_min(sum by (job, outbox, route) (increase(outbox_events_published_total[5m])) / 4, 10)
          or (
            sum by (job, outbox, route) (increase(outbox_dead_letters_total{kind!="undecodable"}[1h])) >= 5
            and sum by (job, outbox, route) (increase(outbox_events_published_total[1h])) == 0
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#dead-letters
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: many events are becoming dead letters"
          description: Run `outbox-relay dead-letters reasons{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`. Pause the route to keep further events in order.

      - alert: OutboxOldestPendingOld
        expr: |
          max by (job, outbox) (outbox_oldest_pending_age_seconds) > 60
          unless on (job, outbox) job_outbox:outbox_database_alerts:max{alertstate="firing"}
          unless on (job, outbox) ALERTS{alertstate="firing",alertname=~"Outbox(NoRelay|NoOwner|BreakerOpen|TopicsPaused|Stalled|Blocked|QueueStuck)"}
          unless on (job) ALERTS{alertstate="firing",alertname="OutboxFailing"}
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-stuck
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The oldest pending event is {{ $value | humanizeDuration }} old"
          description: Delivery has stopped or an aggregate is stuck. Run `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` and `outbox-relay retries list{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`.

      - alert: OutboxRelayYielded
        expr: |
          max by (job, outbox) (outbox_problems{code="relay_yielded"}) > 0
          unless on (job, outbox) ALERTS{alertname="OutboxBreakerOpen",alertstate="firing"}
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#the-destination-is-down
          summary: >-
            {{ with $labels.outbox }}{{ . }}: {{ end }}Delivery fails
            {{- range $i, $relay := printf `min by (instance, pod) (outbox_buckets_owned{job=%q,outbox=%q}) == 0` $labels.job $labels.outbox | query | sortByLabel "instance" }}
            {{- if $i }},{{ else }} on{{ end }} {{ or $relay.Labels.pod $relay.Labels.instance }}{{ end }},
            and the other relays have taken over
          description: Events still flow. `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` names the relay and the cause.

      # The backlog includes the events behind blocked ones. While there are any, only `lagging` shows a slow delivery.
      - record: job_outbox:outbox_backlog_behind_blocked:max
        expr: |
          max by (job, outbox) (outbox_blocked_aggregates) > 0
          unless on (job, outbox) job_outbox_code:outbox_affected_outboxes:max{code="lagging"}

      - alert: OutboxPendingHigh
        expr: |
          max by (job, outbox) (outbox_events_pending) > 1000
          unless on (job, outbox) job_outbox:outbox_backlog_behind_blocked:max
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-stuck
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}{{ $value }} events are pending"
          description: The backlog has exceeded 1,000 events for two minutes. Check `outbox-relay status{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` and broker throughput.

      - alert: OutboxPendingGrowing
        # The threshold of 1,000 excludes normal fluctuation.
        expr: |
          max by (job, outbox) (deriv(outbox_events_pending[10m])) > 0 and max by (job, outbox) (outbox_events_pending) > 1000
          unless on (job, outbox) job_outbox:outbox_backlog_behind_blocked:max
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-stuck
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The outbox backlog is growing"
          description: The backlog has grown for ten minutes. Check outbox_publish_duration_seconds and the broker. Add relays only if they are the bottleneck.

      - alert: OutboxDeadLetters
        expr: max by (job, outbox) (outbox_dead_letters) > 0
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#dead-letters
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}{{ $value }} dead letters"
          description: Failed events are no longer retried. Run `outbox-relay dead-letters reasons{{ with $labels.outbox }} --outbox {{ . }}{{ end }}`, fix the cause, then redrive them.

      - alert: OutboxBatchSlow
        expr: histogram_quantile(0.95, sum by (job, outbox, route, le) (rate(outbox_batch_duration_seconds_bucket[5m]))) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#an-event-is-stuck
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: p95 batch duration is {{ $value | humanizeDuration }}"
          description: Compare outbox_publish_duration_seconds (broker) with outbox_read_duration_seconds (database).

      - alert: OutboxLookBackMissed
        # Not increase(): it needs two samples, and a single missed event already indicates a bug.
        expr: sum by (job, outbox, route) (outbox_late_events_total{found_by="full_sweep"}) > 0
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#duplicates-or-reordering
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Route {{ $labels.route }}: normal reads missed {{ $value }} events"
          description: The full sweep delivered them, possibly out of order. Report a bug unless the table or sequence was changed manually.

      - alert: OutboxUnrouted
        expr: max by (job, outbox) (outbox_unrouted_oldest_age_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#events-match-no-route
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}An event has matched no route for {{ $value | humanizeDuration }}"
          description: The event remains in the outbox. `outbox-relay routes list{{ with $labels.outbox }} --outbox {{ . }}{{ end }}` shows its type. Add a route, or discard the event if it is not needed.

      - alert: OutboxListenerDown
        expr: |
          min by (job, instance) (outbox_listener_up) == 0
          unless on (job) ALERTS{outbox="",alertname="OutboxDatabaseError"}
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#database-errors
          summary: "{{ $labels.instance }} is not receiving commit notifications"
          description: Delivery continues by polling every 50 ms. Behind a pooler, set database.listen_url to a direct connection.

      - alert: OutboxOldWriter
        expr: max by (job, outbox) (outbox_oldest_writer_age_seconds) > 600
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#long-transactions
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A producer transaction has been open for {{ $value | humanizeDuration }}"
          description: The transaction delays its events and blocks vacuum. Find it in pg_stat_activity or pg_prepared_xacts.

      - alert: OutboxGaugesMissing
        expr: (count by (job, outbox) (outbox_buckets_owned) > 0) unless (count by (job, outbox) (outbox_events_pending) > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#database-errors
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Outbox database gauges are missing"
          description: Backlog alerts cannot fire. Check the relay log and /readyz for database errors.

      - alert: OutboxCaptureLagging
        expr: |
          max by (job, outbox) (resets(outbox_capture_lag_bytes[10m]) == 0 and delta(outbox_capture_lag_bytes[10m]) > 0)
          and max by (job, outbox) (outbox_wal_slot_active) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#capture-retains-wal
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}Capture lag is growing"
          description: Capture is connected but stalled or too slow. Run `outbox-relay wal status`.

      - alert: OutboxSlotAtRisk
        expr: min by (job, outbox) (outbox_wal_safe_bytes) * 3 < max by (job, outbox) (outbox_wal_retained_bytes)
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/operations/runbook.md#capture-retains-wal
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The capture slot is close to max_slot_wal_keep_size"
          description: Events can be lost if the slot is invalidated. Raise the limit.

      - alert: OutboxWalRetained
        expr: max by (job, outbox) (outbox_wal_retained_bytes) > 5 * 1024^3
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#capture-retains-wal
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}The capture slot retains {{ $value | humanize1024 }}B of WAL"
          description: The database disk can fill up. Run `outbox-relay wal status`.

      - alert: OutboxReplicationAtRisk
        expr: max by (job, outbox) (outbox_problems{code="replication_at_risk"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#logical-replication-is-at-risk
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A new history partition would stop logical replication"
          description: Run `outbox-relay status`, which names the publication and the steps.

      - alert: OutboxQueueStranded
        expr: max by (job, outbox) (outbox_problems{code=~"queue_stranded|outbox_stranded"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/operations/runbook.md#a-former-queue-has-events
          summary: "{{ with $labels.outbox }}{{ . }}: {{ end }}A removed outbox or destination still has events"
          description: Nothing delivers or expires them. `outbox-relay status` names a destination's queue, and the console an outbox.
