//! The state that the stages of a pipeline share. The pipeline owns it, and lends it to a stage for each call.

use std::time::Duration;

use outbox_core::{Envelope, StoreError};
use tokio::time::Instant;

use super::backoff::StoreBackoff;
use super::buffer::{Buffer, Load};
use super::command::Stop;
use super::event::Event;
use super::quota::Quota;
use super::recovery::Recovery;
use super::window::{InFlight, Window};
use crate::RouteConfig;
use crate::telemetry::{LogKind, Reporter, StoreCall};

/// The state that all stages of a pipeline share.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) config: &'a RouteConfig,
    pub(super) reporter: &'a mut Reporter,
    /// The time of the current poll or response. Stages never read the clock.
    pub(super) now: Instant,
    /// The stages' only random number generator, so that a seed reproduces a simulation.
    pub(super) rng: fastrand::Rng,
    /// The events that wait to be published.
    pub(super) buffer: Buffer,
    /// The limit on events in flight.
    pub(super) window: Window,
    /// Tracks the events taken over from crashed relays.
    pub(super) recovery: Recovery,
    /// This pipeline's part of the route's limits, if the process serves many outboxes.
    pub(super) quota: Quota,
    backoff: StoreBackoff,
    store_ready_at: Instant,
}

impl<'a> Context<'a> {
    pub(super) fn new(config: &'a RouteConfig, reporter: &'a mut Reporter, now: Instant, seed: u64) -> Self {
        Self {
            config,
            reporter,
            now,
            rng: fastrand::Rng::with_seed(seed),
            buffer: Buffer::new(config, now),
            window: Window::new(config.window, config.window_bytes),
            recovery: Recovery::new(config.cautious_window()),
            quota: Quota::new(None),
            backoff: StoreBackoff::default(),
            store_ready_at: now,
        }
    }

    /// Recomputes the pipeline's quota from its load, and resizes the buffer and the window if the quota has changed.
    pub(super) fn update_quota(&mut self, has_backlog: bool) {
        let Self { config, quota, buffer, window, .. } = self;

        let events = buffer.active().events + buffer.stuck().events + window.events();
        let bytes = buffer.active().bytes + buffer.stuck().bytes + window.bytes();
        let has_changed = quota.update(has_backlog, events, bytes);
        if !has_changed {
            return;
        }

        window.resize(quota.event_limit(config.window), quota.byte_limit(config.window_bytes));

        let budget =
            Load { events: quota.event_limit(config.queue_events), bytes: quota.byte_limit(config.queue_bytes) };
        buffer.resize(budget, quota.byte_limit(config.max_batch_bytes), long_call_within(quota, config), self.now);
    }

    /// The size of a full long call, or zero if the route has no long calls.
    pub(super) fn long_call(&self) -> Load {
        long_call_within(&self.quota, self.config)
    }

    /// When the backoff after a failed store call ends. Until then, only lease renewals are sent to the store.
    pub(super) fn store_ready_at(&self) -> Instant {
        self.store_ready_at
    }

    /// Clears the reported error of this kind of call, and lets the store's next backoff start from the shortest delay.
    pub(super) fn clear_error_and_backoff(&mut self, call: StoreCall) {
        self.reporter.clear_store_error(call);
        self.backoff.reset();
    }

    /// Reports the error, and holds back the next store calls for a backoff.
    pub(super) fn report_and_back_off(&mut self, call: StoreCall, error: &StoreError) {
        self.reporter.report_store_error(call, error);

        let delay = self.backoff.next_delay(self.now, Duration::MAX, self.rng.f64());
        self.store_ready_at = self.now + delay;
    }

    /// Logs that the database was restarted or replaced, and returns that as the reason to stop.
    pub(super) fn stop_for_restart(&self, reason: &StoreError) -> Stop {
        let route = &self.config.name;
        tracing::warn!(route, %reason, "the database was restarted or replaced; rescanning the outbox");
        Stop::DatabaseRestarted
    }

    /// Logs a failure of one event, subject to the rate limit.
    pub(super) fn log_event(&mut self, event: &Event, kind: &str, error: &str, message: &str) {
        if !self.reporter.take_log_permit(LogKind::Events, self.now) {
            return;
        }

        let Envelope { event_id, event_type, aggregate_type, aggregate_id, .. } = &event.envelope;
        tracing::warn!(
            route = self.config.name, %event_id, event_type, aggregate_type, aggregate_id,
            attempt = event.attempts, kind, error,
            "{message}"
        );
    }

    /// Returns an event to the buffer, to be published again.
    pub(super) fn requeue(&mut self, InFlight { event, permit }: InFlight) {
        self.window.release(permit);
        self.buffer.put_back(event);
    }

    /// Drops an event whose row no longer exists.
    pub(super) fn remove(&mut self, InFlight { event, permit }: InFlight) {
        self.window.release(permit);
        self.buffer.finish(&event);
        self.buffer.forget(event.id());
        self.recovery.record_finished(event.id());
    }
}

fn long_call_within(quota: &Quota, config: &RouteConfig) -> Load {
    Load { events: quota.event_limit(config.long_call_events()), bytes: quota.byte_limit(config.long_call_bytes()) }
}
