//! Compares the events that one outbox has published with those that a consumer has received.
//!
//! `inbox verify` runs one [`Comparison`] for each outbox of the producer. It reads the producer's history in pages,
//! and looks the IDs up in the consumer's inbox. A `Tally` counts the overdue events apart from those that the inbox
//! lacks for another reason, such as being too recent.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use outbox_core::rfc3339_micros;
use outbox_pg::operator::Selector;

use super::consumer::Consumer;
use super::doubt::find_doubt;
use super::filters::EventFilter;
use super::producer::Producer;
use super::report::{OverdueVerdict, Report};
use super::tally::{Bounds, Tally, TypeNames};
use super::{resend, resend_notes};
use crate::admin::Filter;
use crate::admin::failure::CommandError;
use crate::cli::settings::{DestinationSettings, Outbox};
use crate::command_line::{self, Flag};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const NEVER_RECEIVED: &str = "the consumer has never received some types, so its subscription probably leaves them \
                              out; name the types that it selects with --event-type, or add --producer FILE if another \
                              service publishes them";

/// One outbox and one consumer to compare, with the options of the command.
pub(super) struct Comparison<'a> {
    pub(super) producer_config: &'a Outbox,
    pub(super) consumer_config: &'a Outbox,
    pub(super) filter: &'a EventFilter,
    /// The period for which the command has counted all arrivals at the consumer. The report says how many of those
    /// came from this producer.
    pub(super) receiving_period: &'a Range<SystemTime>,
    /// How long an event may take to arrive.
    pub(super) grace: Duration,
    /// The most overdue events that the report lists.
    pub(super) limit: usize,
    /// The flags with which a suggested command selects the producer's outbox.
    pub(super) producer_flags: Vec<Flag>,
}

impl<'a> Comparison<'a> {
    pub(super) async fn run(&self) -> Result<Report, CommandError> {
        let mut session = self.open().await?;
        let tally = self.scan_history(&mut session, BTreeSet::new()).await?;

        // If the overdue events may not be lost, as when the consumer is stopped, do not advise sending them again.
        let doubt =
            find_doubt(&mut session.producer, &mut session.consumer, &tally, session.bounds, self.grace).await?;
        if let Some(doubt) = doubt {
            let mut report = self.build_report(&session, &tally, OverdueVerdict::Unknown).await?;
            report.incomplete.push(doubt);
            return Ok(report);
        }

        // Events of a type that the consumer does not subscribe to are not lost either, so count again without them.
        let unsubscribed = self.guess_unsubscribed_types(&mut session, &tally).await?;
        let tally = if unsubscribed.is_empty() { tally } else { self.scan_history(&mut session, unsubscribed).await? };

        let mut report = self.build_report(&session, &tally, OverdueVerdict::Missing).await?;
        self.add_resend_command(&mut session, &tally, &mut report).await?;
        Ok(report)
    }

    /// Connects to the producer and the consumer, and fixes the bounds for the tally.
    async fn open(&self) -> Result<Session<'a>, CommandError> {
        let mut producer = Producer::new(self.producer_config);
        let selector = producer.admin.resolve_filter(self.filter.in_database.clone()).await?;
        let now = producer.admin.now().await?;
        let consumer = Consumer::open(self.consumer_config).await?;

