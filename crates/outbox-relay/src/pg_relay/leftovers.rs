//! Empties the queues that an earlier configuration has left behind, and reports them as problems meanwhile.
//!
//! A destination's queue is left over if the current configuration no longer has it, because the destination was
//! switched to direct publishing, renamed or removed. Newer events must not overtake the events in it, and its
//! [`State`] says how that is prevented.
//!
//! If the destination is still there under the same name, this module runs a temporary relay that drains the queue into
//! it. An equal address is not enough, because that does not prove that it is the same destination.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_pg::queues::{Contents, Leftover, Queues};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::health::PgRelayHealth;
use crate::command_line;
use crate::problems::{Code, Component, Problem, rules};

/// How often the queues are counted while a destination or route waits for one to become empty.
const SHORT_RECOUNT_INTERVAL: Duration = Duration::from_millis(500);

/// How often the queues are counted otherwise.
const LONG_RECOUNT_INTERVAL: Duration = Duration::from_secs(10);

/// Builds a drain that runs until the token is cancelled. Returns `None` if its settings are invalid, which is not
/// expected, because they come from a relay that was built.
pub(super) type DrainFactory = Box<dyn Fn(CancellationToken) -> Option<BuiltDrain> + Send + Sync>;

/// Runs the drains, and reports the leftovers as problems.
pub(super) struct Leftovers {
    queues: Arc<Queues>,
    /// One for each destination that has no queue now, by the destination's name.
    drain_factories: HashMap<String, DrainFactory>,
    /// The running drains, by the name of their queue.
    drains: Mutex<HashMap<String, Drain>>,
}

impl Leftovers {
    pub(super) fn new(queues: Arc<Queues>, drain_factories: HashMap<String, DrainFactory>) -> Self {
        Self { queues, drain_factories, drains: Mutex::default() }
    }

    /// Runs until `stop` is cancelled, and then waits for the drains to stop.
    pub(super) async fn run(&self, stop: &CancellationToken) {
        let mut tasks = JoinSet::new();
        stop.run_until_cancelled(self.manage_drains(&mut tasks, stop)).await;

        while tasks.join_next().await.is_some() {}
    }

    /// Counts the leftovers' events again and again, and starts and stops drains accordingly.
    async fn manage_drains(&self, tasks: &mut JoinSet<()>, stop: &CancellationToken) -> Infallible {
        loop {
            // Subscribe before counting, so that no change is missed.
            let changed = self.queues.changed();
            if let Err(error) = self.queues.recount().await {
                tracing::warn!(error = %error, "cannot read the queue of a former destination");
            }

            let leftovers = self.queues.leftovers();
            self.adjust_drains(&leftovers, tasks, stop);

            // Discard the tasks of the drains that have ended.
            while tasks.try_join_next().is_some() {}

            if leftovers.is_empty() {
                changed.await;
            } else {
                let _ = timeout(recount_interval(&leftovers), changed).await;
            }
        }
    }

    /// Starts a drain for each queue that has events or still receives them, if it has a destination. Stops all others.
    fn adjust_drains(&self, leftovers: &[Leftover], tasks: &mut JoinSet<()>, stop: &CancellationToken) {
        let unfinished: Vec<&str> = leftovers
            .iter()
            .filter(|leftover| State::of(leftover) == State::StillReceiving || leftover.contents.events > 0)
            .map(|leftover| leftover.queue.name())
            .collect();

        let mut drains = self.drains.lock();
        for (_, finished) in drains.extract_if(|name, _| !unfinished.contains(&name.as_str())) {
            finished.stop.cancel();
        }

        for name in unfinished {
            if drains.contains_key(name) {
                continue;
            }

            let Some(build) = self.drain_factories.get(name) else { continue };
            let stop = stop.child_token();
            let Some(BuiltDrain { health, run }) = build(stop.clone()) else { continue };

            tracing::info!(destination = name, "delivering the destination's queue before publishing directly");
            tasks.spawn(run);
            drains.insert(name.to_owned(), Drain { health, stop });
        }
    }

    /// Warns of renamed destinations before this relay takes over, while it is still on standby.
    ///
    /// The active relays may have a queued destination to which this configuration gives another name. If this relay
    /// took over, that queue would become a leftover in the state [`State::HoldingRoute`]. The problem makes this relay
    /// unready, so a rolling deploy halts before it stops the relays that can still deliver the queue.
    fn problems_of_renamed_destinations(&self) -> Vec<Problem> {
        self.queues.renamed().iter().map(|name| renamed_problem(name)).collect()
    }

    /// Says whether a leftover is stranded, cannot be delivered, or is being drained.
    fn problem_of(&self, leftover: &Leftover) -> Option<Problem> {
        let name = leftover.queue.name();
        let Some(situation) = describe_wait(leftover) else { return stranded_problem(leftover) };
        let hint = list_hint(name);

        if !self.drain_factories.contains_key(name) {
            let cause = format!("{situation}, and has no destination of that name to send them to; {hint}");
            return Some(Problem::new(Code::QueueStuck, cause));
        }

        Some(match self.obstacle_to_drain(name) {
            Some(obstacle) => Problem::new(Code::QueueStuck, format!("{situation} ({hint}): {obstacle}")),
            None => Problem::new(Code::QueueDraining, format!("{situation}; {hint}")),
        })
    }

