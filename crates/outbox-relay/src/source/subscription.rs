//! The health and counters of one subscription, and the log lines that report changes in them.
//!
//! The task that receives the subscription's messages writes this state. Readiness, `status` and metrics read it.
//!
//! A checkpoint's `Proposal` has a `Jump` for each new gap. The gap is listed until an operator acknowledges it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use outbox_core::{Position, Progress, SubscribeError};
use outbox_pg::inbox::Gap;
use outbox_pg::unstable::{Jump, JumpKind};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::admission::Counts;
use super::misfits::MappingProblems;
use super::tracker::Proposal;
use crate::problems::NOT_RECEIVING_YET;

pub(crate) const FAILOVER_CAN_LOSE: &str = "a database failover can lose received events, because the standby is \
                                            asynchronous and this subscription cannot rewind; set \
                                            `synchronous_standby_names`, or keep the producers' history for a replay";

/// The health and the counters of one subscription.
#[derive(Debug)]
pub(super) struct SubscriptionHealth {
    consumer: String,
    /// `None` if the subscriber does not identify the subscription. Log lines call it the `source`, as the manual does.
    pub(super) name: Option<String>,
    /// Recent messages that do not fit the subscription's format or mapping.
    pub(super) mapping_problems: MappingProblems,
    pub(super) received: AtomicU64,
    pub(super) duplicates: AtomicU64,
    pub(super) skipped: AtomicU64,
    /// The local queue has had no room for too long.
    pub(super) is_full: AtomicBool,
    /// How many receive calls have found the subscription drained, with no message left at the broker.
    times_drained: watch::Sender<u64>,
    state: Mutex<State>,
    tracking_state: Mutex<TrackingState>,
    /// Why this replica must not receive, if that is because of another consumer's claims or events.
    conflict: Mutex<Option<String>>,
}

impl SubscriptionHealth {
    pub(super) fn new(consumer: &str, name: Option<String>) -> Self {
        Self {
            consumer: consumer.to_owned(),
            name,
            mapping_problems: MappingProblems::default(),
            received: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            times_drained: watch::Sender::default(),
            state: Mutex::new(State::Starting),
            tracking_state: Mutex::default(),
            conflict: Mutex::default(),
        }
    }

    /// Returns why no events are being received.
    pub(super) fn problem(&self) -> Option<String> {
        match &*self.state.lock() {
            State::Starting => Some(NOT_RECEIVING_YET.to_owned()),
            State::Receiving => None,
            State::Draining(reason) => Some((*reason).to_owned()),
            State::Failing(problem) => Some(problem.clone()),
        }
    }

    pub(super) fn is_starting(&self) -> bool {
        matches!(*self.state.lock(), State::Starting)
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(*self.state.lock(), State::Draining(_))
    }

    /// Records why queued events must be handled before any is received. Logs it the first time.
    pub(super) fn set_draining(&self, reason: &'static str) {
        let previous = std::mem::replace(&mut *self.state.lock(), State::Draining(reason));

        if !matches!(previous, State::Draining(_)) {
            tracing::warn!(consumer = self.consumer, source = self.name, reason, "not receiving events yet");
        }
    }

    /// Records why no events are being received. Logs it unless receiving was already failing.
    pub(super) fn set_problem(&self, problem: String) {
        let previous = std::mem::replace(&mut *self.state.lock(), State::Failing(problem.clone()));

        if !matches!(previous, State::Failing(_)) {
            tracing::warn!(
                consumer = self.consumer,
                source = self.name,
                error = problem,
                "not receiving events; retrying"
            );
        }
    }

    /// Records that events are being received. Logs it if receiving was failing.
    pub(super) fn clear_problem(&self) {
        let previous = std::mem::replace(&mut *self.state.lock(), State::Receiving);

        if matches!(previous, State::Draining(_) | State::Failing(_)) {
            tracing::info!(consumer = self.consumer, source = self.name, "receiving events again");
        }
    }

    /// Records and logs why this process must not start. It then never receives, so nothing clears the problem.
    pub(super) fn set_startup_refusal(&self, problem: &str) {
        *self.state.lock() = State::Failing(problem.to_owned());
        tracing::error!(
            consumer = self.consumer,
            source = self.name,
            error = problem,
            "not receiving or handling events"
        );
    }

    pub(super) fn tracking_state(&self) -> TrackingState {
        self.tracking_state.lock().clone()
    }

    /// Whether any survey has succeeded.
    pub(super) fn has_surveyed(&self) -> bool {
        self.tracking_state.lock().has_surveyed
    }

    /// Records a survey. Warns if the subscriber cannot report positions, unless the last survey said so too.
    pub(super) fn on_survey(&self, survey: Progress) {
        let mut tracking = self.tracking_state.lock();

        if tracking.limitation.is_none()
            && let Some(limitation) = &survey.limitation
        {
            self.warn_of_tracking_problem(limitation);
        }

        tracking.has_surveyed = true;
        tracking.has_last_survey_failed = false;
        tracking.lag = survey.lag;
        tracking.is_standby = survey.is_standby;
        tracking.limitation = survey.limitation;
    }

