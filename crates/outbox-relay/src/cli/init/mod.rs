//! `init`: creates a starter configuration file.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use super::output::{Output, print_report};
use super::program;
use crate::admin::failure::CommandError;
use crate::cli::brokers::custom;
use crate::cli::settings::compiled_in;
use crate::cli::settings::table::{Broker, State};

/// The brokers that can be a source, each with a URL that receives what the broker's own template publishes.
const SOURCES: [(&str, &str); 5] = [
    ("rabbitmq", "amqp://localhost?queue=billing&exchange=events"),
    ("nats", "nats://localhost:4222?stream=EVENTS&consumer=billing&stream_subjects=events.>"),
    ("kafka", "kafka://localhost:9092?topic=events&group=billing"),
    ("redis", "redis://localhost:6379?stream=events:order&group=billing"),
    ("sqs", "sqs+https://sqs.us-east-1.amazonaws.com/123456789012/events.fifo"),
];

const HANDLER_TABLE: &str = r#"[route.webhook]
# Your handler. It answers 2xx when it is done, 422 to reject an event and 503 during an outage.
url = "http://localhost:8080/events"
# Sign the requests if others can reach the handler: replace this with secret_file.
signing = "none"
# How many events are handled at once.
max_in_flight = 8
"#;

/// `source` is the broker to receive from, and `broker` the destination.
pub(super) fn init(
    brokers: &[Broker],
    source: Option<&str>,
    broker: &str,
    route: Option<&str>,
    path: Option<&Path>,
    output: Output,
) -> Result<(), CommandError> {
    let path = path.unwrap_or(Path::new("outbox.toml"));
    let name = format!("name = {:?}", route.unwrap_or("events"));
    let available = compiled_in(brokers);
    let text = match source {
        Some(source) => render_source(brokers, source, broker, &available)?,
        None => render(brokers, broker, &available)?,
    };
    let text = text.replacen(r#"name = "events""#, &name, 1);
    create(path, &text).map_err(|error| {
        CommandError::Failed(match error.kind() {
            io::ErrorKind::AlreadyExists => format!("{path:?} already exists; choose another file with --config"),
            _ => format!("cannot create {path:?}: {error}"),
        })
    })?;
    let text = format!("created {path:?}; edit the addresses in it, then run `outbox-relay migrate up`");
    print_report(output, &text, &serde_json::json!({ "file": path.to_string_lossy(), "broker": broker }))
}

fn render(brokers: &[Broker], broker: &str, available: &[&str]) -> Result<String, CommandError> {
    Ok(program::in_examples(include_str!("header.toml")).into_owned() + &table(brokers, broker, available)?)
}

fn render_source(brokers: &[Broker], source: &str, broker: &str, available: &[&str]) -> Result<String, CommandError> {
    let Some((_, url)) = SOURCES.into_iter().find(|(name, _)| *name == source) else {
        let names = SOURCES.map(|(name, _)| name).join(", ");
        return Err(CommandError::Usage(format!("--source: {source:?} cannot be a source; use one of {names}")));
    };
    require(source, available)?;
    let table = table(brokers, broker, available)?;
    let header = program::in_examples(include_str!("source.toml")).replace("{url}", url);
    Ok(header + if broker == "webhook" { HANDLER_TABLE } else { &table })
}

fn table(brokers: &[Broker], broker: &str, available: &[&str]) -> Result<String, CommandError> {
    let Some(entry) = brokers.iter().find(|entry| entry.name == broker && !entry.discards()) else {
        return Err(CommandError::Usage(format!("unknown broker {broker:?}; available: {}", available.join(", "))));
    };
    require(broker, available)?;
    Ok(if let State::Custom(_) = entry.state { custom::template(entry) } else { (entry.init_template)() })
}

fn require(broker: &str, available: &[&str]) -> Result<(), CommandError> {
    if available.contains(&broker) {
        return Ok(());
    }
    Err(CommandError::Usage(format!("this binary lacks {broker}; reinstall it with --features cli,{broker}")))
}

/// Creates a file that only its owner can read, since it may hold credentials.
fn create(path: &Path, text: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options.write(true).create_new(true).open(path)?.write_all(text.as_bytes());
    // Remove a partly written file, because `init` refuses to overwrite one and could not be run again.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::brokers::ALL;

    #[test]
    fn every_broker_has_a_config_template_that_is_available_only_with_its_cargo_feature() {
        for name in ALL.iter().filter(|broker| !broker.discards()).map(|broker| broker.name) {
            assert!(render(ALL, name, &[name]).unwrap().contains(&format!("[route.{name}]")));
            assert!(
                matches!(render(ALL, name, &[]), Err(CommandError::Usage(text)) if text.ends_with(&format!("cli,{name}")))
            );
        }
    }
}
