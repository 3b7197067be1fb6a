//! The state of one outbox, as operators see it.

use outbox_pg::outboxes::Backlog;

use crate::problems::{Code, Problem, Severity};

/// A snapshot of one outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The outbox's name.
    pub name: String,
    /// What the relay is doing with it.
    pub state: OutboxState,
    /// Its event counts, which can be several seconds old.
    pub backlog: Backlog,
    /// Why it is failing.
    pub problem: Option<String>,
    /// Its problems, the most urgent first. Pauses and the reports of other relays are read only while events wait.
    pub problems: Vec<Problem>,
}

impl OutboxStatus {
    /// `failure` is the reason why this process cannot serve the outbox.
    pub(crate) fn new(
        name: &str,
        state: OutboxState,
        backlog: Backlog,
        failure: Option<String>,
        problems: Vec<Problem>,
    ) -> Self {
        let problem =
            failure.or_else(|| problems.iter().find(|problem| makes_outbox_fail(problem)).map(Problem::to_string));
        let state = if problem.is_some() { OutboxState::Failing } else { state };

        Self { name: name.to_owned(), state, backlog, problem, problems }
    }

    pub(crate) fn worst_first(mut outboxes: Vec<Self>) -> Vec<Self> {
        outboxes.sort_by(|one, other| other.urgency().cmp(&one.urgency()).then_with(|| one.name.cmp(&other.name)));
        outboxes
    }

    /// Returns a sort key that is greater for an outbox in a worse state.
    fn urgency(&self) -> impl Ord + use<> {
        let is_failing = self.problem.is_some();
        let is_blocked = self.backlog.blocked > 0;
        (is_failing, is_blocked, self.backlog.oldest_age, self.backlog.dead_letters)
    }

    /// Returns its problems, each with the outbox's name, for a list that covers many outboxes.
    pub(crate) fn scoped_problems(&self) -> impl Iterator<Item = Problem> {
        self.problems.iter().cloned().map(|mut problem| {
            problem.scope.outbox = Some(self.name.clone());
            problem
        })
    }
}

/// What a relay is doing with an outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutboxState {
    /// It has not been read yet.
    Starting,
    /// It has nothing that can be published now.
    Sleeping,
    /// It has work, and waits for its leases.
    Waiting,
    /// It has had work recently, and this process owns it.
    Running,
    /// Another process owns it.
    Elsewhere,
    /// It cannot be read, or some of its events cannot be delivered.
    Failing,
}

impl OutboxState {
    pub(crate) const ALL: [Self; 6] =
        [Self::Starting, Self::Sleeping, Self::Waiting, Self::Running, Self::Elsewhere, Self::Failing];

    /// Returns the stable, lowercase name used in metrics and the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Sleeping => "sleeping",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Elsewhere => "elsewhere",
            Self::Failing => "failing",
        }
    }
}

/// Whether the process can deliver on one of the routes that all outboxes share, as `/readyz` shows it.
#[cfg(feature = "admin")]
#[derive(Debug, serde::Serialize)]
pub(crate) struct RouteReadiness {
    pub(super) route: String,
    pub(super) ready: bool,
    pub(super) reason: Option<String>,
}

fn makes_outbox_fail(problem: &Problem) -> bool {
    // Blocked events have their own count and alert.
    problem.code.severity() == Severity::Error && !matches!(problem.code, Code::Blocked | Code::ScheduledRefused)
}
