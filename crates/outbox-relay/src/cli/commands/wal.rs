//! `wal`: sets up, inspects and removes change data capture.
//!
//! Relays do the copying. These commands only call `CaptureService` and print its results.
//!
//! `status`, `wait` and `drop` work without `[capture]`, and `status` exits 0 even with a problem.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use outbox_pg::operator::Operator;
use outbox_pg::wal::{CaptureStatus, InitProgress, Start};
use serde_json::json;

use crate::admin::failure::CommandError;
use crate::admin::{CaptureService, length_warnings, to_operator};
use crate::cli::bulk::change::os_user;
use crate::cli::print::output::{Output, print, print_report};
use crate::cli::settings::parse_duration;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay wal sql | psql -v ON_ERROR_STOP=1 app
  outbox-relay wal init
  outbox-relay wal status --output json";

const INIT_EXAMPLES: &str = "\
Examples:
  outbox-relay wal init --backfill --order-by created_at --since 2026-12-01
  outbox-relay wal init --skip-existing
  outbox-relay wal init --after-slot debezium";

/// Minimum time between backfill progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Print the SQL for the publication and privileges without connecting to the database
    Sql,
    /// Create the replication slot and turn capture on; safe to run again
    #[command(after_help = INIT_EXAMPLES)]
    Init(InitArgs),
    /// Show the capture state, problems, lag and retained WAL
    Status,
    /// Wait until everything committed so far is copied into the outbox
    #[command(after_help = "Example:\n  outbox-relay wal wait --timeout 1m")]
    Wait(WaitArgs),
    /// Resume after a gap, a publication change or a new message prefix; missing events are not recovered
    #[command(after_help = "Example:\n  outbox-relay wal accept --reason 'added billing.outbox'")]
    Accept {
        /// Resume even if events are lost or the mappings do not match the tables
        #[arg(long)]
        force: bool,
        /// Reason to record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Discard the rest of a transaction that the server cannot send, such as one with an oversized row
    #[command(after_help = "Example:\n  outbox-relay wal skip --reason 'oversized attachment'")]
    Skip {
        /// Reason to record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Wait for capture to catch up, turn it off and drop the slot; stop the producers first
    #[command(after_help = "Example:\n  outbox-relay wal drop --reason 'major upgrade'")]
    Drop {
        /// Do not wait; events that are not yet copied are lost
        #[arg(long)]
        force: bool,
        /// Reason to record in the `audit` table
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// Also copy the existing rows, in one transaction
    #[arg(long, requires = "order_by")]
    backfill: bool,
    /// Column that orders the existing rows
    #[arg(long, value_name = "COLUMN", requires = "backfill")]
    order_by: Option<String>,
    /// Copy only rows whose --order-by column is at least VALUE; times default to UTC
    #[arg(long, value_name = "VALUE", requires = "backfill")]
    since: Option<String>,
    /// Take over from the consumer of this slot, such as Debezium; keep it running until asked to stop it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["backfill", "order_by", "since"])]
    after_slot: Option<String>,
    /// Leave out the existing rows; they are never published
    #[arg(long, conflicts_with_all = ["backfill", "order_by", "since", "after_slot"])]
    skip_existing: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Fail if capture has not caught up within this time
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    timeout: Duration,
}

pub(crate) async fn run(service: CaptureService, command: WalCommand, output: Output) -> Result<(), CommandError> {
    match command {
        WalCommand::Sql => {
            let sql = service.setup_sql()?;
            print(output, &sql, &json!({ "sql": sql }))
        }
        WalCommand::Init(args) => init(&service, args, output).await,
        WalCommand::Status => {
            let status = service.status().await?;
            print_report(output, &status_text(&status), &status)
        }
        WalCommand::Wait(wait) => {
            service.wait(wait.timeout).await?;
            print(output, "capture has caught up\n", &json!({ "caught_up": true }))
        }
        WalCommand::Accept { force, reason } => {
            service.accept(force, &warn_and_build_operator(Some(reason))).await?;

            // The change has been made. The status only adds a remark, so a failure to read it is ignored.
            let problem = service.status().await.ok().and_then(|status| status.problem);
            let text = match &problem {
                Some(problem) => format!("capture is on; not yet copying: {problem}\n"),
                None => "capture is on\n".to_owned(),
            };
            print(output, &text, &json!({ "state": "on", "problem": problem }))
        }
        WalCommand::Skip { reason } => {
            let commit = service.skip(&warn_and_build_operator(Some(reason))).await?;

            let text = format!("skipped the rest of the transaction that committed at {commit}\n");
            print(output, &text, &json!({ "skipped": commit }))
        }
        WalCommand::Drop { force, reason, wait } => {
            // Without a timeout, `remove` drops the slot at once instead of waiting for capture to catch up.
            let catch_up_timeout = if force { None } else { Some(wait.timeout) };
            let changed = service.remove(catch_up_timeout, &warn_and_build_operator(reason)).await?;

            let text = if changed { "dropped the slot; the publication remains\n" } else { "capture is already off\n" };
            print(output, text, &json!({ "state": "off", "changed": changed }))
        }
    }
}

async fn init(service: &CaptureService, args: InitArgs, output: Output) -> Result<(), CommandError> {
    // clap ensures that `--backfill` and `--order-by` come together, so the column stands for both.
    let start = match (args.order_by, &args.after_slot) {
        (Some(order_by), _) => Start::Backfill { order_by, since: args.since },
        (None, Some(slot)) => Start::AfterSlot(slot.clone()),
        (None, None) if args.skip_existing => Start::SkipExisting,
        (None, None) => Start::Now,
    };

    let mut reporter = InitReporter { old_slot: args.after_slot, next_report: Instant::now() };
    let copied_rows = service.init(&start, &warn_and_build_operator(None), |step| reporter.report(step)).await?;

    let Some(rows) = copied_rows else {
        let text = "capture is already on; nothing was changed or copied\n";
        return print(output, text, &json!({ "state": "on", "changed": false, "backfilled": 0 }));
    };

    let text = match start {
        Start::Backfill { .. } => format!("capture is on; copied {rows} existing rows\n"),
        Start::AfterSlot(slot) => {
            format!("capture is on; slot {slot:?} retains WAL until you drop it with pg_drop_replication_slot\n")
        }
        Start::SkipExisting => "capture is on; existing rows were not copied\n".to_owned(),
        _ => "capture is on\n".to_owned(),
    };
    print(output, &text, &json!({ "state": "on", "changed": true, "backfilled": rows }))
}

/// Prints the progress of `wal init` on stderr.
struct InitReporter {
    /// The slot of `--after-slot`. The steps that name it occur only with that flag.
    old_slot: Option<String>,
    /// When the number of copied rows is next printed.
    next_report: Instant,
}

impl InitReporter {
    fn report(&mut self, step: InitProgress) {
        let slot = self.old_slot.as_deref().unwrap_or_default();
        match step {
            InitProgress::Warning(finding) => eprintln!("{finding}"),
            InitProgress::CreatingSlot => eprintln!("creating the slot; this waits for open write transactions"),
            InitProgress::Copied(rows) => self.report_copied_rows(rows),
            InitProgress::AwaitingPosition(lsn) => {
                eprintln!("waiting for slot {slot:?} to confirm {lsn}; keep its connector running and events flowing");
            }
            InitProgress::AwaitingStop => {
                eprintln!("stop the connector now; waiting for slot {slot:?} to become inactive");
            }
            // `InitProgress` is non-exhaustive.
            _ => {}
        }
    }

    /// Prints the count, at most once per [`PROGRESS_INTERVAL`].
    fn report_copied_rows(&mut self, rows: u64) {
        if Instant::now() >= self.next_report {
            self.next_report = Instant::now() + PROGRESS_INTERVAL;
            eprintln!("copied {rows} rows");
        }
    }
}

/// Warns on stderr if the reason is long, and returns the user and reason to record in the `audit` table.
fn warn_and_build_operator(reason: Option<String>) -> Operator {
    // Only the API lets a caller name an actor.
    let actor = None;
    for warning in length_warnings(reason.as_deref(), actor) {
        eprintln!("warning: {warning}");
    }

    to_operator(reason, os_user())
}

fn status_text(status: &CaptureStatus) -> String {
    // A gap has its own line, which `problem` would repeat.
    let problem = if status.gap_reason.is_some() { None } else { status.problem.clone() };
    let activity = if status.slot_active { "active" } else { "inactive" };
    let fields = [
        ("state", Some(status.state.as_str().to_owned())),
        ("gap", status.gap_reason.clone()),
        ("problem", problem),
        ("clean-up", status.cleanup_problem.clone()),
        ("slot", status.slot.as_ref().map(|slot| format!("{slot} ({activity})"))),
        ("message prefix", status.message_prefix.clone()),
        ("position", status.position.map(|lsn| lsn.to_string())),
        ("lag", status.lag_bytes.map(bytes)),
        ("retained WAL", status.retained_bytes.map(bytes)),
        // This much more can be written before the slot risks invalidation.
        ("safe WAL", status.safe_bytes.map(bytes)),
    ];

    let mut text = String::new();
    for (name, value) in fields {
        if let Some(value) = value {
            text += &format!("{name}: {}\n", value.replace(char::is_control, " "));
        }
    }
    text
}

fn bytes(count: u64) -> String {
    format!("{count} bytes")
}
