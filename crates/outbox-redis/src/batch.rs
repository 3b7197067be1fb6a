//! Divides a batch into groups of entries for one stream, sends them and reports each event's outcome.
//!
//! A Lua script appends the entries of a group in order, until one fails. Groups are sent in rounds, within which they
//! run concurrently and fail independently. An event that must not overtake an earlier one, but cannot join its group,
//! waits for a later round, which knows whether that group was stored.
//!
//! All rounds use one connection, and share one wait for the disk. The append-only file has their entries in the order
//! of the rounds, so a crash that loses its tail leaves a prefix of each aggregate's events.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use futures_util::future::{join, join_all};
use outbox_core::{BatchOrder, Envelope, ErrorKind, PublishError, PublishReport, Receipt, TopicError, TopicTemplate};
use tokio::time::Instant;

use crate::config::RedisConfig;
use crate::connection::Connection;
use crate::durability::wait_until_durable;
use crate::encode::Entry;
use crate::error::concerns_destination;
use crate::replicas::Replicas;
use crate::script::{self, Appended};

/// The maximum number of entries in a group. If one call of the script appends them all, the server is blocked for
/// about 15 ms. The number is also well below the 8,000 values that Lua's `unpack` can return.
const MAX_GROUP_ENTRIES: usize = 1000;
/// The maximum size of a group that has several entries.
const MAX_GROUP_BYTES: usize = 4 * 1024 * 1024;

/// The number of events from which a round chooses. Only their entries are in memory at a time.
const ROUND_EVENTS: usize = 2 * MAX_GROUP_ENTRIES;

/// How long a batch follows aggregates from one stream to another. Each change takes a round, so the batch could
/// otherwise time out.
const MAX_TIME_FOR_STREAM_CHANGES: Duration = Duration::from_millis(500);

/// An aggregate's type and ID.
type Aggregate<'a> = (&'a str, &'a str);

/// The events of one publish call. Each is identified by its index.
pub(crate) struct Batch<'a> {
    events: &'a [Envelope],
    order: BatchOrder,
    template: &'a TopicTemplate,
    config: &'a RedisConfig,

    /// The next round. It is empty only if no event is left to send.
    round: Round<'a>,
    /// The events that are left for later rounds, in order.
    unsent: VecDeque<usize>,
    /// The aggregates whose later events are deferred, because one has failed or was deferred, or time is short.
    stopped: HashSet<Aggregate<'a>>,
}

impl<'a> Batch<'a> {
    /// Plans the first round, and reports those of its events that are not sent.
    pub(crate) fn plan(
        events: &'a [Envelope],
        order: BatchOrder,
        template: &'a TopicTemplate,
        config: &'a RedisConfig,
        report: &mut PublishReport,
    ) -> Self {
        let unsent = (0..events.len()).collect();
        let mut batch =
            Self { events, order, template, config, round: Round::default(), unsent, stopped: HashSet::new() };
        batch.plan_round(Duration::ZERO, report);
        batch
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.round.groups.is_empty()
    }

    /// Reports `error` for every event that has no outcome yet.
    pub(crate) fn fail_remaining(&self, error: &PublishError, report: &mut PublishReport) {
        // `set` keeps an outcome that is already there.
        for index in 0..self.events.len() {
            report.set(index, Err(error.clone()));
        }
    }