        let bounds = Bounds {
            inbox_start: consumer.receipts.complete_from(now),
            overdue_before: now.checked_sub(self.grace).unwrap_or(SystemTime::UNIX_EPOCH),
            // The command that resends events may name more of them than the report lists.
            max_overdue_events: self.limit.max(resend::MAX_IDS),
        };
        let history_problem = producer.why_history_is_incomplete(&selector).await?;
        Ok(Session { producer, consumer, selector, history_problem, bounds })
    }

    /// Looks up each selected event of the history in the inbox, and counts the outcomes. Events of
    /// `unsubscribed_types` do not count as overdue.
    async fn scan_history(
        &self,
        session: &mut Session<'_>,
        unsubscribed_types: BTreeSet<TypeNames>,
    ) -> Result<Tally, CommandError> {
        let mut tally = Tally::with_never_received(unsubscribed_types);
        let mut history = session.producer.history(&session.selector).await?;
        let mut reported = Instant::now();

        while let Some(mut page) = history.next_page().await? {
            page.retain(|event| self.filter.matches(&event.aggregate_type, &event.event_type));
            let lookup = session.consumer.look_up(&page, self.receiving_period).await?;
            tally.published += page.len() as u64;
            tally.received_in_period += lookup.received_in_period;

            for (index, event) in page.into_iter().enumerate() {
                if !lookup.absent.contains(&index) {
                    tally.add_arrived(event);
                    continue;
                }

                match self.expectation(&session.consumer, &event.aggregate_type, &event.event_type) {
                    Expectation::ShouldArrive => tally.add_absent(event, session.bounds),
                    Expectation::RoutedToNoBroker => tally.routed_to_no_broker += 1,
                    Expectation::Skipped => tally.skipped += 1,
                }
            }

            if reported.elapsed() >= PROGRESS_INTERVAL && std::io::stderr().is_terminal() {
                reported = Instant::now();
                eprintln!("{} events compared so far", tally.published);
            }
        }

        tally.overdue_events.sort_by_key(|event| event.published_at);
        Ok(tally)
    }

    fn expectation(&self, consumer: &Consumer<'_>, aggregate_type: &str, event_type: &str) -> Expectation {
        if !self.can_reach_consumer(aggregate_type, event_type) {
            Expectation::RoutedToNoBroker
        } else if consumer.skips(aggregate_type, event_type) {
            Expectation::Skipped
        } else {
            Expectation::ShouldArrive
        }
    }

    /// Whether the producer's route for this type may lead to the consumer. Only a route to a broker does, unless
    /// the producer has no broker at all: its events must then arrive by webhook, so any route may.
    fn can_reach_consumer(&self, aggregate_type: &str, event_type: &str) -> bool {
        let has_any_broker = self.producer_config.destinations().any(DestinationSettings::is_broker);
        if !has_any_broker {
            return true;
        }

        // A type that no configured route matches cannot be ruled out.
        let route =
            self.producer_config.routes.iter().find(|route| route.config.filter.matches(aggregate_type, event_type));
        route.is_none_or(|route| route.destinations.iter().any(DestinationSettings::is_broker))
    }

    /// Returns the types of overdue events that the consumer's subscription probably leaves out: those of which not one
    /// event in the whole history has arrived.
    async fn guess_unsubscribed_types(
        &self,
        session: &mut Session<'_>,
        tally: &Tally,
    ) -> Result<BTreeSet<TypeNames>, CommandError> {
        let knows_wanted_types = self.filter.names_events() || session.consumer.has_known_handlers();
        if knows_wanted_types {
            return Ok(BTreeSet::new());
        }

        let mut types: BTreeSet<TypeNames> = tally.overdue_types.difference(&tally.arrived_types).cloned().collect();
        if types.is_empty() {
            return Ok(types);
        }

        // No event of these types arrived in the selected period. Search the rest of the history for one that did.
        let any_aggregate_type = Vec::new();
        let event_types = types.iter().map(|overdue| overdue.event_type.clone()).collect();
        let at_any_time = Filter::default().with_types(any_aggregate_type, event_types);

        let selector = session.producer.admin.resolve_filter(at_any_time).await?;
        let mut history = session.producer.history(&selector).await?;

        while !types.is_empty() {
            let Some(page) = history.next_page().await? else { break };
            let absent = session.consumer.look_up(&page, self.receiving_period).await?.absent;
            for (_, arrived) in page.iter().enumerate().filter(|(index, _)| !absent.contains(index)) {
                types.remove(&TypeNames::of(arrived));
            }
        }
        Ok(types)
    }

    /// Reports the tally, with `verdict` as the state of its overdue events, if it has any.
    async fn build_report(
        &self,
        session: &Session<'_>,
        tally: &Tally,
        verdict: OverdueVerdict,
    ) -> Result<Report, CommandError> {
        let mut report = Report::new(tally, verdict, self.limit);
        report.incomplete = why_losses_may_be_hidden(session, tally);

        self.add_unpublished(session, &mut report).await?;
        if tally.overdue > self.limit as u64 {
            report.notes.push(format!("only {} are listed; raise --limit for more", self.limit));
        }
        Ok(report)
    }

    /// Adds a note for the events that are still pending or dead, in the producer's outbox or in the queue of one of
    /// its brokers. They have not reached the broker, and the comparison cannot show that.
    async fn add_unpublished(&self, session: &Session<'_>, report: &mut Report) -> Result<(), CommandError> {
        let mut outboxes = vec![self.producer_config.clone()];
        outboxes.extend(session.producer.queues_to_brokers());

        for outbox in &outboxes {
            let Unpublished { pending, dead } = self.count_unpublished(session, outbox).await?;
            let total = pending + dead;
            if total == 0 {
                continue;
            }

            let holder =
                if outbox.is_queue() { format!("the queue of `{}`", outbox.name) } else { "the producer".to_owned() };
            let status = command_line::with_flags("status", &self.producer_flags);
            report.unpublished += total;
            report.notes.push(format!(
                "{holder} still holds {total} events that it has not sent ({pending} pending, {dead} dead); to see \
                 why, run `{status}` in the producer's environment"
            ));
        }
        Ok(())
    }

    /// Counts the events in `outbox` that the consumer expects.
    async fn count_unpublished(&self, session: &Session<'_>, outbox: &Outbox) -> Result<Unpublished, CommandError> {
        let groups = Producer::new(outbox).unpublished(&session.selector, session.bounds.overdue_before).await?;

        let mut unpublished = Unpublished::default();
        for group in groups {
            let is_selected = self.filter.matches(&group.aggregate_type, &group.event_type);
            let expectation = self.expectation(&session.consumer, &group.aggregate_type, &group.event_type);
            if !is_selected || expectation != Expectation::ShouldArrive {
                continue;
            }

            if group.is_dead {
                unpublished.dead += group.events;
            } else {
                unpublished.pending += group.events;
            }
        }
        Ok(unpublished)
    }

    /// Adds the command that sends the missing events again, if there are any, and what to know before running it.
    async fn add_resend_command(
        &self,
        session: &mut Session<'_>,
        tally: &Tally,
        report: &mut Report,
    ) -> Result<(), CommandError> {
        // Without overdue events, there is no period and nothing to send again.
        let Some(period) = tally.overdue_period else { return Ok(()) };
        let resend_filter = resend::narrowed(&self.filter.in_database, tally);

        let first_receipt = session.consumer.receipts.first_at;
        report.notes.extend(resend_notes::about_timing(period, first_receipt));
        report.notes.extend(resend_notes::about_selection(self.producer_config, &resend_filter, tally));

        // The command reaches every destination of the events' routes, not only this consumer.
        let audience = session.producer.admin.find_audience(&resend_filter).await?;
        report.notes.push(format!("when they are sent again, {}", audience.recipients()));
        let note_on_duplicates = audience.effects_with_same_ids();
        report.notes.push(note_on_duplicates.to_owned());
        report.notes.push("they arrive after any newer events of their aggregates".to_owned());
        report.notes.push(resend_notes::about_cause(self.consumer_config));

        report.destinations = audience.destinations;
        report.command = resend::command(&self.producer_flags, &resend_filter, tally, &self.consumer_config.name);
        Ok(())
    }
}