    pub(super) fn on_failed_survey(&self, error: &SubscribeError) {
        let mut tracking = self.tracking_state.lock();

        // Log only the first failure in a row, and none during an outage, when receiving reports the same error.
        if !tracking.has_last_survey_failed && self.problem().is_none() {
            tracing::info!(consumer = self.consumer, source = self.name, %error, "the lag at the broker is unknown");
        }

        tracking.has_last_survey_failed = true;
        tracking.lag = None;
    }

    /// Reports the lag as unknown until the next survey.
    pub(super) fn forget_lag(&self) {
        self.tracking_state.lock().lag = None;
    }

    /// Records that this replica has left the subscription because it cannot reach its database.
    pub(super) fn on_withdrawal(&self) {
        tracing::warn!(
            consumer = self.consumer,
            source = self.name,
            "cannot store events; leaving the subscription to other replicas meanwhile"
        );
        self.forget_lag();
    }

    /// Warns of a risk in the setup. No failover has happened.
    pub(super) fn warn_that_failover_can_lose_events(&self) {
        tracing::warn!(consumer = self.consumer, source = self.name, "{FAILOVER_CAN_LOSE}");
    }

    /// Records a checkpoint that has committed its `proposal`, and logs its new gaps. `open_gaps` are all those that no
    /// operator has acknowledged yet.
    pub(super) fn on_checkpoint(&self, proposal: &Proposal, open_gaps: Vec<Gap>) {
        for new_gap in proposal.jumps() {
            self.log_gap(new_gap);
        }

        self.tracking_state.lock().gaps = open_gaps;
    }

    /// Records the consumer's gaps that no operator has acknowledged.
    pub(super) fn set_gaps(&self, gaps: Vec<Gap>) {
        self.tracking_state.lock().gaps = gaps;
    }

    fn log_gap(&self, gap: &Jump) {
        let partition = non_empty(&gap.partition);
        let until = known_end(gap).map(|end| end.to_string());

        match gap.kind {
            JumpKind::PossibleGap => tracing::warn!(
                consumer = self.consumer,
                source = self.name,
                partition,
                from = %gap.from,
                until,
                "messages may be lost; receiving continues"
            ),
            JumpKind::Gap => tracing::error!(
                consumer = self.consumer,
                source = self.name,
                partition,
                from = %gap.from,
                until,
                "messages were lost; receiving continues"
            ),
        }
    }

    fn warn_of_tracking_problem(&self, problem: &str) {
        tracing::warn!(
            consumer = self.consumer,
            source = self.name,
            error = problem,
            "a database failover or a gap could go unnoticed"
        );
    }

    /// Logs that the subscriber goes back to these positions.
    pub(super) fn warn_of_rewind(&self, positions: &[(String, Position)]) {
        for (partition, position) in positions {
            tracing::warn!(
                consumer = self.consumer,
                source = self.name,
                partition = non_empty(partition),
                %position,
                "the database has restarted or failed over, and may lack acknowledged messages; receiving them again"
            );
        }
    }

    /// Counts a stored batch.
    pub(super) fn add_to_counters(&self, counts: Counts) {
        self.duplicates.fetch_add(counts.duplicates, Relaxed);
        self.skipped.fetch_add(counts.skipped, Relaxed);
        self.received.fetch_add(counts.received, Relaxed);
    }

    /// Records that a receive call has found the subscription drained.
    pub(super) fn on_drained(&self) {
        self.times_drained.send_modify(|times| *times += 1);
    }

    /// Completes once a receive call that started after this call has found the subscription drained.
    pub(super) async fn wait_until_drained(&self) {
        let mut times_drained = self.times_drained.subscribe();
        let before = *times_drained.borrow();

        // The first time may be from a call that had already started, so wait for the second.
        // The wait cannot fail, because `self` has the sender.
        let _ = times_drained.wait_for(|times| *times >= before + 2).await;
    }

    pub(super) fn conflict(&self) -> Option<String> {
        self.conflict.lock().clone()
    }

    pub(super) fn set_conflict(&self, conflict: Option<String>) {
        *self.conflict.lock() = conflict;
    }
}

/// Whether events are being received.
#[derive(Debug)]
enum State {
    Starting,
    /// Events from before an upgrade are handled first.
    Draining(&'static str),
    Receiving,
    Failing(String),
}

/// What the last survey and checkpoint have shown.
#[derive(Debug, Clone, Default)]
pub(super) struct TrackingState {
    pub(super) lag: Option<u64>,
    /// Whether this replica's subscriber leaves all messages to another replica for now.
    pub(super) is_standby: bool,
    /// What keeps the subscriber from reporting positions, so that a failover or a gap could go unnoticed.
    pub(super) limitation: Option<String>,
    /// The gaps of all the consumer's subscriptions, including former ones.
    pub(super) gaps: Vec<Gap>,
    /// Whether any survey has succeeded.
    has_surveyed: bool,
    has_last_survey_failed: bool,
}

/// Returns the end of a gap. An empty range means that the end is unknown, as after a partition was recreated or
/// truncated.
fn known_end(gap: &Jump) -> Option<Position> {
    if gap.from < gap.until { Some(gap.until) } else { None }
}

/// Leaves a partition without a name out of a log line.
fn non_empty(partition: &str) -> Option<&str> {
    if partition.is_empty() { None } else { Some(partition) }
}
