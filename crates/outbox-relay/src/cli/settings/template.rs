//! Reads `headers`, `body` and `content_type` of a route or destination.

use outbox_core::wire::Format;
use outbox_core::{ConfigError, Envelope, MessageTemplate, NewEvent, Payload};

use super::keys::parse_table;
use super::lookup::Lookup;
use super::path::Scope;
use super::table::Table;
use crate::admin::failure::problem::InvalidInput;

/// The printable characters that an HTTP header's name cannot contain.
const HTTP_DELIMITERS: &str = r#""(),/:;<=>?@[\]{}"#;

/// Returns the message template, or `None` if none of its keys is set.
pub(super) fn read(
    lookup: &Lookup<'_>,
    scope: Scope,
    format: &Format,
    broker: &Table,
) -> Result<Option<MessageTemplate>, InvalidInput> {
    let mut template: Option<MessageTemplate> = None;
    for name in ["headers", "body", "content_type"] {
        let path = lookup.merged.inherited_path(scope, name);
        let Some(text) = lookup.text(&path) else { continue };

        let so_far = template.unwrap_or_default();
        let extended = match name {
            "headers" => with_headers(so_far, &text, format, broker),
            "body" => with_body(so_far, &text),
            _ => with_content_type(so_far, &text, format),
        };

        match extended {
            Ok(extended) => template = Some(extended),
            Err(error) => {
                // The error may name something within the key, such as one header.
                let key = path.with_full_key("route").child(&error.field).to_string();
                return Err(InvalidInput::new(key, error.problem).at(lookup.origin(&path)));
            }
        }
    }
    Ok(template)
}

fn with_headers(
    mut template: MessageTemplate,
    json: &str,
    format: &Format,
    broker: &Table,
) -> Result<MessageTemplate, ConfigError> {
    let headers = parse_table(json).map_err(|problem| ConfigError::new("headers", problem))?;
    for (name, text) in headers {
        template = template.with_header(&name, &text)?;
        // An empty value keeps an event's credential from a webhook.
        let clears_credential = text.is_empty() && broker.name() == "webhook";
        if !clears_credential && let Some(problem) = refusal(&name, format, broker) {
            return Err(ConfigError::new(format!("headers.{name}"), problem));
        }
    }
    Ok(template)
}

/// Text that is not JSON is passed on as a JSON string.
fn with_body(template: MessageTemplate, text: &str) -> Result<MessageTemplate, ConfigError> {
    let body = serde_json::from_str(text).unwrap_or_else(|_| serde_json::Value::from(text));
    template.with_body(&body)
}

fn with_content_type(template: MessageTemplate, text: &str, format: &Format) -> Result<MessageTemplate, ConfigError> {
    let is_other_json_type = text.contains("json") && text != "application/json";
    if is_other_json_type && format.as_str() == "cloudevents-structured" {
        let problem = "this format would send the JSON as `data_base64`; remove the key";
        return Err(ConfigError::new("content_type", problem));
    }

    template.with_content_type(text)
}

/// Returns why the publisher would rename or reject a header.
fn refusal(name: &str, format: &Format, broker: &Table) -> Option<String> {
    if let Some(problem) = refusal_by_broker(name, broker) {
        return Some(problem.to_owned());
    }
    if is_renamed_by_format(name, format, broker) {
        return Some(format!("the format `{}` reserves this header", format.as_str()));
    }
    None
}

fn refusal_by_broker(name: &str, broker: &Table) -> Option<&'static str> {
    match broker.name() {
        #[cfg(feature = "webhook")]
        "webhook" if outbox_webhook::is_control(&name.to_ascii_lowercase()) => {
            Some("controls the request; use the webhook's own `authorization` or `headers`")
        }
        "webhook" if name.contains(|c| HTTP_DELIMITERS.contains(c)) => Some("is not a valid name in HTTP"),
        "nats" if name.to_ascii_lowercase().contains("nats-") => Some("is reserved for NATS"),
        "pubsub" if name.to_ascii_lowercase().starts_with("goog") && !name.starts_with("googclient_trace") => {
            Some("is reserved for Pub/Sub")
        }
        "redis" if name.eq_ignore_ascii_case("payload") => Some("is the field of the body"),
        _ => None,
    }
}

/// Renders a sample event with only this header, to see whether the format keeps its name.
fn is_renamed_by_format(name: &str, format: &Format, broker: &Table) -> bool {
    let cloudevents_prefix = match broker.name() {
        "kafka" => "ce_".to_owned(),
        _ => broker.read_text("cloudevents_prefix").unwrap_or_else(|| "ce-".to_owned()),
    };

    let event = NewEvent::new("a", "a", "a", Payload::raw_json("1")).with_header(name, "a");
    let sample = Envelope::new(1, uuid::Uuid::nil().into(), event);
    format.render(&sample, &cloudevents_prefix).own.is_empty()
}