    /// Returns the error or pause that keeps a queue's drain from delivering.
    fn obstacle_to_drain(&self, name: &str) -> Option<Problem> {
        let problems = self.drains.lock().get(name)?.health.problems();
        problems.into_iter().find(|problem| problem.is_error() || problem.code == Code::RoutePaused)
    }
}

impl Component for Leftovers {
    /// Problems with the same code are joined into one.
    fn problems(&self) -> Vec<Problem> {
        let of_renamed = self.problems_of_renamed_destinations();
        let leftovers = self.queues.leftovers();
        let leftover_problems = leftovers.iter().filter_map(|leftover| self.problem_of(leftover));

        let mut problems: Vec<Problem> = Vec::new();
        for problem in leftover_problems.chain(of_renamed) {
            match problems.iter_mut().find(|earlier| earlier.code == problem.code) {
                Some(earlier) => earlier.cause = format!("{}; {}", earlier.cause, problem.cause),
                None => problems.push(problem),
            }
        }
        problems
    }

    /// Returns the problem that makes the relay unready. A queue that still receives events holds up no route, so an
    /// outage of its destination does not count, just as with a configured queue.
    fn not_ready(&self) -> Option<Problem> {
        let of_renamed = self.problems_of_renamed_destinations();
        let leftovers = self.queues.leftovers();

        leftovers
            .iter()
            .filter(|leftover| State::of(leftover) != State::StillReceiving)
            .filter_map(|leftover| self.problem_of(leftover))
            .chain(of_renamed)
            .find(Problem::is_error)
    }
}

impl fmt::Debug for Leftovers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leftovers").field("queues", &self.queues).finish_non_exhaustive()
    }
}

/// What depends on a leftover becoming empty. `outbox_pg::queues` decides that.
#[derive(PartialEq, Eq)]
enum State<'a> {
    /// Its destination is still configured, without a queue. The route goes on copying events into the queue until the
    /// queue is empty, and publishes directly from then on.
    StillReceiving,
    /// A route could overtake its events, for example because its destination now has another name. Such routes wait
    /// until the queue is empty, and this names the first. A drain runs only if a destination has the queue's name.
    HoldingRoute(&'a str),
    /// Nothing waits for it, but it may still have events or dead letters.
    Stranded,
}

impl<'a> State<'a> {
    fn of(leftover: &'a Leftover) -> Self {
        let receives_copies = leftover.is_filled;
        if receives_copies {
            return Self::StillReceiving;
        }

        match leftover.held_routes.first() {
            Some(route) => Self::HoldingRoute(route),
            None => Self::Stranded,
        }
    }
}

/// A drain that has yet to be started.
pub(super) struct BuiltDrain {
    pub(super) health: PgRelayHealth,
    pub(super) run: BoxFuture<'static, ()>,
}

/// A running drain.
struct Drain {
    health: PgRelayHealth,
    stop: CancellationToken,
}

fn recount_interval(leftovers: &[Leftover]) -> Duration {
    let is_awaited = leftovers.iter().any(|leftover| State::of(leftover) != State::Stranded);
    if is_awaited { SHORT_RECOUNT_INTERVAL } else { LONG_RECOUNT_INTERVAL }
}

/// Says what waits for a leftover to become empty. Returns `None` if nothing does, because it is stranded.
fn describe_wait(leftover: &Leftover) -> Option<String> {
    let name = leftover.queue.name();
    let n_events = rules::events(leftover.contents.events);

    match State::of(leftover) {
        State::StillReceiving => Some(format!("`{name}` stays queued until its queue is empty, and it has {n_events}")),
        State::HoldingRoute(route) => Some(format!("route `{route}` waits for {n_events} in the queue of `{name}`")),
        State::Stranded => None,
    }
}

/// Reports a stranded queue, unless it is empty.
fn stranded_problem(Leftover { queue, contents, .. }: &Leftover) -> Option<Problem> {
    if *contents == Contents::default() {
        return None;
    }

    let name = queue.name();
    let counts = format!("pending: {}, dead letters: {}", contents.events, contents.dead_letters);
    let hint = list_hint(name);
    let cause = format!("`{name}` is no longer queued, but schema {} is not empty ({counts}); {hint}", queue.schema());
    Some(Problem::new(Code::QueueStranded, cause))
}

fn renamed_problem(name: &str) -> Problem {
    let cause = format!(
        "this configuration renames the queued destination `{name}`, so it could not deliver the queue; keep the \
         name until the queue has been turned off and is empty"
    );
    Problem::new(Code::QueueStuck, cause)
}

/// Names the command that lists a queue's events.
fn list_hint(queue: &str) -> String {
    command_line::with_outbox("see `outbox-relay events list`", queue)
}