/// The open connections to the producer and the consumer, and the values that are fixed when the comparison begins.
struct Session<'a> {
    producer: Producer<'a>,
    consumer: Consumer<'a>,
    /// The database's part of the filter, with ages such as `2h` resolved to times.
    selector: Selector,
    /// Why the history may lack some of the selected events.
    history_problem: Option<String>,
    bounds: Bounds,
}

/// Whether the events of one type should be in the consumer's inbox.
#[derive(PartialEq, Eq)]
enum Expectation {
    ShouldArrive,
    RoutedToNoBroker,
    /// The consumer does not want this type.
    Skipped,
}

/// The number of events that an outbox has not published.
#[derive(Default)]
struct Unpublished {
    pending: u64,
    dead: u64,
}

/// Lists the reasons why more events may be lost than the tally counts as overdue.
fn why_losses_may_be_hidden(session: &Session<'_>, tally: &Tally) -> Vec<String> {
    let mut reasons = Vec::new();
    reasons.extend(session.history_problem.clone());

    if tally.too_old > 0 {
        let start = rfc3339_micros(session.bounds.inbox_start);
        reasons.push(format!("the inbox may have forgotten {} events from before {start}", tally.too_old));
    }

    // These were sent again by an operator, perhaps because they were missing, so their arrival matters.
    if tally.replaying > 0 {
        reasons.push(format!("{} replayed events have not arrived yet", tally.replaying));
    }

    // Recent events may normally still be on their way, unless the consumer is not receiving at all.
    let on_their_way_for_first_time = tally.on_their_way - tally.replaying;
    if on_their_way_for_first_time > 0 {
        reasons.extend(session.consumer.subscriptions.why_not_receiving());
    }

    // Events count as skipped by the producer's type names. If the consumer renames types, which the events that did
    // arrive can reveal, it may want them after all.
    if tally.skipped > 0 && session.consumer.may_change_types(&tally.arrived_types) {
        reasons.push("a mapping may change the types of skipped events; select one with --event-type".to_owned());
    }
    if !tally.never_received.is_empty() {
        reasons.push(NEVER_RECEIVED.to_owned());
    }
    reasons
}
