//! Publishes several events of an aggregate at once, as one [batch](crate::batch) per stream.
//!
//! An aggregate's first event that a batch did not store is sent again as an ordinary message, which yields its exact error.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::{join, join_all};
use outbox_core::{Envelope, PublishError, PublishReport, Receipt};
use tokio::time::{Instant, timeout_at};

use super::{Ended, NatsPublisher};
use crate::batch::{Ending, Progress, Support};
use crate::batch_streams::Known;
use crate::encode::Message;
use crate::error::Fault;
use crate::session::Session;
use crate::waiting::{Awaits, Reply};

struct Item {
    index: usize,
    message: Message,
    /// Whether it is its aggregate's first event in the call.
    is_first: bool,
}

#[derive(Default)]
struct Plan {
    ordinary: Vec<(usize, Message)>,
    batches: HashMap<Arc<str>, Vec<Item>>,
    /// Batches of one message, which find out whether a subject's stream accepts batches.
    trials: Vec<Vec<Item>>,
}

/// One call of `publish_in_order`.
#[derive(Clone, Copy)]
pub(super) struct OrderedCall<'a> {
    pub(super) publisher: &'a NatsPublisher,
    pub(super) session: &'a Session,
    pub(super) events: &'a [Envelope],
    /// No message is sent after this.
    pub(super) turn_by: Instant,
}

impl OrderedCall<'_> {
    pub(super) async fn run(self) -> PublishReport {
        let Self { publisher, session, events, turn_by } = self;
        let mut report = PublishReport::unfilled(events.len());
        let Plan { ordinary, batches, trials } = self.plan(&mut report);
        publisher.fresh.remove(events);
        let batches = batches.into_values().chain(trials).map(|items| self.publish_batch(items));
        let (mut ended, batched) = join(publisher.publish_each(session, ordinary, turn_by), join_all(batches)).await;
        ended.extend(batched.into_iter().flatten());
        publisher.settle(session, events, ended, &mut report).await;
        report
    }

    /// Decides how each event is sent, and reports those that are not.
    fn plan(self, report: &mut PublishReport) -> Plan {
        let Self { publisher, session, events, .. } = self;
        let mut plan = Plan::default();
        // The stream whose batch an aggregate's next event may join.
        let mut streams: HashMap<_, Option<Arc<str>>> = HashMap::new();
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let previous = streams.insert(aggregate, None);
            let encoded =
                if previous == Some(None) { Err(PublishError::deferred()) } else { publisher.encoder.encode(event) };
            let message = match encoded {
                Ok(message) => message,
                Err(error) => {
                    report.set(index, Err(error));
                    continue;
                }
            };
            let can_batch = session.receives_batch_replies() && message.bytes() <= session.max_payload();
            let known = if can_batch { publisher.batch_streams.get(&message.subject) } else { Known::Unsupported };
            let has_room = |stream| plan.batches.get(stream).map_or(0, Vec::len) < publisher.config.max_in_flight;
            let is_first = previous.is_none();
            let may_join = |stream: &Arc<str>| match &previous {
                None => publisher.fresh.contains(event),
                Some(previous) => previous.as_ref() == Some(stream),
            };
            match &known {
                Known::Stream(stream) if may_join(stream) && has_room(stream) => {
                    plan.batches.entry(Arc::clone(stream)).or_default().push(Item { index, message, is_first });
                    streams.insert(aggregate, Some(Arc::clone(stream)));
                }
                Known::Untried if is_first => plan.trials.push(vec![Item { index, message, is_first }]),
                _ if is_first => plan.ordinary.push((index, message)),
                _ => report.set(index, Err(PublishError::deferred())),
            }
        }
        plan
    }

    async fn publish_batch(self, mut items: Vec<Item>) -> Vec<(usize, Ended)> {
        let Self { publisher, session, events, turn_by } = self;
        let result = self.send_batch(&mut items).await;
        let Ending { stored, duplicate, support } = result.clone().unwrap_or(Ending::unacknowledged(Support::Unknown));
        // A batch that ends early may have met a subject that has moved to another stream.
        if items.len() == 1 || !matches!(support, Support::Stream(_)) {
            items.iter().for_each(|item| publisher.batch_streams.learn(&item.message.subject, &support));
        } else if let Some(item) = items.get(stored).filter(|_| stored > 0) {
            publisher.batch_streams.learn(&item.message.subject, &Support::Unknown);
        }
        let receipt = if duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
        let (mut ended, mut again) = (Vec::with_capacity(items.len()), Vec::new());
        for (position, Item { index, message, is_first }) in items.into_iter().enumerate() {
            let outcome = match result {
                _ if position < stored => Ended::Known(Ok(receipt.clone())),
                Err(Fault::TimedOut) => Ended::Silent(message),
                Err(fault) => publisher.ended(fault, &message, session),
                Ok(_) if !is_first => Ended::Known(Err(PublishError::deferred())),
                // Another attempt would exceed the duration of a call.
                Ok(_) if Instant::now() > turn_by => Ended::Silent(message),
                Ok(_) => {
                    again.extend(publisher.encoder.encode(&events[index]).map(|message| (index, message)));
                    continue;
                }
            };
            ended.push((index, outcome));
        }
        ended.extend(publisher.publish_each(session, again, turn_by).await);
        ended
    }

    async fn send_batch(self, items: &mut [Item]) -> Result<Ending, Fault<'static>> {
        let Self { publisher, session, turn_by, .. } = self;
        let length = items.len();
        let permits = publisher.window.acquire_many(u32::try_from(length).unwrap_or(u32::MAX));
        let _permits = match timeout_at(turn_by, permits).await {
            Ok(Ok(permits)) if !publisher.is_closed() => permits,
            Ok(_) => return Err(Fault::Unreachable),
            Err(_) => return Err(Fault::WindowFull),
        };
        let mut wait = session.wait(&items[0].message.subject, Awaits::Batch(Progress::new(length)));
        let exchange = async {
            for (item, position) in items.iter_mut().zip(1..) {
                let sent = session.send_in_batch(&mut item.message, &wait, position, length).await;
                sent.map_err(|fault| if position == 1 { fault } else { Fault::Lost })?;
            }
            match wait.reply().await.ok_or(Fault::Lost)? {
                Reply::Batch(ending) => Ok(ending),
                _ => Ok(Ending::unacknowledged(Support::Unknown)),
            }
        };
        timeout_at(Instant::now() + publisher.config.confirm_timeout, exchange).await.unwrap_or(Err(Fault::TimedOut))
    }
}
