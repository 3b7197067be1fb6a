//! `replay --into`: backfills a new destination, by sending it a route's past events before any new ones.
//!
//! The destination must have `queue = true`. Relays copy live events into its queue.
//!
//! 1. Pause the queue, so that it delivers nothing.
//! 2. Wait until the relays that have the new destination are deployed and fill the queue. From then on, every event of
//!    the route is in the history or in the queue.
//! 3. Copy the history into the queue. The copies get row IDs below those of the live events, so they are sent first.
//! 4. Resume the queue.
//!
//! If the destination has already received live events, the backfill is late: past events then follow newer ones.
//!
//! Backfilled events keep their creation time, so alerts about old events fire until they are delivered.

use std::time::Duration;

use outbox_core::rfc3339_micros;
use outbox_pg::queues::Queue;

use crate::admin::escape::{excerpt, one_line};
use crate::admin::failure::CommandError;
use crate::admin::{Action, AdminService, BACKFILL_REASON, Change, RouteChange};
use crate::cli::bulk::change::{BulkChange, ResumeHint, os_user, run_to_end};
use crate::cli::print::output::{Output, print};
use crate::cli::print::program;
use crate::cli::settings::{Outbox, for_admin};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Backfills the destination called `name`. `allows_late` is the flag `--late`.
pub(crate) async fn run(
    outbox_admin: AdminService,
    outbox: &Outbox,
    name: &str,
    mut bulk: BulkChange,
    allows_late: bool,
    output: Output,
) -> Result<(), CommandError> {
    let Some(queue) = outbox.queues.iter().find(|queue| queue.name() == name) else { return Err(not_queued(name)) };
    let Some(destination) = outbox.destination(name) else { return Err(not_queued(name)) };
    let route = &destination.route;
    if outbox.history.is_none() {
        return Err(CommandError::Usage("--into: history.keep is off, so there are no past events".to_owned()));
    }

    direct_into_queue(&mut bulk.change, &route.name, queue);
    bulk.change.validate(Action::Replay)?;

    // The destination gets even the events that it has already received.
    if output == Output::Text {
        eprintln!("note: only `{name}` gets these events; it repeats the effects of any that it has had");
    }
    if bulk.change.dry_run {
        let affected = run_to_end(outbox_admin, Action::Replay, bulk, ResumeHint::Omit).await?.affected;
        return report(output, &format!("{affected} would be sent to {name}"), affected);
    }

    let queue_admin = for_admin::admin_for_operator(&outbox.outbox_of_queue(queue));
    let mut backfill = Backfill { queue_admin, queue, allows_late };
    Box::pin(backfill.run(outbox_admin, bulk, route.lease, output)).await
}

/// Makes a replay select only the events of `route`, and send the copies to `queue` instead of back to the outbox.
fn direct_into_queue(change: &mut Change, route: &str, queue: &Queue) {
    change.filter.route = Some(route.to_owned());
    // `--all` cannot be combined with a filter.
    change.filter.all = false;
    change.into = Some(queue.schema().clone());
}

/// The steps of a backfill into one queue.
struct Backfill<'a> {
    queue_admin: AdminService,
    queue: &'a Queue,
    allows_late: bool,
}

