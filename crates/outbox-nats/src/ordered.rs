//! Publishes several events of an aggregate at once, as one [batch](crate::batch) per stream.
//!
//! An aggregate's first event that a batch did not store is sent again as an ordinary message, which yields its exact error.

mod aggregates;
mod streams;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::{join, join_all};
use outbox_core::{Envelope, PublishError, PublishReport, Receipt};
use tokio::time::{Instant, timeout_at};

use self::aggregates::Fresh;
use self::streams::{BatchStreams, Known};
use crate::batch::{Ending, Progress, Support};
use crate::config::NatsConfig;
use crate::connection::{Awaits, Reply, Session};
use crate::encode::{Encoder, Message};
use crate::error::Fault;
use crate::transmit::{Ended, Transmitter};

/// Tracks, across calls, which aggregates and subjects may be batched.
#[derive(Debug, Default)]
pub(crate) struct BatchState {
    batch_streams: BatchStreams,
    fresh: Fresh,
}

impl BatchState {
    /// Whether the event may be sent in a batch. The subject is rendered only if the other conditions hold.
    pub(crate) fn can_batch<'a>(&self, event: &Envelope, subject: impl FnOnce() -> Cow<'a, str>) -> bool {
        !self.batch_streams.are_unsupported()
            && self.fresh.contains(event)
            && self.batch_streams.get(&subject()) != Known::Unsupported
    }

    /// Makes the events' aggregates ineligible for batching until their results are known.
    pub(crate) fn before_send(&self, events: &[Envelope]) {
        self.fresh.remove(events);
    }

    /// Makes an aggregate eligible for batching if all of its results report a newly stored event.
    pub(crate) fn after_send(&self, events: &[Envelope], ended: &[(usize, Ended)]) {
        if !self.batch_streams.are_unsupported() {
            let events_where = |is_new: bool| {
                let matching = ended.iter().filter(move |(_, ended)| {
                    matches!(ended, Ended::Known(Ok(Receipt { duplicate: false, .. }))) == is_new
                });
                matching.map(|(index, _)| &events[*index])
            };
            self.fresh.insert(events_where(true));
            self.fresh.remove(events_where(false));
        }
    }
}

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
pub(crate) struct OrderedCall<'a> {
    pub(crate) config: &'a NatsConfig,
    pub(crate) encoder: &'a Encoder,
    pub(crate) transmitter: &'a Transmitter,
    pub(crate) state: &'a BatchState,
    pub(crate) session: &'a Session,
    pub(crate) events: &'a [Envelope],
    /// No message is sent after this.
    pub(crate) turn_by: Instant,
}

impl OrderedCall<'_> {
    pub(crate) async fn run(self) -> PublishReport {
        let Self { transmitter, state, session, events, turn_by, .. } = self;
        let mut report = PublishReport::unfilled(events.len());
        let Plan { ordinary, batches, trials } = self.plan(&mut report);
        state.before_send(events);
        let batches = batches.into_values().chain(trials).map(|items| self.publish_batch(items));
        let (mut ended, batched) = join(transmitter.publish_each(session, ordinary, turn_by), join_all(batches)).await;
        ended.extend(batched.into_iter().flatten());
        state.after_send(events, &ended);
        transmitter.report(session, ended, &mut report).await;
        report
    }

    /// Decides how each event is sent, and reports those that are not.
    fn plan(self, report: &mut PublishReport) -> Plan {
        let Self { config, encoder, state, session, events, .. } = self;
        let mut plan = Plan::default();
        // The stream whose batch an aggregate's next event may join.
        let mut streams: HashMap<_, Option<Arc<str>>> = HashMap::new();
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let previous = streams.insert(aggregate, None);
            let encoded = if previous == Some(None) { Err(PublishError::deferred()) } else { encoder.encode(event) };
            let message = match encoded {
                Ok(message) => message,
                Err(error) => {
                    report.set(index, Err(error));
                    continue;
                }
            };
            let can_batch = session.receives_batch_replies() && message.bytes() <= session.max_payload();
            let known = if can_batch { state.batch_streams.get(&message.subject) } else { Known::Unsupported };
            let has_room = |stream| plan.batches.get(stream).map_or(0, Vec::len) < config.max_in_flight;
            let is_first = previous.is_none();
            let may_join = |stream: &Arc<str>| match &previous {
                None => state.fresh.contains(event),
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
        let Self { encoder, transmitter, state, session, events, turn_by, .. } = self;
        let result = self.send_batch(&mut items).await;
        let Ending { stored, duplicate, support } = result.clone().unwrap_or(Ending::unacknowledged(Support::Unknown));
        // A batch that ends early may have met a subject that has moved to another stream.
        if items.len() == 1 || !matches!(support, Support::Stream(_)) {
            items.iter().for_each(|item| state.batch_streams.learn(&item.message.subject, &support));
        } else if let Some(item) = items.get(stored).filter(|_| stored > 0) {
            state.batch_streams.learn(&item.message.subject, &Support::Unknown);
        }
        let receipt = if duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
        let (mut ended, mut again) = (Vec::with_capacity(items.len()), Vec::new());
        for (position, Item { index, message, is_first }) in items.into_iter().enumerate() {
            let outcome = match result {
                _ if position < stored => Ended::Known(Ok(receipt.clone())),
                Err(Fault::TimedOut) => Ended::Silent(message),
                Err(fault) => transmitter.ended(fault, &message, session),
                Ok(_) if !is_first => Ended::Known(Err(PublishError::deferred())),
                // Another attempt would exceed the duration of a call.
                Ok(_) if Instant::now() > turn_by => Ended::Silent(message),
                Ok(_) => {
                    again.extend(encoder.encode(&events[index]).map(|message| (index, message)));
                    continue;
                }
            };
            ended.push((index, outcome));
        }
        ended.extend(transmitter.publish_each(session, again, turn_by).await);
        ended
    }

    async fn send_batch(self, items: &mut [Item]) -> Result<Ending, Fault<'static>> {
        let Self { config, transmitter, session, turn_by, .. } = self;
        let length = items.len();
        let _permits = transmitter.reserve_batch(length, turn_by).await?;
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
        timeout_at(Instant::now() + config.confirm_timeout, exchange).await.unwrap_or(Err(Fault::TimedOut))
    }
}
