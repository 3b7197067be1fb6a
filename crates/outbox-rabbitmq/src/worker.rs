//! The tasks that take jobs from the queue, send them on a channel and reply with their outcomes.
//!
//! The queue counts the running workers, so that a publish call knows whether to start another.

use std::sync::Arc;

use lapin::types::ShortString;
use outbox_core::{ErrorKind, Outcome, PublishError};
use tokio::sync::oneshot;

use crate::binding_watch::BindingWatch;
use crate::config::RabbitMqConfig;
use crate::connection::{ConnectionManager, blocked};
use crate::encode::{Message, rejected};
use crate::job_queue::{Job, JobQueue};
use crate::transmit::transmit;

/// Sends groups of jobs, one at a time, until the queue is empty. Each worker is a separate task, so cancelling a
/// publish call cannot leave a message half sent or a confirm unhandled.
pub(crate) struct Worker<'a> {
    shared: &'a Shared,
    /// Whether the queue has stopped counting this worker. If the task ends while this is `false`, because it panicked
    /// or its runtime shut down, `drop` tells the queue.
    deregistered: bool,
}

impl Worker<'_> {
    /// Starts a worker that the queue has already counted.
    pub(crate) fn spawn(shared: Arc<Shared>) {
        tokio::spawn(async move { Worker { shared: &shared, deregistered: false }.run().await });
    }

    async fn run(mut self) {
        while let Some(group) = self.shared.queue.take_group_or_deregister() {
            self.serve(group).await;
        }
        self.deregistered = true;
    }

    /// Sends the messages of several jobs together, and replies to each job with its own outcomes.
    async fn serve(&self, group: Vec<Job>) {
        let mut messages = Vec::new();
        let mut callers = Vec::new();
        for job in group {
            callers.push(Caller { message_count: job.messages.len(), reply: job.reply });
            messages.extend(job.messages);
        }

        let message_count = messages.len();
        let outcomes = match self.send(messages).await {
            Ok(outcomes) => outcomes,
            Err(error) => vec![Err(error); message_count],
        };

        // A topic that has failed could fail or delay its next group too, so have its next job sent alone.
        for outcome in &outcomes {
            if let Err(error) = outcome
                && let Some(topic) = error.topic()
            {
                self.shared.queue.isolate(topic);
            }
        }

        let mut remaining = outcomes.into_iter();
        for caller in callers {
            let own_outcomes = remaining.by_ref().take(caller.message_count).collect();
            // Sending fails only if the publish call was cancelled.
            let _ = caller.reply.send(own_outcomes);
        }
    }

    /// Returns one outcome for each message, in order. An error means that nothing was sent.
    async fn send(&self, messages: Vec<Message>) -> Result<Vec<Outcome>, PublishError> {
        let Shared { config, exchange, connections, bindings, .. } = self.shared;

        let session = connections.session(config).await?;
        if session.is_blocked() {
            return Err(blocked());
        }

        let missing_queues = bindings.missing_queues(&session, config).await?;

        // A message's headers must fit into one frame. The broker sets the frame size for each connection, so encoding
        // could not check it.
        let frame_max = session.frame_max();
        let mut checks = Vec::with_capacity(messages.len());
        let mut sendable = Vec::with_capacity(messages.len());
        for message in messages {
            let check = check_header_frame(&message, frame_max)
                .and_then(|()| missing_queues.check(config.exchange_type, message.routing_key.as_str()));
            if check.is_ok() {
                sendable.push(message);
            }
            checks.push(check);
        }

        let channel = session.acquire_channel(config).await?;
        let sent = transmit(&session, channel, exchange, &sendable, config).await;

        Ok(merge_outcomes(checks, sent))
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        if !self.deregistered {
            self.shared.queue.deregister_lost_worker();
        }
    }
}

/// The state that a publisher shares with its workers.
pub(crate) struct Shared {
    pub(crate) config: RabbitMqConfig,
    pub(crate) exchange: ShortString,
    pub(crate) connections: ConnectionManager,
    pub(crate) bindings: BindingWatch,
    pub(crate) queue: JobQueue,
}

/// A publish call that waits for the outcomes of one job.
struct Caller {
    message_count: usize,
    reply: oneshot::Sender<Vec<Outcome>>,
}

fn check_header_frame(message: &Message, frame_max: usize) -> Result<(), PublishError> {
    let bytes = message.header_frame_bytes;
    if bytes > frame_max {
        let detail = format!("headers and names take {bytes} bytes, the broker's frame_max allows {frame_max}");
        return Err(rejected(detail));
    }
    Ok(())
}

/// Puts the outcomes back in the order of the messages. `checks` has an entry for every message, and `sent` has
/// one for each message that passed its check.
fn merge_outcomes(checks: Vec<Result<(), PublishError>>, sent: Vec<Outcome>) -> Vec<Outcome> {
    let mut sent = sent.into_iter();
    let mut outcomes = Vec::with_capacity(checks.len());

    for check in checks {
        match check {
            Ok(()) => outcomes.push(sent.next().unwrap_or_else(missing_outcome)),
            Err(error) => outcomes.push(Err(error)),
        }
    }
    outcomes
}

fn missing_outcome() -> Outcome {
    Err(PublishError::new(ErrorKind::Unconfirmed, "no outcome was recorded for this event"))
}
