//! Which events an operator means: listing them, and changing them page after page.

use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use outbox_core::{EventId, parse_rfc3339, rfc3339_micros};
use outbox_pg::operator::{self, Changed, Operator, Selector};
use outbox_pg::{Role, SchemaName};
use serde::Serialize;
use sqlx::PgConnection;
use uuid::Uuid;

use super::args::Output;
use super::output::{Items, Lines, harmless, print};
use crate::failure::Failure;
use crate::settings::{Settings, parse_duration};

/// How often long work says how far it is.
const PROGRESS: Duration = Duration::from_secs(2);

/// The kinds of errors that are charged to an event, or for which it is given up.
pub(crate) const KINDS: [&str; 5] = ["failed", "rejected", "unconfirmed", "undecodable", "crash"];

/// Event filters.
#[derive(Debug, Default, Args)]
pub(crate) struct Which {
    /// Filter by event id (repeatable)
    #[arg(long = "event-id", value_name = "UUID")]
    pub(crate) event_ids: Vec<Uuid>,
    /// Filter by aggregate type
    #[arg(long, value_name = "NAME")]
    pub(crate) aggregate_type: Option<String>,
    /// Filter by aggregate id
    #[arg(long, value_name = "ID")]
    pub(crate) aggregate_id: Option<String>,
    /// Filter by event type
    #[arg(long, value_name = "NAME")]
    pub(crate) event_type: Option<String>,
    /// Filter by the kind of the last error
    #[arg(long, value_name = "KIND", value_parser = KINDS)]
    pub(crate) kind: Option<String>,
    /// Select events that last failed (for replay: were published) since TIME: an age by the database clock (2h) or a
    /// timestamp (2026-12-24T18:00:00Z)
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Select events that last failed (for replay: were published) before TIME (same format as --since)
    #[arg(long, value_name = "TIME")]
    pub(crate) before: Option<String>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["event_ids", "aggregate_type", "aggregate_id", "event_type", "kind", "since", "before"])]
    pub(crate) all: bool,
}

/// Pagination options.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Page {
    /// Page size, 1 to 10,000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000), value_name = "N")]
    pub(crate) limit: u32,
    /// Start after this id, the last one of the previous page
    #[arg(long, default_value_t = 0, value_name = "ID")]
    pub(crate) after: i64,
}

impl Page {
    /// What to say under a list of these.
    pub(crate) fn more(self, ids: impl ExactSizeIterator<Item = i64>) -> String {
        let next = counted(ids, self.limit).next;
        next.map(|last| format!("there may be more: --after {last}\n")).unwrap_or_default()
    }
}

/// An event as operators list it.
pub(crate) trait Listed: Sized {
    /// For programs.
    type Item: From<Self> + Serialize;

    fn id(&self) -> i64;

    /// For people. Names and errors may hold anything: one event is one line.
    fn line(&self) -> String;
}

/// Prints a page of what `ask` finds.
pub(crate) async fn list<Event: Listed>(
    settings: &Settings,
    which: &Which,
    page: Page,
    output: Output,
    ask: impl AsyncFnOnce(&mut PgConnection, &SchemaName, &Selector, i64, u32) -> Result<Vec<Event>, sqlx::Error>,
) -> Result<(), Failure> {
    let mut connection = super::database::connect(settings).await?;
    let (selector, schema) = (which.selector(&mut connection, "--").await?, &settings.database.schema);
    let asked = async {
        let found = ask(&mut connection, schema, &selector, page.after, page.limit).await;
        found.map_err(|error| refused(&error, schema))
    };
    let found = super::database::answer(asked).await?;
    let mut text: String = found.iter().map(Event::line).collect();
    text.push_str(&page.more(found.iter().map(Event::id)));
    print(output, &text, &Items { items: found.into_iter().map(Event::Item::from).collect() })
}

