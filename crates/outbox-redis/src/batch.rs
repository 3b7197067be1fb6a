//! Divides a batch into script calls, sends them and reports each event's outcome.

use std::borrow::Cow;
use std::collections::HashMap;

use futures_util::future::join_all;
use outbox_core::{Envelope, ErrorKind, PublishError, PublishReport, Receipt, TopicError, TopicTemplate};

use crate::config::RedisConfig;
use crate::connection::Connection;
use crate::encode::Entry;
use crate::script;

/// The maximum number of entries in a script call. It blocks the server for about 10 ms, and is well below the 8,000
/// values that Lua's `unpack` can return.
const MAX_CALL_ENTRIES: usize = 1000;
/// The maximum size of a script call that has several entries.
const MAX_CALL_BYTES: usize = 4 * 1024 * 1024;

/// Renders an event's stream name, without allocating if the template is static.
pub(crate) fn stream_of<'a>(template: &'a TopicTemplate, event: &Envelope) -> Result<Cow<'a, str>, TopicError> {
    if template.is_static() { Ok(Cow::Borrowed(template.as_str())) } else { template.render(event).map(Cow::Owned) }
}

/// The entries of one script call.
struct Call<'a> {
    stream: Cow<'a, str>,
    entries: Vec<Entry<'a>>,
    /// Each entry's index in the batch.
    indexes: Vec<usize>,
    bytes: usize,
}

impl Call<'_> {
    fn has_room(&self, bytes: usize) -> bool {
        self.entries.len() < MAX_CALL_ENTRIES && self.bytes + bytes <= MAX_CALL_BYTES
    }
}

/// Where an aggregate's next event can go in an ordered batch.
#[derive(Clone, Copy)]
enum Placement {
    Anywhere,
    Only(usize),
    Nowhere,
}

/// The script calls for one batch.
pub(crate) struct Batch<'a> {
    calls: Vec<Call<'a>>,
}

