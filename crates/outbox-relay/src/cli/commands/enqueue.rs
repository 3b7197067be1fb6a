//! `enqueue`: writes events into the outbox, in one transaction.
//!
//! It writes up to 256 MiB of events.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use outbox_core::units::parse_time;
use outbox_core::{EventId, NewEvent, Payload, parse_headers};
use outbox_tls::text;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::admin::escape::excerpt;
use crate::admin::failure::CommandError;
use crate::admin::response::Items;
use crate::admin::{AdminService, Due};
use crate::cli::print::output::{Output, print};
use crate::cli::settings::parse_duration;

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay enqueue --aggregate-type order --aggregate-id 17 --event-type order.placed --payload '{\"total\": 5}'
  outbox-relay enqueue --aggregate-type scan --aggregate-id 9 --event-type scan.made \\
      --payload-file scan.png --content-type image/png --header tenant=acme

  # Schedule an event; `scheduled cancel` can delete it until it is due
  outbox-relay enqueue --in 10m --aggregate-type order --aggregate-id 17 --event-type order.expired --payload '{}'

  # Write several events atomically, one JSON object per line
  printf '%s\\n' '{\"aggregate_type\":\"order\",\"aggregate_id\":\"1\",\"event_type\":\"order.placed\",\"payload\":{}}' \\
      | outbox-relay enqueue --stdin

Each line requires aggregate_type, aggregate_id, event_type and either payload (any JSON) or payload_base64 (bytes).
Optional fields: content_type, headers (a JSON object) and event_id (UUID).
Prints the event ids in input order, one per line.";

/// Size limit for stdin and payload files, because all events of the transaction are held in memory.
const MAX_INPUT_BYTES: u64 = 256 * 1024 * 1024;

#[derive(Debug, Args)]
pub(crate) struct EnqueueArgs {
    /// Aggregate type, such as order
    #[arg(long, required_unless_present = "stdin", value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Aggregate id; events of one aggregate are published in order
    #[arg(long, required_unless_present = "stdin", value_name = "ID")]
    aggregate_id: Option<String>,
    /// Event type, such as order.placed
    #[arg(long, required_unless_present = "stdin", value_name = "NAME")]
    event_type: Option<String>,
    /// JSON payload
    #[arg(long, required_unless_present_any = ["stdin", "payload_file"], conflicts_with = "payload_file")]
    #[arg(value_name = "JSON")]
    payload: Option<String>,
    /// Read the payload from a file: JSON, or binary with --content-type
    #[arg(long, value_name = "FILE")]
    payload_file: Option<PathBuf>,
    /// Treat the payload as opaque bytes of this media type
    #[arg(long, requires = "payload_file", value_name = "TYPE")]
    content_type: Option<String>,
    /// Add a header (repeatable)
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Event id [default: a new UUIDv7]
    #[arg(long, value_name = "UUID")]
    event_id: Option<Uuid>,
    /// Schedule delivery after a delay by the database clock, such as 10m, 1h30m or 7d
    #[arg(long = "in", value_parser = parse_duration, value_name = "DELAY")]
    delay: Option<Duration>,
    /// Schedule delivery at a time, such as 2026-12-24 or 2026-12-24T18:00:00+01:00; UTC unless it has an offset
    #[arg(long, conflicts_with = "delay", value_name = "TIME")]
    at: Option<String>,
    /// Read events from stdin, one JSON object per line
    #[arg(long, conflicts_with_all = [
        "aggregate_type", "aggregate_id", "event_type", "payload", "payload_file", "content_type", "headers", "event_id"
    ])]
    stdin: bool,
}

pub(crate) async fn run(mut admin: AdminService, args: &EnqueueArgs, output: Output) -> Result<(), CommandError> {
    let events = if args.stdin {
        let input = read_limited(std::io::stdin(), "stdin")?;
        from_lines(&input)?
    } else {
        vec![from_flags(args)?]
    };
    let due = match &args.at {
        Some(at) => Some(Due::At(parse_due_time(at)?)),
        None => args.delay.map(Due::In),
    };

    let ids = admin.enqueue(&events, due).await?;

    let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
    let items = ids.into_iter().map(|event_id| Written { event_id }).collect();
    // If printing fails, say that the events were written; otherwise the caller might retry and write them twice.
    print(output, &text, &Items::new(items))
        .map_err(|failure| failure.context("the events are committed, do not write them again"))
}

