//! `init`: creates a starter configuration file, or extends an existing one.
//!
//! It can add a `[[route]]` that publishes the service's own outbox to a broker, and a `[[consumer]]` that delivers
//! received events to an HTTP handler or to another broker.
//!
//! `init` creates a commented `outbox.toml` with the history turned on. Beside it are the admin token and, for a
//! webhook, the signing secret `outbox.secret`. Only their owner can read these files.
//!
//! If the file exists, `init` appends a consumer or a first route, and removes nothing. It adds a RabbitMQ consumer's
//! queue to the route's `bindings`, so that events wait for that queue.

mod bindings;
mod file;
mod plan;
mod templates;

use std::path::Path;

use clap::Args;

use self::file::Existing;
use self::plan::{Plan, Publisher, RABBITMQ, WEBHOOK};
use self::templates::{Consumer, HEADER, Templates};
use crate::admin::failure::CommandError;
use crate::cli::brokers;
use crate::cli::print::output::{Output, print_report};
use crate::cli::print::program;
use crate::cli::settings::table::Broker;
use crate::cli::settings::{DEFAULT_FILE, token_file};

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay init --broker nats                     # publish the outbox
  outbox-relay init --source nats --name shipping     # receive, and call an HTTP handler
  outbox-relay init --source nats --publish           # both
  outbox-relay init --source rabbitmq --broker kafka  # bridge two brokers";

#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    // Without `--source`, this is where the outbox is published. With it, this is where the consumer delivers.
    #[arg(long, value_name = "NAME", help = broker_help(), required_unless_present = "source")]
    broker: Option<String>,
    /// Add a consumer that receives from rabbitmq, nats, kafka, redis or sqs, and delivers to an HTTP handler or to
    /// --broker
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Name of the consumer, its schema and its subscription [default: billing]
    #[arg(long, value_name = "NAME", requires = "source", value_parser = parse_name)]
    name: Option<String>,
    /// Also publish the service's own outbox to the broker of --source
    #[arg(long, requires = "source")]
    publish: bool,
}