    /// Sends all rounds and reports their outcomes. Returns an error if any group has failed, preferably one that
    /// concerns the whole destination. The caller must then pass it to [`Self::fail_remaining`].
    pub(crate) async fn send(
        &mut self,
        connection: &Connection,
        replicas: &Replicas,
        report: &mut PublishReport,
    ) -> Result<(), PublishError> {
        let config = self.config;

        // The question about the replicas goes just ahead of the first round, and shares its round trip.
        let counting = replicas.required(connection, config, ErrorKind::Unconfirmed);
        let (required, Sent { stored, errors }) = join(counting, self.send_rounds(connection, report)).await;

        // Stored events are confirmed only once they are as durable as configured.
        if !stored.is_empty() {
            wait_until_durable(connection, config, required?, ErrorKind::Unconfirmed).await?;
        }
        for (index, receipt) in stored {
            report.set(index, Ok(receipt));
        }

        match errors.into_iter().max_by_key(concerns_destination) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Sends all rounds, and reports the events that fail.
    async fn send_rounds(&mut self, connection: &Connection, report: &mut PublishReport) -> Sent {
        let config = self.config;
        let started = Instant::now();
        let mut stored = Vec::with_capacity(self.events.len());
        let mut errors = Vec::new();

        while !self.is_empty() {
            let groups = std::mem::take(&mut self.round).groups;
            let mut appends = Vec::with_capacity(groups.len());
            for group in &groups {
                appends.push(script::append(connection, config, &group.stream, &group.entries));
            }
            let results = join_all(appends).await;

            // Report failures at once, so that they keep their own errors if a later step fails or is cancelled.
            for (group, result) in groups.iter().zip(results) {
                group.collect_stored(&result, &mut stored);
                if let Some(error) = result.error {
                    for &index in group.indexes.iter().skip(result.stored) {
                        self.fail(index, error.clone(), report);
                    }
                    errors.push(error);
                }
            }

            // A timeout would leave even the stored events unconfirmed, so a slow batch ends these aggregates here.
            if started.elapsed() > config.timeout / 4 {
                let events = self.events;
                let sent = groups.iter().flat_map(|group| &group.indexes);
                self.stopped.extend(sent.map(|&index| aggregate_of(&events[index])));
            }

            if !errors.iter().any(concerns_destination) {
                self.plan_round(started.elapsed(), report);
            }
        }

        Sent { stored, errors }
    }

    /// Moves the first unsent events to the next round, which starts after the batch has taken this long.
    fn plan_round(&mut self, elapsed: Duration, report: &mut PublishReport) {
        // Without a wait to share, another batch costs no more than another round, and delays no other aggregate.
        let time_limit = MAX_TIME_FOR_STREAM_CHANGES.min(self.config.timeout / 4);
        let follows_stream_changes = self.config.wait_aof && elapsed < time_limit;

        let events = self.events;
        let mut placements = HashMap::new();
        let mut postponed = Vec::new();
        let mut considered = 0;
        while considered < ROUND_EVENTS || self.is_empty() {
            let Some(index) = self.unsent.pop_front() else { break };
            considered += 1;

            let aggregate = aggregate_of(&events[index]);
            let mut unordered = Placement::Anywhere;
            let latest = match self.order {
                BatchOrder::Any => &mut unordered,
                BatchOrder::PerAggregate if self.stopped.contains(&aggregate) => {
                    report.set(index, Err(PublishError::deferred()));
                    continue;
                }
                BatchOrder::PerAggregate => placements.entry(aggregate).or_insert(Placement::Anywhere),
            };

            match self.place(index, *latest, follows_stream_changes) {
                Ok(Placement::LaterRound) => {
                    *latest = Placement::LaterRound;
                    postponed.push(index);
                }
                Ok(placement) => *latest = placement,
                Err(error) => self.fail(index, error, report),
            }
        }

        for index in postponed.into_iter().rev() {
            self.unsent.push_front(index);
        }
    }

    /// Adds an event to the round if the placement of its `previous` event allows that, and returns its own placement.
    ///
    /// Groups fail independently, so an aggregate's events in one round must share a group.
    fn place(
        &mut self,
        index: usize,
        previous: Placement,
        follows_stream_changes: bool,
    ) -> Result<Placement, PublishError> {
        let required_group = match previous {
            Placement::Anywhere => None,
            Placement::Group(group) => Some(group),
            Placement::LaterRound => return Ok(Placement::LaterRound),
        };

        let events = self.events;
        let stream = stream_of(self.template, &events[index])
            .map_err(|error| PublishError::new(ErrorKind::Rejected, error.to_string()))?;
        let entry = Entry::new(&events[index], self.config)?;

        let group = match required_group {
            None => self.round.group_with_room(stream, &entry),
            Some(group) if self.round.groups[group].stream != stream => {
                return if follows_stream_changes { Ok(Placement::LaterRound) } else { Err(PublishError::deferred()) };
            }
            Some(group) if !self.round.groups[group].has_room(&entry) => return Ok(Placement::LaterRound),
            Some(group) => group,
        };
        self.round.groups[group].push(index, entry);
        Ok(Placement::Group(group))
    }

    /// Reports an event's failure, and stops its aggregate.
    fn fail(&mut self, index: usize, error: PublishError, report: &mut PublishReport) {
        let events = self.events;
        self.stopped.insert(aggregate_of(&events[index]));
        report.set(index, Err(error));
    }
}

/// The result of all rounds of a batch.
struct Sent {
    /// The index and the receipt of each stored event.
    stored: Vec<(usize, Receipt)>,
    /// The error of each group that failed.
    errors: Vec<PublishError>,
}

fn aggregate_of(event: &Envelope) -> Aggregate<'_> {
    (event.aggregate_type.as_str(), event.aggregate_id.as_str())
}

/// Renders an event's stream name, without allocating if the template is static.
pub(crate) fn stream_of<'a>(template: &'a TopicTemplate, event: &Envelope) -> Result<Cow<'a, str>, TopicError> {
    if template.is_static() { Ok(Cow::Borrowed(template.as_str())) } else { template.render(event).map(Cow::Owned) }
}

/// Entries for one stream, which the server stores in order until one fails.
struct Group<'a> {
    stream: Cow<'a, str>,
    entries: Vec<Entry<'a>>,
    /// Each entry's index in the batch.
    indexes: Vec<usize>,
    bytes: usize,
}