#[derive(Debug, Serialize)]
struct Written {
    event_id: EventId,
}

fn parse_due_time(text: &str) -> Result<SystemTime, CommandError> {
    parse_time(text)
        .ok_or_else(|| CommandError::Usage(format!("--at: `{text}` is not a timestamp like 2026-12-24T18:00:00Z")))
}

fn from_flags(args: &EnqueueArgs) -> Result<NewEvent, CommandError> {
    // clap ensures that the three names and one of the payload flags are present, so no default is ever used.
    let aggregate_type = args.aggregate_type.clone().unwrap_or_default();
    let aggregate_id = args.aggregate_id.clone().unwrap_or_default();
    let event_type = args.event_type.clone().unwrap_or_default();
    let payload = match &args.payload_file {
        Some(path) => read_payload(path, args.content_type.as_deref())?,
        None => Payload::raw_json(args.payload.clone().unwrap_or_default()),
    };

    let mut headers = Vec::new();
    for header in &args.headers {
        let Some((name, value)) = header.split_once('=') else {
            return Err(CommandError::Usage("--header needs NAME=VALUE".to_owned()));
        };
        headers.push((name.to_owned(), value.to_owned()));
    }

    let mut event = with_headers(NewEvent::new(aggregate_type, aggregate_id, event_type, payload), headers)
        .map_err(|problem| CommandError::Usage(format!("--header: {problem}")))?;
    if let Some(id) = args.event_id {
        event = event.with_event_id(EventId::from_uuid(id));
    }
    Ok(event)
}

/// Reads `--payload-file`, which is JSON unless it has a content type.
fn read_payload(path: &Path, content_type: Option<&str>) -> Result<Payload, CommandError> {
    let name = path.display().to_string();
    let file = std::fs::File::open(path).map_err(|error| unreadable_payload(&name, error))?;
    let data = read_limited(file, &name)?;

    if let Some(content_type) = content_type {
        return Ok(Payload::bytes(data, content_type.to_owned()));
    }

    // The JSON is validated when the event is written.
    let json = text::decode(&data).map_err(|problem| unreadable_payload(&name, problem))?;
    Ok(Payload::raw_json(json))
}

fn unreadable_payload(name: &str, problem: impl Display) -> CommandError {
    CommandError::Usage(format!("--payload-file {name} can't be read: {problem}"))
}

/// Reads at most [`MAX_INPUT_BYTES`]. `name` stands for the input in errors.
fn read_limited(input: impl Read, name: &str) -> Result<Vec<u8>, CommandError> {
    text::read_bytes(input, MAX_INPUT_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => {
            CommandError::Usage(format!("{name} exceeds {MAX_INPUT_BYTES} bytes; split the input"))
        }
        _ => CommandError::Failed(format!("{name} can't be read: {error}")),
    })
}

/// Adds the headers to the event. Rejects duplicate names, because only the last value would be kept.
fn with_headers(mut event: NewEvent, headers: Vec<(String, String)>) -> Result<NewEvent, String> {
    let mut names = BTreeSet::new();
    for (name, value) in headers {
        if !names.insert(name.clone()) {
            return Err(format!("the header `{}` is given twice; keep one of them", excerpt(&name)));
        }
        event = event.with_header(name, value);
    }
    Ok(event)
}

/// Parses the input of `--stdin`.
pub(crate) fn from_lines(input: &[u8]) -> Result<Vec<NewEvent>, CommandError> {
    let lines =
        text::decode(input).map_err(|problem| CommandError::Usage(format!("stdin can't be read: {problem}")))?;

    let mut events = Vec::new();
    for (index, line) in lines.lines().enumerate() {
        if line.trim_ascii().is_empty() {
            continue;
        }
        let event = from_line(line.as_bytes())
            .map_err(|problem| CommandError::Usage(format!("line {}: {problem}", index + 1)))?;
        events.push(event);
    }

    if events.is_empty() {
        return Err(CommandError::Usage("stdin contains no events".to_owned()));
    }
    Ok(events)
}