impl<'a> Batch<'a> {
    /// Assigns events to calls, and reports those that are not sent.
    ///
    /// Calls fail independently. If `in_order` is set, an aggregate's events therefore share one call, and those that
    /// do not fit or belong to another stream are deferred.
    pub(crate) fn plan(
        events: &'a [Envelope],
        in_order: bool,
        template: &'a TopicTemplate,
        config: &RedisConfig,
        report: &mut PublishReport,
    ) -> Self {
        let mut calls: Vec<Call<'a>> = Vec::new();
        let mut latest_calls: HashMap<Cow<'a, str>, usize> = HashMap::new();
        let mut placements = HashMap::with_capacity(if in_order { events.len() } else { 0 });
        for (index, event) in events.iter().enumerate() {
            let mut unordered = Placement::Anywhere;
            let placement = if in_order {
                placements.entry((&event.aggregate_type, &event.aggregate_id)).or_insert(Placement::Anywhere)
            } else {
                &mut unordered
            };
            let allowed = std::mem::replace(placement, Placement::Nowhere);
            let encoded = match allowed {
                Placement::Nowhere => Err(PublishError::deferred()),
                Placement::Anywhere | Placement::Only(_) => stream_of(template, event)
                    .map_err(|error| PublishError::new(ErrorKind::Rejected, error.to_string()))
                    .and_then(|stream| Ok((stream, Entry::new(event, config)?))),
            };
            let (stream, entry) = match encoded {
                Ok(encoded) => encoded,
                Err(error) => {
                    report.set(index, Err(error));
                    continue;
                }
            };
            let bytes = entry.packed_len();
            let fits = |at: &usize| calls[*at].stream == stream && calls[*at].has_room(bytes);
            let found = match allowed {
                Placement::Only(at) => Some(at).filter(fits),
                Placement::Anywhere | Placement::Nowhere => latest_calls.get(&*stream).copied().filter(fits),
            };
            let at = match (found, allowed) {
                (Some(at), _) => at,
                (None, Placement::Anywhere) => {
                    latest_calls.insert(stream.clone(), calls.len());
                    calls.push(Call { stream, entries: Vec::new(), indexes: Vec::new(), bytes: 0 });
                    calls.len() - 1
                }
                (None, _) => {
                    report.set(index, Err(PublishError::deferred()));
                    continue;
                }
            };
            let call = &mut calls[at];
            call.entries.push(entry);
            call.indexes.push(index);
            call.bytes += bytes;
            *placement = Placement::Only(at);
        }
        Self { calls }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Reports `error` for every event that has no outcome yet.
    pub(crate) fn fail(&self, error: &PublishError, report: &mut PublishReport) {
        for index in self.calls.iter().flat_map(|call| &call.indexes) {
            report.set(*index, Err(error.clone()));
        }
    }

    /// Sends all calls and reports their outcomes. Returns the first error that concerns the whole destination; the
    /// caller must then [`fail`](Self::fail) the remaining events.
    pub(crate) async fn send(
        &self,
        connection: &Connection,
        config: &RedisConfig,
        report: &mut PublishReport,
    ) -> Result<(), PublishError> {
        let mut appends = Vec::with_capacity(self.calls.len());
        for call in &self.calls {
            appends.push(script::append(connection, config, &call.stream, &call.entries));
        }
        let results = join_all(appends).await;
        for (call, result) in self.calls.iter().zip(&results) {
            if let Some(error) = &result.error {
                call.indexes.iter().skip(result.stored).for_each(|index| report.set(*index, Err(error.clone())));
            }
        }
        if results.iter().any(|result| result.stored > 0) {
            script::wait(connection, config, ErrorKind::Unconfirmed).await?;
        }
        for (call, result) in self.calls.iter().zip(&results) {
            for (position, index) in call.indexes.iter().take(result.stored).enumerate() {
                let is_duplicate = result.duplicates.binary_search(&position).is_ok();
                report.set(*index, Ok(if is_duplicate { Receipt::duplicate() } else { Receipt::confirmed() }));
            }
        }
        results.into_iter().filter_map(|result| result.error).find(|error| error.topic().is_none()).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::{EventId, NewEvent, Payload};

    use super::*;

    /// Plans events given as aggregate and stream, and returns the indexes of each call and of the deferred events.
    fn plan(events: &[(&str, &str)], in_order: bool) -> (Vec<Vec<usize>>, Vec<usize>) {
        let events: Vec<_> = events
            .iter()
            .map(|(aggregate, stream)| NewEvent::new("order", *aggregate, *stream, Payload::raw_json("{}")))
            .map(|event| Envelope::new(1, EventId::from_uuid(uuid::Uuid::now_v7()), event))
            .collect();
        let config = RedisConfig::new("redis://localhost", "{event_type}");
        let (_, template) = config.validate().unwrap();
        let mut report = PublishReport::unfilled(events.len());
        let batch = Batch::plan(&events, in_order, &template, &config, &mut report);
        let outcomes = report.into_outcomes(events.len());
        let deferred = (0..events.len()).filter(|at| outcomes[*at].as_ref().is_err_and(PublishError::is_deferred));
        (batch.calls.into_iter().map(|call| call.indexes).collect(), deferred.collect())
    }

    #[test]
    fn ordered_aggregate_stops_at_its_first_event_for_another_stream() {
        let events = [("a", "x"), ("b", "y"), ("a", "x"), ("a", "y"), ("a", "x"), ("b", "y")];
        assert_eq!(plan(&events, true), (vec![vec![0, 2], vec![1, 5]], vec![3, 4]));
        assert_eq!(plan(&events, false), (vec![vec![0, 2, 4], vec![1, 3, 5]], vec![]));
    }

    #[test]
    fn ordered_aggregate_never_spans_two_calls() {
        let mut events = vec![("a", "x"); MAX_CALL_ENTRIES];
        events.extend([("b", "x"), ("a", "x")]);
        let (calls, deferred) = plan(&events, true);
        assert_eq!(calls, [(0..MAX_CALL_ENTRIES).collect::<Vec<_>>(), vec![MAX_CALL_ENTRIES]]);
        assert_eq!(deferred, [MAX_CALL_ENTRIES + 1]);
    }
}
