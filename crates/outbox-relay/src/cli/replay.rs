//! `replay`: sends published events again that the history has kept.

use std::time::Duration;

use outbox_pg::dead_letters::Redriven;
use outbox_pg::history::{self, MAX_CHANGED, Published};
use outbox_pg::operator::Changed;
use sqlx::PgConnection;

use super::args::Output;
use super::database::answer_within;
use super::dead_letters::{RedriveArgs, is_about_the_row, tell};
use super::selection::{Affected, Intent, counted, each_page, refused};
use crate::failure::Failure;
use crate::settings::Settings;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay replay --event-type order.placed --since 2h --dry-run
  outbox-relay replay --aggregate-type order --aggregate-id 17 --rate 50 --reason 'consumer lost its data'
  outbox-relay replay --since 2026-12-24T18:00:00Z --before 2026-12-24T19:00:00Z --new-id";

/// Events that are found at once: some fifty megabytes of this process, and one reading of the history.
const MAX_FOUND: u32 = 500_000;

/// How long that may take: the history has no index.
const PATIENCE: Duration = Duration::from_secs(3_600);

/// How often in a row they may be elsewhere when they are to be moved.
const MAX_FUTILE: u32 = 10;

/// What helps those that the table `events` refuses.
pub(crate) const MEND: &str = "mend their rows in the table history, or what refuses them, then replay them";

pub(crate) async fn replay(settings: &Settings, args: &RedriveArgs, output: Output) -> Result<(), Failure> {
    let RedriveArgs { which, rate, new_id, dry_run, reason } = args;
    if which.kind.is_some() {
        return Err(Failure::Usage("--kind: no published event was given up for an error".to_owned()));
    }
    let (mut connection, intent) = Intent::begin(settings, which, reason.clone(), *dry_run).await?;
    let at_once = rate.map_or(MAX_CHANGED, |rate| usize::try_from(rate).unwrap_or(MAX_CHANGED));
    let mut replaying = Replaying::new(*new_id, at_once);
    let (mut affected, mut gone, mut futile) = (0, 0, 0);
    let (mut after, mut missed) = (Some(0), None);
    while let Some(from) = after {
        let found = find(&mut connection, &intent, from).await?;
        let is_full = u32::try_from(found.len()).is_ok_and(|count| count >= MAX_FOUND);
        after = found.last().filter(|_| is_full).map(|event| event.id);
        if *dry_run {
            affected += found.len() as u64;
            continue;
        }
        if let Some((count, last)) = missed.take() {
            gone += usize::saturating_sub(count, found.iter().filter(|event| event.id <= last).count());
        }
        let mut left = &found[..];
        affected += each_page(&intent.schema, *rate, async |_| {
            let sent = replaying.step(&mut connection, &intent, &mut left).await?;
            let is_more = sent.is_some() && !left.is_empty();
            Ok(Changed::new(sent.unwrap_or(0), is_more.then_some(0)))
        })
        .await?;
        // They are elsewhere. To look again keeps their order.
        if let [first, .., last] | [first @ last] = left {
            futile = if left.len() < found.len() { 0 } else { futile + 1 };
            if futile == MAX_FUTILE {
                let text = "somebody else sends the others again, or moves them: try again when that is over";
                return Err(Failure::Failed(format!("{affected} are sent again; {text}")));
            }
            (after, missed) = (Some(first.id.saturating_sub(1)), Some((left.len(), last.id)));
        }
    }
    if affected > 0 && !new_id && output == Output::Text {
        eprintln!(
            "note: inboxes, and NATS or SQS FIFO within their deduplication window, drop a known event id; use --new-id to avoid that"
        );
    }
    if gone > 0 {
        eprintln!("{gone} more were found and are gone: removed from the history, or sent again by somebody else");
    }
    tell(&Affected { affected, dry_run: *dry_run }, &replaying.unfit, MEND, output)
}

async fn find(connection: &mut PgConnection, intent: &Intent, after: i64) -> Result<Vec<Published>, Failure> {
    let Intent { schema, selector, .. } = intent;
    let finding = async {
        let found = history::find(connection, schema, selector, after, MAX_FOUND, PATIENCE).await;
        found.map_err(|error| refused(&error, schema))
    };
    answer_within(PATIENCE, finding).await
}

/// Sends published events again from where they were found, fewer at once around one that the table `events` refuses.
#[derive(Debug)]
pub(crate) struct Replaying {
    redriven: Redriven,
    all: usize,
    most: usize,
    /// Those that are refused, each with the reason.
    pub(crate) unfit: Vec<String>,
}

impl Replaying {
    /// At most so many at once.
    pub(crate) fn new(new_id: bool, most: usize) -> Self {
        let redriven = if new_id { Redriven::NewId } else { Redriven::SameId };
        let all = most.min(MAX_CHANGED);
        Self { redriven, all, most: all, unfit: Vec::new() }
    }

    /// One transaction's worth of those that are left. Returns how many are sent again; `None` if they are elsewhere.
    async fn step(
        &mut self,
        connection: &mut PgConnection,
        intent: &Intent,
        left: &mut &[Published],
    ) -> Result<Option<u64>, sqlx::Error> {
        let Intent { schema, selector, operator, .. } = intent;
        let batch = &left[..self.most.min(left.len())];
        match history::replay(connection, schema, selector, operator, self.redriven, batch).await {
            Err(sqlx::Error::Database(error)) if is_about_the_row(&*error) => {
                if let [event] = batch {
                    self.unfit.push(format!("{}: {}", event.event_id, error.message()));
                    *left = &left[1..];
                } else {
                    self.most = batch.len() / 2;
                }
                Ok(Some(0))
            }
            done => {
                let sent = done?;
                *left = &left[sent.unwrap_or(0)..];
                self.most = self.most.saturating_mul(2).min(self.all);
                Ok(sent.map(|sent| sent as u64))
            }
        }
    }
}

/// One reading of the history and one transaction, for those who come back for the rest.
pub(crate) async fn replay_step(
    connection: &mut PgConnection,
    intent: &Intent,
    replaying: &mut Replaying,
    after: i64,
    limit: Duration,
) -> Result<Changed, sqlx::Error> {
    let most = u32::try_from(MAX_CHANGED).unwrap_or(u32::MAX);
    let found = history::find(connection, &intent.schema, &intent.selector, after, most, limit).await?;
    let mut changed = counted(found.iter().map(|event| event.id), most);
    if intent.dry_run {
        return Ok(changed);
    }
    changed.affected = 0;
    let mut left = &found[..];
    while let Some(next) = left.first() {
        // Those that share an id go together: the next reading begins behind it.
        let last = found[..found.len() - left.len()].last().map(|event| event.id);
        if last.is_some_and(|last| last != next.id) {
            changed.next = last;
            break;
        }
        let Some(sent) = replaying.step(connection, intent, &mut left).await? else {
            changed.next = Some(next.id.saturating_sub(1));
            break;
        };
        changed.affected += sent;
    }
    Ok(changed)
}