fn from_line(json: &[u8]) -> Result<NewEvent, String> {
    let line: Line<'_> = serde_json::from_slice(json).map_err(|error| describe_invalid_line(json, &error))?;

    let aggregate_type = required_string("aggregate_type", line.aggregate_type)?;
    let aggregate_id = required_string("aggregate_id", line.aggregate_id)?;
    let event_type = required_string("event_type", line.event_type)?;
    let payload = line.to_payload()?;
    let headers = match line.headers {
        Some(json) => parse_headers(json.get().as_bytes()).map_err(|error| error.to_string())?,
        None => Vec::new(),
    };

    let mut event = with_headers(NewEvent::new(aggregate_type, aggregate_id, event_type, payload), headers)?;
    if let Some(id) = optional_string("event_id", line.event_id)? {
        event = event.with_event_id(id.parse().map_err(|_| "event_id must be a UUID")?);
    }
    Ok(event)
}

/// One line of stdin. Values are converted one by one, so that errors can name the field without quoting its value.
#[derive(Default, Deserialize)]
// The fields borrow from the input, and `bound` tells serde that the input outlives them.
#[serde(default, deny_unknown_fields, bound(deserialize = "'de: 'a"))]
struct Line<'a> {
    aggregate_type: Option<&'a RawValue>,
    aggregate_id: Option<&'a RawValue>,
    event_type: Option<&'a RawValue>,
    #[serde(deserialize_with = "present")]
    payload: Option<&'a RawValue>,
    payload_base64: Option<&'a RawValue>,
    content_type: Option<&'a RawValue>,
    headers: Option<&'a RawValue>,
    event_id: Option<&'a RawValue>,
}

impl Line<'_> {
    fn to_payload(&self) -> Result<Payload, String> {
        let content_type = optional_string("content_type", self.content_type)?;
        let base64 = optional_string("payload_base64", self.payload_base64)?;
        let json = self.payload.map(RawValue::get);

        match (json, base64) {
            (Some(json), None) => Ok(Payload::typed_json(json.to_owned(), content_type.unwrap_or_default())),
            // Beside `payload_base64`, `"payload": null` means that the field is not used. Alone, it is a payload.
            (None | Some("null"), Some(base64)) => {
                let data = STANDARD.decode(base64).map_err(|_| "payload_base64 is not valid base64 with padding")?;
                Ok(Payload::Bytes { data: data.into(), content_type })
            }
            _ => Err("needs exactly one of payload and payload_base64".to_owned()),
        }
    }
}

/// Distinguishes `"payload": null`, which is a valid payload, from a missing field.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

fn required_string(name: &str, value: Option<&RawValue>) -> Result<String, String> {
    optional_string(name, value)?.ok_or_else(|| format!("{name} is missing"))
}

fn optional_string(name: &str, value: Option<&RawValue>) -> Result<Option<String>, String> {
    let Some(value) = value else { return Ok(None) };
    let text = serde_json::from_str::<String>(value.get()).map_err(|_| format!("{name} must be a string"))?;
    Ok(Some(text))
}

/// Says why `json` is not a [`Line`], without quoting any of its values.
fn describe_invalid_line(json: &[u8], error: &serde_json::Error) -> String {
    // Parse it as any object, to find out what kind of error it is. Most of serde's messages could quote a value.
    match serde_json::from_slice::<BTreeMap<String, &RawValue>>(json) {
        Ok(_) => format!("is not an event: {}", describe_wrong_field(error)),
        Err(type_error) if type_error.is_data() => "is not an event: expected a JSON object".to_owned(),
        Err(syntax_error) => format!("invalid JSON (at column {})", syntax_error.column()),
    }
}

/// Shortens serde's message about an unknown or duplicate field, which quotes no value. For example:
///
/// ```text
/// unknown field `paylod`, expected one of `aggregate_type`, … at line 1 column 9
/// ```
fn describe_wrong_field(error: &serde_json::Error) -> String {
    let message = error.to_string();

    // An unknown name can have any length, so the part up to its end is cut short. A duplicate has no such part.
    let name_end = message.rfind("`, expected ").unwrap_or(0);
    let (with_unknown_name, rest) = message.split_at(name_end);

    // Each line is parsed on its own, so serde's line number is always 1, and would mislead.
    format!("{}{}", excerpt(with_unknown_name), rest.replace(" at line 1 ", " at "))
}

