//! Sends a group of messages on one channel and waits for their confirms.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use lapin::options::BasicPublishOptions;
use lapin::types::ShortString;
use lapin::{Channel, Confirmation};
use outbox_core::Outcome;
use tokio::time::{Instant, interval, sleep_until};

use crate::config::RabbitMqConfig;
use crate::connection::Session;
use crate::encode::Message;
use crate::response::{Response, Responses, WaitEnd};

/// How often to check whether the broker has blocked the connection. lapin exposes this only as a status flag.
const BLOCKED_POLL: Duration = Duration::from_millis(100);
/// How long to keep waiting after the broker blocks the connection. Messages that it had already read can still be
/// confirmed.
const BLOCKED_GRACE: Duration = Duration::from_millis(500);

/// Sends a group of messages and returns one outcome for each, in order.
///
/// The channel returns to the pool only if every message was acked or nacked. Otherwise it is dropped, so that a late
/// confirm cannot be attributed to a later message.
///
/// # Cancel safety
/// Dropping the future drops the channel. Messages already sent may still be delivered.
pub(crate) async fn transmit(
    session: &Session,
    channel: Channel,
    exchange: &ShortString,
    messages: &[Message],
    config: &RabbitMqConfig,
) -> Vec<Outcome> {
    let (mut responses, unsent) = (Responses::new(messages.len()), AtomicUsize::new(0));
    let mut waiting = FuturesUnordered::new();
    for (index, message) in messages.iter().enumerate() {
        if !channel.status().connected() {
            break;
        }
        responses.sent(index);
        let mut publish = Box::pin(publish(session, &unsent, &channel, exchange.clone(), index, message));
        // The first poll assigns the delivery tag and queues the frames, so the whole group is pipelined before any
        // confirm is awaited.
        match poll_once(publish.as_mut()).await {
            Poll::Ready((index, result)) => responses.record(index, result),
            Poll::Pending => waiting.push(publish),
        }
    }

    let deadline = Instant::now() + config.confirm_timeout;
    let mut tick = interval(BLOCKED_POLL);
    let mut blocked_at: Option<Instant> = None;
    let mut end = loop {
        tokio::select! {
            next = waiting.next() => match next {
                Some((index, result)) => responses.record(index, result),
                None => break WaitEnd::Complete,
            },
            () = sleep_until(deadline) => break WaitEnd::TimedOut,
            _ = tick.tick() => {
                let since = session.blocked().then(|| blocked_at.unwrap_or_else(Instant::now));
                blocked_at = since;
                if since.is_some_and(|since| since.elapsed() >= BLOCKED_GRACE) {
                    break WaitEnd::Blocked;
                }
            }
        }
    };
    // After a timeout, check whether the broker still responds; if so, only a queue is unresponsive. On a slow link,
    // the check waits behind the messages just sent, so their confirms may arrive in the meantime and are polled below.
    if end == WaitEnd::TimedOut && session.check_exchange(config, unsent.load(Ordering::Relaxed)).await.is_ok() {
        end = WaitEnd::QueueUnresponsive;
    }
    let waiting = scan(waiting.into_iter().collect(), |index, result| responses.record(index, result));
    responses.mark_trusted();
    drop(scan(waiting, |index, result| responses.record(index, result)));

    if responses.complete() && end == WaitEnd::Complete {
        session.release_channel(channel);
    }
    responses.outcomes(messages, end, config)
}

type Published = (usize, lapin::Result<Confirmation>);

async fn publish(
    session: &Session,
    group_unsent: &AtomicUsize,
    channel: &Channel,
    exchange: ShortString,
    index: usize,
    message: &Message,
) -> Published {
    let unsent = session.unsent(group_unsent);
    let options = BasicPublishOptions { mandatory: true, immediate: false };
    let sent = channel.basic_publish(
        exchange,
        message.routing_key.clone(),
        options,
        &message.body,
        message.properties.clone(),
    );
    let sent = sent.await;
    drop(unsent);
    match sent {
        Ok(confirm) => (index, confirm.await.inspect(|_| session.record_confirm())),
        Err(error) => (index, Err(error)),
    }
}

async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
    std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await
}

/// Polls each future once, records the finished ones and returns those still pending.
///
/// One poll is enough to advance a future through both the write and the confirm if both have completed.
fn scan<F>(futures: Vec<Pin<Box<F>>>, mut record: impl FnMut(usize, lapin::Result<Confirmation>)) -> Vec<Pin<Box<F>>>
where
    F: Future<Output = Published>,
{
    let mut pending = Vec::new();
    for mut future in futures {
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready((index, result)) => record(index, result),
            Poll::Pending => pending.push(future),
        }
    }
    pending
}

impl From<lapin::Result<Confirmation>> for Response {
    fn from(result: lapin::Result<Confirmation>) -> Self {
        match result {
            Ok(Confirmation::Ack(returned)) => Self::Ack(returned.map(Into::into)),
            Ok(Confirmation::Nack(returned)) => Self::Nack(returned.map(Into::into)),
            // This should not occur in confirm mode. It is treated as a missing confirm.
            Ok(Confirmation::NotRequested) => Self::None,
            Err(error) => Self::Error(error),
        }
    }
}