/// What an operator wants to be changed.
#[derive(Debug)]
pub(crate) struct Intent {
    pub(crate) schema: SchemaName,
    pub(crate) selector: Selector,
    pub(crate) operator: Operator,
    /// Only counts.
    pub(crate) dry_run: bool,
}

impl Intent {
    /// Connects, and takes in what is to be changed.
    pub(crate) async fn begin(
        settings: &Settings,
        which: &Which,
        reason: Option<String>,
        dry_run: bool,
    ) -> Result<(PgConnection, Self), Failure> {
        which.must_be_given()?;
        let mut connection = super::database::connect(settings).await?;
        let selector = which.selector(&mut connection, "--").await?;
        let (schema, operator) = (settings.database.schema.clone(), operator(reason));
        let mut intent = Self { schema, selector, operator, dry_run };
        intent.keep_to_the_past(&mut connection).await?;
        Ok((connection, intent))
    }

    /// Leaves out what happens from now on: nobody has looked at it, and what is sent again may fail or be published again,
    /// and would be found once more. Says so, for whoever is interrupted or has company.
    async fn keep_to_the_past(&mut self, connection: &mut PgConnection) -> Result<(), Failure> {
        let now = now(connection).await?;
        let before = self.selector.before.map_or(now, |before| before.min(now));
        self.selector.before = Some(before);
        if !self.dry_run {
            let before = rfc3339_micros(before);
            eprintln!("only what is there at {before}; if this is interrupted, go on with --before {before}");
        }
        Ok(())
    }
}

/// The result of a change.
#[derive(Debug, Serialize)]
pub(crate) struct Affected {
    pub(crate) affected: u64,
    /// Nothing was changed, only counted.
    #[serde(skip)]
    pub(crate) dry_run: bool,
}

impl Affected {
    /// Prints it. Who can't read it must not take the change for a failure, and make it again.
    pub(crate) fn print(&self, output: Output, text: &str) -> Result<(), Failure> {
        print(output, text, self).map_err(|failure| match failure {
            Failure::Failed(why) if !self.dry_run => {
                Failure::Failed(format!("it is done, do not do it again: {text}; {why}"))
            }
            other => other,
        })
    }
}

impl Which {
    /// Whether anything but `all` is said.
    pub(crate) fn names_some(&self) -> bool {
        let texts = [&self.aggregate_type, &self.aggregate_id, &self.event_type, &self.kind, &self.since, &self.before];
        !self.event_ids.is_empty() || texts.into_iter().any(Option::is_some)
    }

    /// What changes events must name them: nobody means all of them by leaving something out.
    pub(crate) fn must_be_given(&self) -> Result<(), Failure> {
        if self.all || self.names_some() {
            return Ok(());
        }
        let needed = "say which events: --event-id, --aggregate-type or any other condition, or --all";
        Err(Failure::Usage(needed.to_owned()))
    }

    /// Ages are counted back from now, once: the choice stays the same however long the work takes. What `since` and
    /// `before` are called begins with `prefix`.
    pub(crate) async fn selector(&self, connection: &mut PgConnection, prefix: &str) -> Result<Selector, Failure> {
        let since = time(connection, &format!("{prefix}since"), self.since.as_deref()).await?;
        let before = time(connection, &format!("{prefix}before"), self.before.as_deref()).await?;
        if since.zip(before).is_some_and(|(since, before)| since >= before) {
            let empty = format!("{prefix}since: is not earlier than {prefix}before, so no event is between them");
            return Err(Failure::Usage(empty));
        }
        let mut selector = Selector::default().with_event_ids(self.event_ids.iter().copied().map(EventId::from_uuid));
        selector.aggregate_type.clone_from(&self.aggregate_type);
        selector.aggregate_id.clone_from(&self.aggregate_id);
        selector.event_type.clone_from(&self.event_type);
        selector.kind.clone_from(&self.kind);
        (selector.since, selector.before) = (since, before);
        Ok(selector)
    }
}