/// Writes the TOML tables that `args` asks for.
///
/// A custom binary can register a function that transforms the events of one route, and refuses to start without that
/// route. `required_route` is its name.
pub(crate) fn init(
    brokers: &[Broker],
    args: &InitArgs,
    required_route: Option<&str>,
    path: Option<&Path>,
    output: Output,
) -> Result<(), CommandError> {
    let path = path.unwrap_or(Path::new(DEFAULT_FILE));
    let existing = Existing::read(path)?;
    let plan = Plan::new(args, existing.as_ref(), required_route);

    // Rendering fails for an unknown broker. It comes first, so that a wrong flag is reported before a conflict with
    // the existing file.
    let templates = Templates::new(brokers);
    let mut additions = Vec::new();
    if let Some(publisher) = &plan.publisher {
        additions.push(render_publisher(&templates, publisher)?);
        if let Some(existing) = &existing {
            existing.check_new_publisher()?;
        }
    }
    if let Some(consumer) = &plan.consumer {
        additions.push(render_consumer(&templates, consumer)?);
        if let Some(existing) = &existing {
            existing.check_new_consumer(consumer.name)?;
        }
    }

    // A file that has the section keeps its choice, also if that is `off`.
    let needs_history = existing.as_ref().is_none_or(|existing| plan.consumer.is_some() && !existing.has("history"));
    if needs_history {
        let tables = include_str!("history.toml").to_owned();
        additions.insert(0, Addition { tables, description: "a history of 30 days".to_owned() });
    }

    let mut tables: String = additions.iter().map(|addition| addition.tables.as_str()).collect();

    // A Redis route or source that is in the file already decides the stream.
    let reads_redis = plan.consumer.as_ref().is_some_and(|consumer| consumer.source == "redis");
    let route_stream = if reads_redis { existing.as_ref().and_then(Existing::redis_stream) } else { None };
    if let Some(stream) = route_stream {
        tables = templates::reading_redis_stream(&tables, stream);
    } else if existing.as_ref().is_some_and(|existing| existing.text.contains("?stream=events:order&")) {
        tables = templates::reading_redis_stream(&tables, "events:order")
            .replace("\nstream = \"events\"", "\nstream = \"events:order\"");
    }

    let is_signed = plan.publisher.as_ref().is_some_and(|publisher| publisher.broker == WEBHOOK);
    let secret_file = path.with_extension("secret");
    if is_signed {
        file::create_signing_secret(&secret_file)?;
        // TOML reads a JSON string too.
        tables = tables.replace(r#""webhook.secret""#, &serde_json::json!(secret_file.to_string_lossy()).to_string());
    }

    // A new route lists the consumer's queue already.
    let unlisted_queue = match &plan.consumer {
        Some(consumer) if consumer.source == RABBITMQ && plan.publisher.is_none() => Some(consumer.name),
        _ => None,
    };
    let with_queue = match (&existing, unlisted_queue) {
        (Some(existing), Some(queue)) => bindings::with_queue(&existing.text, queue),
        _ => None,
    };

    match &existing {
        Some(existing) => existing.extend_to(&format!("{}{tables}", with_queue.as_ref().unwrap_or(&existing.text)))?,
        None => file::create(path, &format!("{}{tables}", program::with_program_name(HEADER)))?,
    }

    let mut text = summary(path, existing.as_ref(), &additions, &plan);
    if is_signed {
        text += &format!("\ngive the receiver the secret in {secret_file:?}; keep that file out of version control");
    }
    if let Some(stream) = route_stream
        && stream.contains('{')
    {
        text += &format!("\nthe route writes the streams {stream}; give the consumer a source for each of them");
    }
    if let Some(queue) = unlisted_queue {
        text += &match with_queue {
            Some(_) => format!("\n`bindings` lists the queue {queue}, so events wait until `provision` has created it"),
            None => format!("\nadd {queue:?} to the producer's `bindings`, so that events wait for this queue"),
        };
    }
    print_report(output, &text, &serde_json::json!({ "file": path.to_string_lossy(), "broker": plan.broker }))
}

/// A publisher, a consumer or the history, for the file.
struct Addition {
    tables: String,
    /// How the summary names it.
    description: String,
}

fn render_publisher(templates: &Templates<'_>, publisher: &Publisher<'_>) -> Result<Addition, CommandError> {
    let Publisher { broker, route, bound_queues } = publisher;
    let tables = templates.publisher(broker, route, bound_queues)?;

    Ok(Addition { tables, description: format!("a route from the outbox to {broker}") })
}

fn render_consumer(templates: &Templates<'_>, consumer: &Consumer<'_>) -> Result<Addition, CommandError> {
    let Consumer { name, source, destination, .. } = *consumer;
    let tables = templates.consumer(consumer)?;

    let target = if destination == "webhook" { "an HTTP handler" } else { destination };
    Ok(Addition { tables, description: format!("the consumer `{name}` from {source} to {target}") })
}

/// Says what was written, and what to do next.
fn summary(path: &Path, existing: Option<&Existing<'_>>, additions: &[Addition], plan: &Plan<'_>) -> String {
    let verb = if existing.is_some() { "extended" } else { "created" };
    let added = additions.iter().map(|addition| addition.description.as_str()).collect::<Vec<_>>().join(" and ");
    let mut text =
        format!("{verb} {path:?} with {added}\nedit the addresses in it, then run `outbox-relay migrate up`");

    if existing.is_none() {
        let token = token_file::default_path(path);
        text += &format!("\nsign in to the console with the token in {token:?}; keep that file out of version control");
    }

    // The first consumer gets the SQS queue that a publisher's route fills. Any later one gets a new, empty queue.
    if let Some(consumer) = &plan.consumer
        && consumer.source == "sqs"
        && consumer.index > 0
    {
        text += &format!(
            "\nan SQS queue serves one consumer, and nothing feeds {}.fifo yet; make it another \
             `[[route.destination]]` of the producer, or subscribe it to an SNS topic",
            consumer.name
        );
    }
    text
}

/// The help for `--broker`. It also lists the brokers that are not compiled in.
fn broker_help() -> String {
    // `[route.discard]` is registered like a broker, but only drops events.
    let mut names: Vec<&str> =
        brokers::ALL.iter().filter(|broker| !broker.discards()).map(|broker| broker.name).collect();
    let last = names.pop().unwrap_or_default();
    format!("Destination: {} or {last}", names.join(", "))
}

/// Accepts a name that the library accepts for a consumer.
fn parse_name(name: &str) -> Result<String, String> {
    match name_problem(name) {
        Some(problem) => Err(problem),
        None => Ok(name.to_owned()),
    }
}

/// The library validates a consumer's name only together with its limits, so this passes valid limits.
fn name_problem(name: &str) -> Option<String> {
    let inbox_retention = None;
    let errors = crate::source::problems(name, crate::source::DEFAULT_MAX_BACKLOG, inbox_retention);
    errors.into_iter().next().map(|error| error.problem)
}
