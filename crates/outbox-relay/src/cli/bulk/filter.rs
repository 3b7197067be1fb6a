//! Filter and pagination flags.
//!
//! Values are exact, except that `inbox verify` also takes a route's patterns. In `--error-pattern`, `*` stands for a
//! word with a digit, other than an HTTP status code or a URL's host and port.
//!
//! Commands, the API and the console accept the same times, including `2026-12-24 18:00:00+01` and `2026-12-24 18:00`.
//! A date is its midnight. A duration is an age, except for `--in` and `--due-before`.

use clap::Args;
use outbox_core::EventId;
use uuid::Uuid;

use crate::admin::{ERROR_KINDS, Filter, Page};

/// Says in the help of each command which time its `--since` and `--before` mean.
pub(crate) fn describe_times(program: clap::Command) -> clap::Command {
    program.mut_subcommands(|group| {
        let name = group.get_name().to_owned();
        describe_time(&name, group).mut_subcommands(|command| describe_time(&name, command))
    })
}

fn describe_time(group: &str, command: clap::Command) -> clap::Command {
    let verb = match (group, command.get_name()) {
        ("dead-letters", _) => "became dead letters",
        ("blocked", _) => "became blocked",
        ("retries", _) => "last failed",
        ("scheduled", _) => "were written, whenever they are due,",
        ("events", "discard") => "were written",
        ("events", "list") => "last failed, were published, or else were written",
        ("replay", _) | ("inbox", "verify") => "were published",
        _ => return command,
    };

    command.mut_args(|arg| match arg.get_id().as_str() {
        "since" => arg.help(format!(
            "Select events that {verb} since TIME: an age by the database clock (1h30m), a date (2026-12-24) or a \
             timestamp (2026-12-24T18:00:00Z); UTC unless it has an offset"
        )),
        // For a scheduled event, `--before` reads as a due time.
        "before" if group == "scheduled" => arg.hide(true).value_parser(refuse_before),
        "created_before" | "before" => arg.help(format!("Select events that {verb} before TIME")),
        _ => arg,
    })
}

fn refuse_before(_time: &str) -> Result<String, &'static str> {
    Err("use --due-before for the due time, or --created-before for the time of scheduling")
}

#[derive(Debug, Args)]
pub(crate) struct FilterArgs {
    /// Filter by event id (repeatable)
    #[arg(long = "event-id", value_name = "UUID")]
    event_ids: Vec<Uuid>,
    /// Filter by aggregate type (repeatable; verify also takes a route's patterns)
    #[arg(long, value_name = "NAME")]
    aggregate_type: Vec<String>,
    /// Filter by aggregate id
    #[arg(long, value_name = "ID")]
    aggregate_id: Option<String>,
    /// Filter by event type (repeatable; verify also takes a route's patterns, such as 'order.*')
    #[arg(long, value_name = "NAME")]
    event_type: Vec<String>,
    /// Filter by the active route that matches
    #[arg(long, value_name = "NAME", conflicts_with = "all")]
    route: Option<String>,
    /// Select events that no active route matches
    #[arg(long, conflicts_with_all = ["all", "route"])]
    unrouted: bool,
    // `describe_times` adds the help of these two.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
    /// Select all events
    #[arg(long, conflicts_with_all = ["event_ids", "aggregate_type", "aggregate_id", "event_type", "since", "before"])]
    all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs<F: Args = FilterWithErrorArgs> {
    #[command(flatten)]
    filter: F,
    /// Page size, 1 to 10,000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000), value_name = "N")]
    limit: u32,
    /// Start after this id, the last one of the previous page
    #[arg(long, default_value_t = 0, value_name = "ID")]
    after: i64,
}

#[derive(Debug, Args)]
pub(crate) struct FilterWithErrorArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Filter by the kind of the last error
    #[arg(long, value_name = "KIND", value_parser = ERROR_KINDS, conflicts_with = "all")]
    kind: Option<String>,
    /// Filter by the exact text of the last error
    #[arg(long, value_name = "TEXT", conflicts_with = "all")]
    error: Option<String>,
    /// Filter by a pattern that `dead-letters reasons --normalized` prints; * stands for a word with a digit
    #[arg(long, value_name = "PATTERN", conflicts_with = "all")]
    error_pattern: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ScheduledFilterArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Select events that are due before TIME: a duration from now (14d), a date or a timestamp
    #[arg(long, value_name = "TIME", conflicts_with = "all")]
    due_before: Option<String>,
    // `describe_times` adds the help.
    #[arg(long, value_name = "TIME", conflicts_with = "all")]
    created_before: Option<String>,
}

impl From<ScheduledFilterArgs> for Filter {
    fn from(args: ScheduledFilterArgs) -> Self {
        Self { due_before: args.due_before, created_before: args.created_before, ..args.filter.into() }
    }
}

impl From<FilterArgs> for Filter {
    fn from(args: FilterArgs) -> Self {
        let filter = Self {
            event_ids: args.event_ids.into_iter().map(EventId::from_uuid).collect(),
            aggregate_id: args.aggregate_id,
            route: args.route,
            unrouted: args.unrouted,
            since: args.since,
            before: args.before,
            all: args.all,
            ..Self::default()
        };
        filter.with_types(args.aggregate_type, args.event_type)
    }
}

impl From<FilterWithErrorArgs> for Filter {
    fn from(args: FilterWithErrorArgs) -> Self {
        Self { kind: args.kind, error: args.error, error_pattern: args.error_pattern, ..args.filter.into() }
    }
}

impl<F: Args + Into<Filter>> ListArgs<F> {
    pub(crate) fn into_filter_and_page(self) -> (Filter, Page) {
        (self.filter.into(), Page { after: self.after, limit: self.limit })
    }
}
