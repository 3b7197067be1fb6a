//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};

use super::commands::adopt::AdoptArgs;
use super::commands::audit::AuditCommand;
use super::commands::blocked::BlockedCommand;
use super::commands::dead_letters::DeadLettersCommand;
use super::commands::enqueue::EnqueueArgs;
use super::commands::events::EventsCommand;
use super::commands::gaps::GapsCommand;
use super::commands::generate::{Generate, version};
use super::commands::handlers::HandlersCommand;
use super::commands::inbox::InboxCommand;
use super::commands::init::InitArgs;
use super::commands::migrate::UpArgs;
use super::commands::migrate_sql::{RolesArgs, SqlArgs};
use super::commands::purge::{PURGE_EXAMPLES, PurgeArgs};
use super::commands::replay::{REPLAY_EXAMPLES, ReplayArgs};
use super::commands::retries::RetriesCommand;
use super::commands::routes::RoutesCommand;
use super::commands::scheduled::ScheduledCommand;
use super::commands::wal::WalCommand;
use super::print::output::Output;
use crate::cli::settings::parse_duration;

// The `{}` in the first example is an empty table, which selects stdout without setting any of its keys.
const EXAMPLES: &str = "\
Examples:
  # Publish to stdout as JSON lines, without a configuration file
  export OUTBOX__DATABASE__URL=postgres://localhost/app OUTBOX__ROUTE__0__STDOUT={}
  outbox-relay migrate up
  outbox-relay enqueue --aggregate-type order --aggregate-id 1 --event-type order.placed --payload '{\"total\": 5}'
  outbox-relay run

  # Test connections and show the effective configuration
  outbox-relay check --connect --show

For the options and examples of a command: outbox-relay help <COMMAND>
Configuration precedence: --set, then OUTBOX__<TABLE>__<KEY>, then the file (--config or ./outbox.toml).
Exit codes: 0 success, 1 failure, 2 invalid usage or configuration, 3 `run --until-idle` left due events.";

const RUN_EXAMPLES: &str = "\
Examples:
  outbox-relay run --config /etc/outbox.toml --set log.format=json
  outbox-relay run --until-idle --timeout 50s";

/// The heading of the global options in a command's help. It follows the command's own options.
const GLOBAL: &str = "Global options";

/// Publish events from a PostgreSQL transactional outbox to a broker, at least once and in per-aggregate order
#[derive(Debug, Parser)]
#[command(name = "outbox-relay", version, long_version = version(), after_help = EXAMPLES, max_term_width = 120)]
pub(crate) struct Args {
    /// Configuration file [default: outbox.toml, if present]
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,

    /// Override a configuration key, such as relay.window=500 (repeatable)
    #[arg(long = "set", global = true, help_heading = GLOBAL, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,

    /// Act on one consumer, one queue of a destination, or one outbox of the `[outboxes]` section
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "NAME")]
    pub(crate) outbox: Option<String>,

    /// Act on every outbox, queue and consumer; routes and migrate accept it only with `[outboxes]`
    #[arg(long, global = true, help_heading = GLOBAL, conflicts_with = "outbox")]
    pub(crate) all_outboxes: bool,

    /// Output format for results and errors
    #[arg(long, global = true, help_heading = GLOBAL, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,

    #[command(subcommand)]
    pub(crate) invocation: Invocation,
}

// What the user asked for: a `Command`, which needs the configuration, or one of the commands that run without it.
#[derive(Debug, Subcommand)]
pub(crate) enum Invocation {
    /// Create a starter configuration file, or add a consumer to one
    ///
    /// Writes outbox.toml, or the file given by --config. If the file exists, a new consumer or its first route is
    /// appended to it. Nothing is ever overwritten.
    #[command(after_help = super::commands::init::EXAMPLES)]
    Init(InitArgs),
    #[command(flatten)]
    Command(Box<Command>),
    #[command(flatten)]
    Generate(Generate),
}