impl Backfill<'_> {
    /// Runs the steps and prints the result. `lease` is how long a relay may go on publishing the route after it was
    /// last heard from.
    async fn run(
        &mut self,
        outbox_admin: AdminService,
        bulk: BulkChange,
        lease: Duration,
        output: Output,
    ) -> Result<(), CommandError> {
        let name = self.queue.name();
        self.check_set_up().await?;
        self.check_not_late().await?;

        let resumes_afterwards = self.pause().await?;
        let affected = Box::pin(self.copy_when_ready(outbox_admin, bulk, lease)).await.map_err(|error| {
            error.context(&format!("`{name}` stays paused until you repeat this command or resume it"))
        })?;

        let text = if resumes_afterwards {
            self.resume().await?;
            format!("{affected} will be sent to {name}")
        } else {
            format!("{affected} will be sent to {name} after {}", resume_command(self.queue))
        };
        report(output, &text, affected)
    }

    async fn check_set_up(&mut self) -> Result<(), CommandError> {
        if self.queue_admin.queues().has_been_set_up(self.queue).await? {
            return Ok(());
        }

        let name = self.queue.name();
        Err(CommandError::Failed(format!("the queue of `{name}` is not set up; run `outbox-relay migrate up`")))
    }

    /// Fails if the destination has received live events, unless `--late` allows that.
    async fn check_not_late(&mut self) -> Result<(), CommandError> {
        if self.allows_late || !self.queue_admin.queues().has_delivered(self.queue).await? {
            return Ok(());
        }

        Err(CommandError::Failed(format!(
            "`{}` has already received live events, so past events would arrive after newer ones; --late allows that",
            self.queue.name()
        )))
    }

    /// Pauses the queue's one route, which has the queue's name, unless it is paused already.
    ///
    /// Returns whether the pause is that of this command, or of an earlier run of it that did not finish. Otherwise an
    /// operator has paused or resumed the queue, and so decides when it resumes.
    async fn pause(&mut self) -> Result<bool, CommandError> {
        let reason = Some(BACKFILL_REASON.to_owned());
        let change = RouteChange { route: self.queue.name().to_owned(), paused: true, reason, actor: os_user() };
        self.queue_admin.store_route_change(change).await?;

        // An existing pause keeps its reason, so the stored reason shows whose pause is in effect.
        let routes = self.queue_admin.list_routes().await?.items;
        let pause = routes.iter().find(|route| route.name == self.queue.name()).and_then(|route| route.pause.as_ref());
        Ok(pause.is_some_and(|pause| pause.reason == BACKFILL_REASON))
    }

    /// Waits until the queue is active and paused, and then copies the history into it. Returns the number of events.
    async fn copy_when_ready(
        &mut self,
        mut outbox_admin: AdminService,
        mut bulk: BulkChange,
        lease: Duration,
    ) -> Result<u64, CommandError> {
        await_activation(&mut outbox_admin, self.queue).await?;
        self.await_all_relays_paused().await?;

        // Check again, because a relay may have delivered live events before it noticed the pause.
        self.check_not_late().await?;

        // Every event that was published after the cutoff is in the queue already. A late backfill copies those too:
        // the destination may have received them, and must still end on each aggregate's latest event.
        if !self.allows_late {
            // The cutoff is one lease after the queue became active, or now if that is earlier. For that long, a relay
            // that lacks this destination may have gone on publishing without filling the queue.
            let cutoff = outbox_admin.queues().read_backfill_end(lease).await?;
            bulk.change.until = Some(rfc3339_micros(cutoff));
        }

        let outcome = run_to_end(outbox_admin, Action::Replay, bulk, ResumeHint::Omit).await?;
        Ok(outcome.affected)
    }

    /// Waits until every relay has paused the queue.
    ///
    /// A running relay reads the queue in the order of row IDs, and is already past the low IDs that the copies get.
    /// Only a pause makes it start from the beginning again.
    async fn await_all_relays_paused(&mut self) -> Result<(), CommandError> {
        loop {
            // This waits only for a limited time, and then returns warnings if the pause has not taken effect.
            let warnings = self.queue_admin.await_pause(self.queue.name()).await?;
            let Some(warning) = warnings.first() else { return Ok(()) };

            eprintln!("waiting for the pause to take effect: {}", one_line(warning));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn resume(&mut self) -> Result<(), CommandError> {
        let route = self.queue.name().to_owned();
        let reason = Some("backfill complete".to_owned());
        self.queue_admin.store_route_change(RouteChange { route, paused: false, reason, actor: os_user() }).await?;
        Ok(())
    }
}

/// Waits until the queue is active, which means that relays copy live events into it.
async fn await_activation(outbox_admin: &mut AdminService, queue: &Queue) -> Result<(), CommandError> {
    let mut has_announced = false;

    loop {
        let queues = outbox_admin.queues().list_recorded().await?;
        if queues.iter().any(|recorded| recorded.queue == *queue && recorded.is_active) {
            return Ok(());
        }

        if !has_announced {
            has_announced = true;
            eprintln!("`{}` is paused; waiting until the relays run with this destination", queue.name());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn resume_command(queue: &Queue) -> String {
    let route = queue.name();
    program::add_flags_for_outbox(&format!("`outbox-relay routes resume {route}`"), queue.name())
}

fn not_queued(name: &str) -> CommandError {
    let name = excerpt(name);
    CommandError::Usage(format!("--into: the configuration has no destination `{name}` with `queue = true`"))
}

fn report(output: Output, text: &str, affected: u64) -> Result<(), CommandError> {
    print(output, text, &serde_json::json!({ "affected": affected }))
}
