//! `run --until-idle`: publishes what is due and exits.
//!
//! A relay is idle once it has published every event that was committed before the run, except those that wait for a
//! due time or for an operator.
//!
//! The command runs one relay for the main outbox, and another for each destination's queue. All run at the same time,
//! but each first waits until events are no longer being copied to it. Capture copies events into the main outbox, and
//! the main relay copies them into the queues.
//!
//! Outages are retried until the timeout, and stopping can take another `relay.shutdown_grace`. Retention runs once.
//!
//! Overlapping runs are safe, but slower. Say cron starts a run while the previous one is still working. The new run
//! publishes its share. It then waits 1.5 times `relay.lease`, by default 22.5 s, in case the other has crashed.
//!
//! - **Webhooks.** An ambiguous failure, such as HTTP 500, is retried until the timeout. `blame_after` starts again
//!   with each run. Set it below the timeout if such events should use attempts.
//! - **Capture.** The run first waits for capture to catch up, which can take `capture.idle_checkpoint`.
//! - **Queued destinations.** Their queues are delivered after the outbox, or once half of the timeout has passed. Keep
//!   `queue = true` until a run has emptied the queue.

use std::time::Duration;

use futures_util::future::join_all;
use outbox_pg::queues::Queue;
use outbox_pg::wal::{CaptureAdmin, CaptureErrorKind};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::drain::{Copying, drain};
use super::traces::Tracer;
use super::{invalid_config, relay_builder, signals};
use crate::PgRelay;
use crate::admin::failure::CommandError;
use crate::cli::brokers::Transforms;
use crate::cli::settings::{Settings, for_admin, format_duration, warnings};

/// The delay before asking capture for its position again after an outage.
const CAPTURE_RETRY: Duration = Duration::from_secs(1);

/// Runs the relays until they are idle, and fails with `NotIdle` if due events are left. It starts no admin server,
/// because another run or a permanent relay may be using the port.
pub(crate) async fn run(settings: &Settings, transforms: &Transforms, timeout: Duration) -> Result<(), CommandError> {
    check_supported(settings)?;

    let signal = signals::shutdown_token()?;
    let tracer = Tracer::start(settings.traces.as_ref())?;
    let relays = Relays::build(settings, &tracer, transforms)?;

    tracing::info!(relay = settings.relay_name, timeout = format_duration(timeout), "publishing until idle");
    for warning in warnings::all(settings) {
        tracing::warn!("{warning}");
    }

    // Here and below, `Box::pin` keeps a large future off the stack.
    let run = Run { settings, signal, timeout, main_relay_done: CancellationToken::new() };
    let draining_main = Box::pin(run.drain_main(relays.main));
    let draining_queues = join_all(relays.queues.into_iter().map(|queue_relay| run.drain_queue(queue_relay)));
    let (main_result, queue_results) = tokio::join!(draining_main, draining_queues);
    tracer.finish().await;

    main_result?;
    queue_results.into_iter().collect()
}

fn check_supported(settings: &Settings) -> Result<(), CommandError> {
    if settings.tenant_discovery.is_some() {
        let text = "--until-idle: serves one outbox, so it cannot be used with `[outboxes]`";
        return Err(CommandError::Usage(text.to_owned()));
    }

    if settings.outboxes.iter().any(|outbox| outbox.consumer().is_some()) {
        let text = "--until-idle: cannot be used with `[[consumer]]`, because a broker does not show when it is empty";
        return Err(CommandError::Usage(text.to_owned()));
    }
    Ok(())
}

struct Relays {
    main: PgRelay,
    queues: Vec<QueueRelay>,
}

struct QueueRelay {
    queue: Queue,
    relay: PgRelay,
}

impl Relays {
    fn build(settings: &Settings, tracer: &Tracer, transforms: &Transforms) -> Result<Self, CommandError> {
        let builder =
            relay_builder(settings, settings.default_outbox(), tracer, transforms)?.with_database_metrics(false);

        let mut queues = Vec::new();
        for (queue, queue_builder) in builder.queue_relays().map_err(|error| CommandError::failed(&error))? {
            queues.push(QueueRelay { queue, relay: queue_builder.build().map_err(invalid_config)? });
        }

        let main = builder.build_main_relay().map_err(invalid_config)?;
        Ok(Self { main, queues })
    }
}

/// What the relays of one run share.
struct Run<'a> {
    settings: &'a Settings,
    /// Cancelled by a shutdown signal.
    signal: CancellationToken,
    timeout: Duration,
    /// Serves as a latch and stops nothing. It is cancelled when the main relay has finished, even with an error.
    main_relay_done: CancellationToken,
}

impl Run<'_> {
    async fn drain_main(&self, relay: PgRelay) -> Result<(), CommandError> {
        let _done_on_drop = self.main_relay_done.drop_guard_ref();

        let admin = for_admin::admin_with_relay_login(self.settings.default_outbox());
        Box::pin(drain(relay, admin, await_capture(self.settings), &self.signal, self.timeout)).await
    }

    async fn drain_queue(&self, queue_relay: QueueRelay) -> Result<(), CommandError> {
        let QueueRelay { queue, relay } = queue_relay;
        let admin = for_admin::admin_with_relay_login(&self.settings.default_outbox().outbox_of_queue(&queue));

        let drained = Box::pin(drain(relay, admin, self.await_main_relay(), &self.signal, self.timeout)).await;
        drained.map_err(|error| error.context(&format!("queue `{}`", queue.name())))
    }

    /// Waits until the main relay has stopped filling the queues.
    async fn await_main_relay(&self) -> Copying {
        // All relays start together and have the same timeout. If the main relay never becomes idle, a queue that
        // waited for it would have no time left to publish, so it waits for only half of the timeout.
        match tokio::time::timeout(self.timeout / 2, self.main_relay_done.cancelled()).await {
            Ok(()) => Copying::Complete,
            // `drain_queue` puts the queue's name before this.
            Err(_) => Copying::Incomplete("the outbox was still filling it".to_owned()),
        }
    }
}

/// Waits until capture has copied everything that is committed, or needs an operator.
async fn await_capture(settings: &Settings) -> Copying {
    // With capture there always is a database, because the relay could not have been built without one.
    let (Some(capture), Some(database)) = (&settings.capture, &settings.database.pg) else { return Copying::Complete };
    let admin = match CaptureAdmin::new(database, capture) {
        Ok(admin) => admin,
        // The error starts with the name of a key, so this gives its full path, such as `capture.slot`.
        Err(error) => return Copying::Incomplete(format!("capture.{error}")),
    };

    loop {
        match admin.wait().await {
            Ok(()) => return Copying::Complete,
            Err(error) if error.kind() == CaptureErrorKind::Unavailable => sleep(CAPTURE_RETRY).await,
            Err(error) => return Copying::Incomplete(error.to_string()),
        }
    }
}