/// A time as it was typed: an age by the database's clock, or a time of RFC 3339.
pub(crate) async fn time(
    connection: &mut PgConnection,
    flag: &str,
    text: Option<&str>,
) -> Result<Option<SystemTime>, Failure> {
    let Some(text) = text else { return Ok(None) };
    if let Some(time) = parse_rfc3339(text) {
        return Ok(Some(time));
    }
    let no_time = |_| {
        Failure::Usage(format!(
            "{flag}: `{}` is neither an age like 2h nor a time like 2026-12-24T18:00:00Z",
            harmless(text, Lines::One)
        ))
    };
    let ago = parse_duration(text).map_err(no_time)?;
    Ok(Some(now(connection).await?.checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH)))
}

/// What time it is by the database's clock.
pub(crate) async fn now(connection: &mut PgConnection) -> Result<SystemTime, Failure> {
    let asked = async { operator::now(connection).await.map_err(|error| Failure::failed(&error)) };
    super::database::answer(asked).await
}

/// Somebody of whom only the reason is known.
pub(crate) fn because(reason: Option<String>) -> Operator {
    let mut operator = Operator::default();
    operator.reason = reason;
    operator
}

/// Who the operating system says we are, by its usual variables, and why we do it.
pub(crate) fn operator(reason: Option<String>) -> Operator {
    let named = ["SUDO_USER", "USER", "LOGNAME"].into_iter().filter_map(|name| std::env::var(name).ok());
    let mut operator = because(reason);
    operator.os_user = named.into_iter().find(|name| !name.is_empty());
    operator
}

/// Takes step after step, each a transaction that begins after an id, until nothing is left; not faster than `rate`
/// events a second. Tells how many were affected.
pub(crate) async fn each_page(
    schema: &SchemaName,
    rate: Option<u32>,
    mut step: impl AsyncFnMut(i64) -> Result<Changed, sqlx::Error>,
) -> Result<u64, Failure> {
    let (begun, mut told) = (Instant::now(), Instant::now());
    let (mut affected, mut next) = (0, Some(0));
    while let Some(after) = next {
        let stepped = async { step(after).await.map_err(|error| refused(&error, schema)) };
        let changed = super::database::answer(stepped).await.map_err(|failure| match failure {
            Failure::Failed(why) if affected > 0 => Failure::Failed(format!("{affected} are done; {why}")),
            other => other,
        })?;
        (affected, next) = (affected + changed.affected, changed.next);
        if next.is_some() && told.elapsed() >= PROGRESS {
            told = Instant::now();
            eprintln!("{affected} so far");
        }
        if let (Some(rate), Some(_)) = (rate, next) {
            // By the whole, so that the time that steps take is not added to the pauses.
            let due = Duration::from_secs(affected) / rate.max(1);
            tokio::time::sleep(due.saturating_sub(begun.elapsed())).await;
        }
    }
    Ok(affected)
}

/// What the database refuses, with what helps.
pub(crate) fn refused(error: &sqlx::Error, schema: &SchemaName) -> Failure {
    let Some(refusal) = error.as_database_error() else { return Failure::failed(error) };
    let remedy = match refusal.code().as_deref() {
        Some("42501") => &format!("; GRANT {} to this role (`migrate roles` prints it)", Role::Operator.of(schema)),
        Some("42P01" | "42883" | "3F000") => "; run `outbox-relay migrate up`",
        Some("55P03") => "; another session holds what is to be changed: try again",
        Some("57014") => "; another session holds what is to be changed, or the server is too slow for it: try again",
        _ => "",
    };
    Failure::Failed(format!("the database refuses: {}{remedy}", refusal.message()))
}

/// What a dry run finds on a page of at most so many.
pub(crate) fn counted(ids: impl ExactSizeIterator<Item = i64>, most: u32) -> Changed {
    let affected = ids.len() as u64;
    let last = ids.last().filter(|_| affected >= u64::from(most));
    Changed::new(affected, last)
}
