//! `gaps list` and `gaps acknowledge`, for messages that a broker deleted before a consumer received them.
//!
//! A consumer records each gap together with its positions in the broker's log. It reports a gap as a problem until an
//! operator acknowledges it.
//!
//! A gap is a range of Kafka offsets, NATS stream sequences or Redis entry IDs. A partition has one range, which grows
//! until it is acknowledged; the audit log has each addition. On Kafka, a possible gap can start with messages that a
//! replica had already fetched, and handled later.
//!
//! A possible gap means that messages are lost in these cases:
//!
//! - Another client moved the subscription, and the skip was not intended.
//! - A deploy removed or replaced a subscription that still has unread messages.
//! - A replica kept writing to a former primary after a failover.
//! - The stream or topic was recreated or truncated while the consumer was behind.
//! - The broker trimmed or purged an unread message that matched the subscription's filter.
//! - A restore removed the stored position. Nothing is lost if the consumer never stored one.

use clap::Subcommand;
use outbox_core::rfc3339_micros;
use outbox_pg::inbox::Gap;
use outbox_pg::operator::Operator;
use outbox_pg::unstable::Positions;
use serde_json::{Value, json};

use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::bulk::change::os_user;
use crate::cli::print::columns::Columns;
use crate::cli::print::notes::note_denied_consumers;
use crate::cli::print::output::{Output, print};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, for_admin};
use crate::cli::source::table_error;

const TABLE: &str = "positions";

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay gaps list
  outbox-relay gaps acknowledge --outbox billing --reason 'replayed by the shop'
  outbox-relay --outbox billing gaps list";

#[derive(Debug, Subcommand)]
pub(crate) enum GapsCommand {
    /// List the ranges of messages that a broker deleted before a consumer received them
    List,
    /// End the problem messages_lost, once the messages have been sent again or given up
    Acknowledge {
        /// Reason to record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

pub(crate) async fn run(selection: &Selection<'_>, command: GapsCommand, output: Output) -> Result<(), CommandError> {
    let outboxes = match command {
        GapsCommand::List => {
            let discovered = selection.discover_readable().await;
            note_denied_consumers(&discovered.denied);
            discovered.outboxes
        }
        GapsCommand::Acknowledge { .. } => selection.known().to_vec(),
    };
    let mut consumers: Vec<&Outbox> =
        outboxes.iter().filter(|outbox| outbox.consumer().is_some() || outbox.is_local_queue()).collect();
    if consumers.is_empty() {
        // The error then says why this outbox has no gaps.
        consumers.push(selection.require_default()?);
    }

    match command {
        GapsCommand::List => list(&consumers, output).await,
        GapsCommand::Acknowledge { reason } => {
            let [consumer] = consumers[..] else {
                let text = "--outbox NAME is required with several consumers; `outbox-relay gaps list` shows the names";
                return Err(CommandError::Usage(text.to_owned()));
            };
            acknowledge(consumer, reason, output).await
        }
    }
}

async fn list(consumers: &[&Outbox], output: Output) -> Result<(), CommandError> {
    let mut columns = Columns::new(["OUTBOX", "FOUND", "GAP"]);
    let mut items = Vec::new();

    for consumer in consumers {
        let mut admin = for_admin::admin_for_operator(consumer);
        let positions = Positions::new(consumer.schema().clone());
        let gaps =
            positions.gaps(admin.connect().await?).await.map_err(|error| table_error(consumer, TABLE, &error))?;

        for gap in gaps {
            let found = rfc3339_micros(gap.found_at);
            let line = format!("{} {found}: {gap}", consumer.name);
            columns.row_with_line([&consumer.name, &found, &gap.to_string()], &line);
            items.push(item(consumer, &gap));
        }
    }

    columns.print(output, &json!({ "items": items }))
}

async fn acknowledge(consumer: &Outbox, reason: Option<String>, output: Output) -> Result<(), CommandError> {
    let mut operator = Operator::default();
    operator.os_user = os_user();
    operator.reason = reason;

    let mut admin = for_admin::admin_for_operator(consumer);
    let positions = Positions::new(consumer.schema().clone());
    let gaps = positions
        .acknowledge_gaps(admin.connect().await?, &operator)
        .await
        .map_err(|error| table_error(consumer, TABLE, &error))?;

    let mut lines = vec![format!("gaps acknowledged: {}", gaps.len())];
    lines.extend(gaps.iter().map(|gap| one_line(&gap.to_string())));
    let items: Vec<Value> = gaps.iter().map(|gap| item(consumer, gap)).collect();
    print(output, &lines.join("\n"), &json!({ "affected": gaps.len(), "items": items }))
}

fn item(consumer: &Outbox, gap: &Gap) -> Value {
    let partition = if gap.partition.is_empty() { None } else { Some(&gap.partition) };
    json!({
        "outbox": consumer.name,
        "subscription": gap.subscription,
        "partition": partition,
        "from": gap.from.to_string(),
        "until": gap.until.to_string(),
        "certain": gap.is_certain,
        "found_at": rfc3339_micros(gap.found_at),
    })
}