#[cfg(test)]
mod tests {
    use outbox_core::Event as _;

    use super::*;

    #[test]
    fn null_is_accepted_for_optional_fields_and_errors_name_the_field() {
        let line = |rest: &str| {
            from_line(format!(r#"{{"aggregate_type":"a","event_type":"e","payload":null{rest}}}"#).as_bytes())
        };
        line(r#","aggregate_id":"1","headers":null,"event_id":null,"content_type":null,"payload_base64":null"#)
            .unwrap();
        line(r#","aggregate_id":"1","headers":{"version":2},"payload_base64":"AA==""#).unwrap();
        assert_eq!(line("").unwrap_err(), "aggregate_id is missing");
        assert_eq!(line(r#","aggregate_id":17"#).unwrap_err(), "aggregate_id must be a string");
        assert!(line(r#","id":17"#).unwrap_err().contains("unknown field `id`"));
    }

    #[test]
    fn stdin_lines_are_parsed_into_events() {
        let text = r#"{"aggregate_type":"order","aggregate_id":"1","event_type":"e","payload":{"n": 1.10},"headers":{"a":"b"}}

{"aggregate_type":"order","aggregate_id":"2","event_type":"e","payload_base64":"AP8K","content_type":"x/y"}
{"aggregate_type":"order","aggregate_id":"3","event_type":"e","payload":null,"event_id":"00000000-0000-0000-0000-000000000001"}"#;
        let events = from_lines(text.as_bytes()).unwrap();
        let one = NewEvent::new("order", "1", "e", Payload::raw_json(r#"{"n": 1.10}"#)).with_header("a", "b");
        let two = NewEvent::new("order", "2", "e", Payload::bytes(vec![0, 255, 10], "x/y"));
        assert_eq!(events[..2], [one, two]);
        assert_eq!(events[2].event_id().unwrap().as_uuid(), Uuid::from_u128(1));
        assert_eq!(events[2].payload().unwrap(), Payload::raw_json("null"));
    }

    #[test]
    fn invalid_line_is_reported_by_number_without_its_content() {
        let check = |line: &str, expected: &str| {
            let text = format!("\n{line}\n");
            let Err(CommandError::Usage(problem)) = from_lines(text.as_bytes()) else { panic!("{line}") };
            assert!(problem.contains(expected) && !problem.contains("geheim"), "{problem}");
        };
        let with = |rest: &str| format!(r#"{{"aggregate_type":"o","aggregate_id":"1","event_type":"e"{rest}}}"#);
        check("", "stdin contains no events");
        check("{geheim", "line 2: invalid JSON");
        check(r#"{"aggregate_type":"geheim"}"#, "line 2: aggregate_id is missing");
        check(&with(""), "line 2: needs exactly one of payload and payload_base64");
        check(&with(r#","payload":1,"payload_base64":"""#), "line 2: needs exactly one");
        check(&with(r#","payload_base64":"geheim!""#), "line 2: payload_base64 is not valid base64");
        check(&with(r#","payload":1,"paylod":"geheim""#), "line 2: is not an event");
        let twice = r#","payload":1,"headers":{"tenant":"geheim","a":"b","tenant":"geheim"}"#;
        check(&with(twice), "line 2: the header `tenant` is given twice");
    }

    #[test]
    fn long_names_are_shortened_in_errors() {
        let problem = |rest: String| {
            let line = format!(r#"{{"aggregate_type":"o","aggregate_id":"1","event_type":"e","payload":1,{rest}}}"#);
            let problem = from_line(line.as_bytes()).unwrap_err();
            assert!(problem.len() < 450 && problem.contains('…'), "{problem}");
            problem
        };
        for name in ["x", "🦀", "\u{202e}", "`, expected "].map(|part| part.repeat(1_000)) {
            assert!(problem(format!(r#""{name}":1"#)).contains("expected one of `aggregate_type`"));
            assert!(problem(format!(r#""headers":{{"{name}":1,"{name}":2}}"#)).contains("is given twice"));
        }
    }
}