impl<'a> Group<'a> {
    fn has_room(&self, entry: &Entry<'_>) -> bool {
        self.entries.len() < MAX_GROUP_ENTRIES && self.bytes + entry.bytes() <= MAX_GROUP_BYTES
    }

    fn push(&mut self, index: usize, entry: Entry<'a>) {
        self.bytes += entry.bytes();
        self.entries.push(entry);
        self.indexes.push(index);
    }

    /// Adds the index and the receipt of each stored entry.
    fn collect_stored(&self, result: &Appended, stored: &mut Vec<(usize, Receipt)>) {
        for (position, index) in self.indexes.iter().take(result.stored).enumerate() {
            let is_duplicate = result.duplicates.binary_search(&position).is_ok();
            let receipt = if is_duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
            stored.push((*index, receipt));
        }
    }
}

/// The groups that are sent together. A group is identified by its position in `groups`.
#[derive(Default)]
struct Round<'a> {
    groups: Vec<Group<'a>>,
    /// The newest group of each stream.
    newest_groups: HashMap<Cow<'a, str>, usize>,
}

impl<'a> Round<'a> {
    /// Returns the stream's newest group, or starts another if that is full.
    fn group_with_room(&mut self, stream: Cow<'a, str>, entry: &Entry<'_>) -> usize {
        if let Some(&newest) = self.newest_groups.get(&*stream)
            && self.groups[newest].has_room(entry)
        {
            return newest;
        }

        let group = self.groups.len();
        self.newest_groups.insert(stream.clone(), group);
        self.groups.push(Group { stream, entries: Vec::new(), indexes: Vec::new(), bytes: 0 });
        group
    }
}

/// Where an aggregate's latest event has gone, which is also where its next one must go.
#[derive(Clone, Copy)]
enum Placement {
    /// The aggregate has no event in this round.
    Anywhere,
    Group(usize),
    LaterRound,
}

#[cfg(test)]
mod tests {
    use outbox_core::{EventId, NewEvent, Payload};

    use super::*;

    /// The indexes of each group of each round, and of the deferred events.
    type Plan = (Vec<Vec<Vec<usize>>>, Vec<usize>);

    /// Plans events given as aggregate and stream. Each round after the first starts at `elapsed`.
    fn plan(events: &[(&str, &str)], order: BatchOrder, elapsed: Duration) -> Plan {
        let events: Vec<_> = events
            .iter()
            .map(|(aggregate, stream)| NewEvent::new("order", *aggregate, *stream, Payload::raw_json("{}")))
            .map(|event| Envelope::new(1, EventId::from_uuid(uuid::Uuid::now_v7()), event))
            .collect();
        let config = RedisConfig::new("redis://localhost", "{event_type}");
        let (_, template) = config.validate().unwrap();
        let mut report = PublishReport::unfilled(events.len());

        let mut batch = Batch::plan(&events, order, &template, &config, &mut report);
        let mut rounds = Vec::new();
        while !batch.is_empty() {
            let groups = std::mem::take(&mut batch.round).groups;
            rounds.push(groups.into_iter().map(|group| group.indexes).collect());
            batch.plan_round(elapsed, &mut report);
        }

        let outcomes = report.into_outcomes(events.len());
        let deferred = (0..events.len()).filter(|at| outcomes[*at].as_ref().is_err_and(PublishError::is_deferred));
        (rounds, deferred.collect())
    }

    #[test]
    fn ordered_aggregate_needs_a_round_for_each_stream_until_the_time_is_up() {
        let events = [("a", "x"), ("b", "y"), ("a", "x"), ("a", "y"), ("a", "x"), ("b", "y")];
        let first = vec![vec![0, 2], vec![1, 5]];

        let in_time = plan(&events, BatchOrder::PerAggregate, Duration::ZERO);
        assert_eq!(in_time, (vec![first.clone(), vec![vec![3]], vec![vec![4]]], vec![]));
        let late = plan(&events, BatchOrder::PerAggregate, MAX_TIME_FOR_STREAM_CHANGES);
        assert_eq!(late, (vec![first, vec![vec![3]]], vec![4]));

        let unordered = plan(&events, BatchOrder::Any, Duration::ZERO);
        assert_eq!(unordered, (vec![vec![vec![0, 2, 4], vec![1, 3, 5]]], vec![]));
    }

    #[test]
    fn ordered_aggregate_never_spans_two_groups_of_a_round() {
        let mut events = vec![("a", "x"); MAX_GROUP_ENTRIES];
        events.extend([("b", "x"), ("a", "x")]);
        let (rounds, deferred) = plan(&events, BatchOrder::PerAggregate, MAX_TIME_FOR_STREAM_CHANGES);

        let first: Vec<Vec<usize>> = vec![(0..MAX_GROUP_ENTRIES).collect(), vec![MAX_GROUP_ENTRIES]];
        assert_eq!(rounds, [first, vec![vec![MAX_GROUP_ENTRIES + 1]]]);
        assert!(deferred.is_empty());
    }
}
