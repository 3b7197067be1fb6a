//! Divides a batch into groups of entries for one stream, sends them and reports each event's outcome.
//!
//! A *group* is the unit of sending: entries for one stream, which a Lua script appends in order until one fails. All
//! groups are sent concurrently, and fail independently. An event that must not overtake an earlier one, but cannot
//! join its group, is deferred.

use std::borrow::Cow;
use std::collections::HashMap;

use futures_util::future::join_all;
use outbox_core::{Envelope, ErrorKind, PublishError, PublishReport, Receipt, TopicError, TopicTemplate};

use crate::config::RedisConfig;
use crate::connection::Connection;
use crate::durability::wait_until_durable;
use crate::encode::Entry;
use crate::error::concerns_destination;
use crate::script::{self, Appended};

/// The maximum number of entries in a group. If one call of the script appends them all, the server is blocked for
/// about 15 ms. The number is also well below the 8,000 values that Lua's `unpack` can return.
const MAX_GROUP_ENTRIES: usize = 1000;
/// The maximum size of a group that has several entries.
const MAX_GROUP_BYTES: usize = 4 * 1024 * 1024;

/// The groups of one batch.
pub(crate) struct Batch<'a> {
    groups: Vec<Group<'a>>,
}

impl<'a> Batch<'a> {
    /// Assigns events to groups, and reports those that are not sent.
    pub(crate) fn plan(
        events: &'a [Envelope],
        order: Order,
        template: &'a TopicTemplate,
        config: &RedisConfig,
        report: &mut PublishReport,
    ) -> Self {
        let mut planner = Planner { template, config, groups: Vec::new(), newest_groups: HashMap::new() };
        match order {
            Order::Any => planner.plan_unordered(events, report),
            Order::PerAggregate => planner.plan_per_aggregate(events, report),
        }
        Self { groups: planner.groups }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Reports `error` for every event that has no outcome yet.
    pub(crate) fn fail_remaining(&self, error: &PublishError, report: &mut PublishReport) {
        // `set` keeps an outcome that is already there.
        for index in self.groups.iter().flat_map(|group| &group.indexes) {
            report.set(*index, Err(error.clone()));
        }
    }

    /// Sends all groups and reports their outcomes. Returns an error if any has failed, preferably one that concerns
    /// the whole destination. The caller must then pass it to [`Self::fail_remaining`].
    pub(crate) async fn send(
        &self,
        connection: &Connection,
        config: &RedisConfig,
        report: &mut PublishReport,
    ) -> Result<(), PublishError> {
        let mut appends = Vec::with_capacity(self.groups.len());
        for group in &self.groups {
            appends.push(script::append(connection, config, &group.stream, &group.entries));
        }
        let results = join_all(appends).await;

        // Report failures at once, so that they keep their own errors if `wait_until_durable` fails or is cancelled.
        for (group, result) in self.groups.iter().zip(&results) {
            group.report_failed(result, report);
        }

        // Stored events are confirmed only once they are as durable as configured.
        if results.iter().any(|result| result.stored > 0) {
            let kind_on_failure = ErrorKind::Unconfirmed;
            wait_until_durable(connection, config, kind_on_failure).await?;
        }
        for (group, result) in self.groups.iter().zip(&results) {
            group.report_stored(result, report);
        }

        let errors = results.into_iter().filter_map(|result| result.error);
        match errors.max_by_key(concerns_destination) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

/// The order in which a batch's events must be stored.
#[derive(Clone, Copy)]
pub(crate) enum Order {
    Any,
    /// An event is stored only if the earlier events of its aggregate are.
    PerAggregate,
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

    fn report_failed(&self, result: &Appended, report: &mut PublishReport) {
        let Some(error) = &result.error else { return };
        for index in self.indexes.iter().skip(result.stored) {
            report.set(*index, Err(error.clone()));
        }
    }

    fn report_stored(&self, result: &Appended, report: &mut PublishReport) {
        for (position, index) in self.indexes.iter().take(result.stored).enumerate() {
            let is_duplicate = result.duplicates.binary_search(&position).is_ok();
            let receipt = if is_duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
            report.set(*index, Ok(receipt));
        }
    }
}

/// Builds the groups of a batch. A group is identified by its position in `groups`.
struct Planner<'a, 'c> {
    template: &'a TopicTemplate,
    config: &'c RedisConfig,
    groups: Vec<Group<'a>>,
    /// The newest group of each stream.
    newest_groups: HashMap<Cow<'a, str>, usize>,
}

impl<'a> Planner<'a, '_> {
    fn plan_unordered(&mut self, events: &'a [Envelope], report: &mut PublishReport) {
        for (index, event) in events.iter().enumerate() {
            if let Err(error) = self.add_anywhere(index, event) {
                report.set(index, Err(error));
            }
        }
    }

    /// Groups fail independently, so an aggregate's events must share one. Those that do not fit into it or belong to
    /// another stream are deferred.
    fn plan_per_aggregate(&mut self, events: &'a [Envelope], report: &mut PublishReport) {
        let mut placements = HashMap::with_capacity(events.len());
        for (index, event) in events.iter().enumerate() {
            let aggregate = (&event.aggregate_type, &event.aggregate_id);
            let placement = placements.entry(aggregate).or_insert(Placement::Anywhere);

            let added = match *placement {
                Placement::Anywhere => self.add_anywhere(index, event),
                Placement::Only(group) => self.add_to(group, index, event),
                Placement::Nowhere => Err(PublishError::deferred()),
            };
            match added {
                Ok(group) => *placement = Placement::Only(group),
                Err(error) => {
                    report.set(index, Err(error));
                    *placement = Placement::Nowhere;
                }
            }
        }
    }

    /// Adds an event to its stream's newest group, or to a new one if that is full. Returns the group.
    fn add_anywhere(&mut self, index: usize, event: &'a Envelope) -> Result<usize, PublishError> {
        let (stream, entry) = self.encode(event)?;

        let group = match self.newest_groups.get(&*stream) {
            Some(&newest) if self.groups[newest].has_room(&entry) => newest,
            _ => self.start_group(stream),
        };
        self.groups[group].push(index, entry);
        Ok(group)
    }

    /// Adds an event to `group` and returns that, or else defers the event.
    fn add_to(&mut self, group: usize, index: usize, event: &'a Envelope) -> Result<usize, PublishError> {
        let (stream, entry) = self.encode(event)?;
        if self.groups[group].stream != stream || !self.groups[group].has_room(&entry) {
            return Err(PublishError::deferred());
        }

        self.groups[group].push(index, entry);
        Ok(group)
    }

    /// Returns an event's stream and entry.
    fn encode(&self, event: &'a Envelope) -> Result<(Cow<'a, str>, Entry<'a>), PublishError> {
        let stream = stream_of(self.template, event)
            .map_err(|error| PublishError::new(ErrorKind::Rejected, error.to_string()))?;
        Ok((stream, Entry::new(event, self.config)?))
    }

    fn start_group(&mut self, stream: Cow<'a, str>) -> usize {
        let group = self.groups.len();
        self.newest_groups.insert(stream.clone(), group);
        self.groups.push(Group { stream, entries: Vec::new(), indexes: Vec::new(), bytes: 0 });
        group
    }
}

/// Where an aggregate's next event can go.
#[derive(Clone, Copy)]
enum Placement {
    Anywhere,
    /// The group that holds the aggregate's earlier events.
    Only(usize),
    /// An earlier event is not sent, so the later ones must wait.
    Nowhere,
}

#[cfg(test)]
mod tests {
    use outbox_core::{EventId, NewEvent, Payload};

    use super::*;

    /// Plans events given as aggregate and stream, and returns the indexes of each group and of the deferred events.
    fn plan(events: &[(&str, &str)], in_order: bool) -> (Vec<Vec<usize>>, Vec<usize>) {
        let events: Vec<_> = events
            .iter()
            .map(|(aggregate, stream)| NewEvent::new("order", *aggregate, *stream, Payload::raw_json("{}")))
            .map(|event| Envelope::new(1, EventId::from_uuid(uuid::Uuid::now_v7()), event))
            .collect();
        let config = RedisConfig::new("redis://localhost", "{event_type}");
        let (_, template) = config.validate().unwrap();
        let mut report = PublishReport::unfilled(events.len());
        let order = if in_order { Order::PerAggregate } else { Order::Any };
        let batch = Batch::plan(&events, order, &template, &config, &mut report);
        let outcomes = report.into_outcomes(events.len());
        let deferred = (0..events.len()).filter(|at| outcomes[*at].as_ref().is_err_and(PublishError::is_deferred));
        (batch.groups.into_iter().map(|group| group.indexes).collect(), deferred.collect())
    }

    #[test]
    fn ordered_aggregate_stops_at_its_first_event_for_another_stream() {
        let events = [("a", "x"), ("b", "y"), ("a", "x"), ("a", "y"), ("a", "x"), ("b", "y")];
        assert_eq!(plan(&events, true), (vec![vec![0, 2], vec![1, 5]], vec![3, 4]));
        assert_eq!(plan(&events, false), (vec![vec![0, 2, 4], vec![1, 3, 5]], vec![]));
    }

    #[test]
    fn ordered_aggregate_never_spans_two_groups() {
        let mut events = vec![("a", "x"); MAX_GROUP_ENTRIES];
        events.extend([("b", "x"), ("a", "x")]);
        let (groups, deferred) = plan(&events, true);
        assert_eq!(groups, [(0..MAX_GROUP_ENTRIES).collect::<Vec<_>>(), vec![MAX_GROUP_ENTRIES]]);
        assert_eq!(deferred, [MAX_GROUP_ENTRIES + 1]);
    }
}