/// Commands that read the configuration.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the relay until SIGTERM, SIGINT or terminal hangup
    ///
    /// The relay starts even if the database or broker is unavailable, and keeps trying to connect. On the first signal
    /// it stops reading events, waits up to relay.shutdown_grace for acknowledgements, records the results, releases
    /// its leases and exits 0. A second signal exits immediately.
    ///
    /// Serves /livez, /readyz, /metrics, /api/v1 and the console at /ui/ on admin.listen.
    #[command(after_help = RUN_EXAMPLES)]
    Run {
        /// Publish the events that are due and exit, without serving admin.listen; exit 3 if some are left
        #[arg(long)]
        until_idle: bool,
        /// With --until-idle, stop after this time
        #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
        #[arg(requires = "until_idle")]
        timeout: Duration,
    },

    /// Serve the console and the API for a database, without publishing
    ///
    /// Needs no route and ignores any that is configured: it takes no lease and publishes nothing. Use it beside relays
    /// that are embedded in your services. Serves /livez, /readyz, /api/v1 and the console at /ui/ on admin.listen.
    #[command(
        after_help = "Example:\n  OUTBOX__DATABASE__URL=postgres://localhost/app OUTBOX__ADMIN__TOKEN_FILE=outbox.token outbox-relay console"
    )]
    Console,

    /// Create or upgrade the outbox schema
    #[command(subcommand)]
    Migrate(Migrate),

    /// Show or create the exchanges, queues, streams and topics that the configuration needs
    ///
    /// Lists what exists, what is missing and what differs. It never deletes anything, and can be repeated or
    /// run twice at once. Exits 1 if a broker is unreachable or refuses, or if a setting is unsafe.
    #[command(after_help = super::commands::provision::EXAMPLES)]
    Provision {
        /// Create what is missing
        #[arg(long)]
        apply: bool,
        // `--apply` never changes an existing object, and `--grow` never creates one. Each is a mode of its own.
        /// Raise the max_bytes of existing NATS streams to the configured value
        #[arg(long, conflicts_with = "apply")]
        grow: bool,
        /// Exit 0 even if a setting can lose or reorder events
        #[arg(long)]
        allow_unsafe: bool,
    },

    /// Validate the configuration and optionally test connections
    ///
    /// Opens no connections without --connect, so it can run in CI. Exits 0 on success, 1 if a database or broker check
    /// fails, and 2 if the configuration is invalid.
    #[command(after_help = "Examples:\n  outbox-relay check\n  outbox-relay check --connect --output json")]
    Check {
        /// Also check the database (version, schema, privileges) and the brokers
        #[arg(long)]
        connect: bool,
        /// Print each effective value and its source, with secrets redacted
        #[arg(long)]
        show: bool,
        /// Only warn of a broker setting that can lose or reorder events
        #[arg(long, requires = "connect")]
        allow_unsafe: bool,
    },

    /// Show backlog, relay ownership and delivery problems
    #[command(after_help = "Example:\n  outbox-relay status --output json")]
    Status {
        /// Exit 1 if the worst problem is a warning, 2 if it is an error, and 3 if the status cannot be read
        #[arg(long)]
        exit_code: bool,
    },

    /// Find events in any state, show why they are waiting, or delete them
    #[command(subcommand, after_help = super::commands::events::EXAMPLES)]
    Events(EventsCommand),

    /// List, pause or resume routes
    #[command(subcommand, after_help = super::commands::routes::EXAMPLES)]
    Routes(RoutesCommand),

    /// List the changes that operators have made
    #[command(subcommand)]
    Audit(AuditCommand),

    /// List, show, redrive or discard dead letters
    ///
    /// By default, a failed event blocks its aggregate and is not a dead letter; see `blocked`. Changes are recorded in
    /// the `audit` table. Requires the outbox_operator role.
    #[command(subcommand, after_help = super::commands::dead_letters::EXAMPLES)]
    DeadLetters(DeadLettersCommand),

    /// List, retry or skip failed events that block their aggregates
    ///
    /// A blocked event is retried automatically, unless it crashes the relay. A running relay picks up changes within
    /// about a second. Changes are recorded in the `audit` table.
    #[command(subcommand, after_help = super::commands::blocked::EXAMPLES)]
    Blocked(BlockedCommand),

    /// List failed events awaiting a retry, or retry them now
    #[command(subcommand, after_help = super::commands::retries::EXAMPLES)]
    Retries(RetriesCommand),

    /// List or cancel scheduled events
    ///
    /// Changes are recorded in the `audit` table.
    #[command(subcommand, after_help = super::commands::scheduled::EXAMPLES)]
    Scheduled(ScheduledCommand),

    /// Republish events from the history (history.keep) in their original order
    ///
    /// Events move back into the outbox, after any newer events of the same aggregate. Concurrent replays move each
    /// event only once. Changes are recorded in the `audit` table. Requires the outbox_operator role.
    #[command(after_help = REPLAY_EXAMPLES)]
    Replay(ReplayArgs),

    /// Delete old history or dead letters
    ///
    /// Relays do this automatically when history.keep or dead_letters.keep is set. History partitions are dropped only
    /// when they are entirely older than the cutoff. Changes are recorded in the `audit` table. Requires the
    /// outbox_operator role.
    #[command(after_help = PURGE_EXAMPLES)]
    Purge(PurgeArgs),

    /// Set up, inspect or remove change data capture from the write-ahead log
    ///
    /// Relays with a `[capture]` section do the capturing. Changes are recorded in the `audit` table.
    #[command(subcommand, after_help = super::commands::wal::EXAMPLES)]
    Wal(WalCommand),

    /// Propose a mapping for an existing outbox table, or print the SQL that cuts over from its relay
    ///
    /// Changes nothing, and needs only database.url. The output is a `[[capture.table]]` entry, with notes and sample
    /// events as comments. A mapping for the table in --mapping, or else in the configuration, replaces the proposal.
    #[command(after_help = super::commands::adopt::EXAMPLES)]
    Adopt(Box<AdoptArgs>),

    /// Find the events that a consumer has missed, or create or purge its inbox table
    #[command(subcommand, after_help = super::commands::inbox::EXAMPLES)]
    Inbox(InboxCommand),

    /// List a Rust consumer's handlers, or stop waiting for one after a rollback
    #[command(subcommand, after_help = super::commands::handlers::EXAMPLES)]
    Handlers(HandlersCommand),

    /// List or acknowledge messages that a broker deleted before a consumer received them
    #[command(subcommand, after_help = super::commands::gaps::EXAMPLES)]
    Gaps(GapsCommand),

    /// Write events to the outbox in one transaction
    #[command(after_help = super::commands::enqueue::EXAMPLES)]
    Enqueue(Box<EnqueueArgs>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Migrate {
    /// Apply pending migrations; safe to run again
    Up(UpArgs),
    /// Show applied and pending migrations; exit 1 if any are pending
    Status,
    /// Print the migration SQL without connecting to the database
    #[command(after_help = "Example:\n  outbox-relay migrate sql | psql -v ON_ERROR_STOP=1 app")]
    Sql(SqlArgs),
    /// Print the SQL for database roles and privileges without connecting to the database
    ///
    /// The roles are outbox_producer, outbox_relay, outbox_operator, outbox_reader and outbox_migrator; the prefix is
    /// the schema name. Run the SQL as an administrator after migrating, on installation and on every upgrade.
    #[command(after_help = "Example:\n  outbox-relay migrate roles | psql -v ON_ERROR_STOP=1 app")]
    Roles(RolesArgs),
}
