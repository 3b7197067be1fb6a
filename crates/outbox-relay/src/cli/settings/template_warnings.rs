//! Warns about headers and bodies that would not be sent as they were probably meant.
//!
//! The checks render a sample of each value in a route's message template, and look at what the destination's broker
//! would make of it. No warning quotes a value, which may be a secret.

use outbox_core::MessageTemplate;
use outbox_core::unstable::{find_placeholder, template_samples};
use outbox_core::wire::encode_ascii_header;

use super::keys::parse_table;
use super::{DestinationSettings, Table};

pub(super) fn all(destination: &DestinationSettings) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(template) = &destination.template {
        let label = destination.label();
        warnings.extend(of_template(template, destination).iter().map(|warning| format!("{label}: {warning}")));
    }

    if destination.broker.name() == "webhook" {
        warnings.extend(of_webhook(&destination.broker));
    }
    warnings
}

fn of_template(template: &MessageTemplate, destination: &DestinationSettings) -> Vec<String> {
    let mut warnings = Vec::new();
    if !template.has_payload() {
        warnings.push("no value of `body` is \"{payload}\", so no payload is sent".to_owned());
    }

    for sample in template_samples(template) {
        let key = &sample.key;
        // The sample is already rendered, so a placeholder that remains in it was written as `{{name}}`.
        if let Some(name) = find_placeholder(&sample.text).map(str::escape_debug) {
            warnings.push(format!(
                "`{key}` has double braces, which are sent as literal ones; write `{{{name}}}` for the value"
            ));
        }
        if let Some(name) = &sample.header
            && let Some(change) = header_change(destination, name, &sample.text)
        {
            warnings.push(format!("`{key}` {change}"));
        }
    }
    warnings
}

/// Describes how the broker's encoding changes one of the route's headers.
fn header_change(destination: &DestinationSettings, name: &str, value: &str) -> Option<&'static str> {
    match destination.broker.name() {
        "webhook" if encode_ascii_header(name, value) != value => Some(
            "is sent percent-encoded, because it has `%`, an outer space or a character outside printable ASCII; \
             the webhook's own `headers` are sent unchanged",
        ),
        #[cfg(feature = "nats")]
        "nats" if !outbox_nats::is_sent_unchanged(name, value) => Some(
            "is sent percent-encoded, because its name has `:`, or its value has `%`, an outer space or a character \
             outside printable ASCII; avoid those, or decode it in the consumer",
        ),
        #[cfg(feature = "sqs")]
        "sqs" => {
            let attributes = outbox_sqs::attributes(&aws::worst_case_event(destination)?, &destination.format);
            aws::change(&attributes, name, value)
        }
        #[cfg(feature = "sns")]
        "sns" => {
            let attributes = outbox_sns::attributes(&aws::worst_case_event(destination)?, &destination.format);
            aws::change(&attributes, name, value)
        }
        _ => None,
    }
}

/// Reports placeholders in the headers of a webhook's own table.
fn of_webhook(table: &Table) -> Vec<String> {
    let path = table.path();
    let mut warnings = Vec::new();

    let headers = table.read_text("headers").and_then(|json| parse_table(&json).ok()).unwrap_or_default();
    for (name, value) in headers {
        if find_placeholder(&value).is_some() {
            warnings.push(format!(
                "{path}.headers.{name} is not a template and is used literally; use placeholders in `{}.headers`",
                table.scope_path()
            ));
        }
    }

    if table.read_text("authorization").is_some_and(|value| find_placeholder(&value).is_some()) {
        warnings.push(format!("{path}.authorization is not a template and is used literally; use several routes"));
    }
    warnings
}

/// SQS and SNS allow ten attributes per message. A header that gets no attribute of its own is packed with the other
/// such headers into one JSON attribute named `headers`.
#[cfg(any(feature = "sqs", feature = "sns"))]
mod aws {
    use outbox_core::unstable::{mark_route_headers, template_samples};
    use outbox_core::{Envelope, NewEvent, Payload};

    use crate::cli::settings::DestinationSettings;

    /// Returns a sample event with the route's headers, and the least room for them. It has one more header whose name
    /// is not valid for an attribute, so that the JSON attribute `headers` takes one of the ten places.
    pub(super) fn worst_case_event(destination: &DestinationSettings) -> Option<Envelope> {
        let template = destination.template.as_ref()?;
        let event = NewEvent::new("a", "a", "a", Payload::raw_json("1")).with_header("no attribute", "a");
        let mut event = Envelope::new(1, uuid::Uuid::nil().into(), event);

        for sample in template_samples(template) {
            if let Some(name) = sample.header {
                event.headers.insert(name, sample.text);
            }
        }
        mark_route_headers(&mut event, template);
        Some(event)
    }

    /// Describes how a header differs from the message attribute that is sent for it.
    pub(super) fn change(attributes: &[(String, String)], name: &str, value: &str) -> Option<&'static str> {
        // The attribute `headers` is the packed JSON object, even if the route has a header of that name.
        let attribute = attributes.iter().find(|(other, _)| other == name && other != "headers");
        match attribute {
            Some((_, sent)) if sent == value => None,
            Some(_) => Some(
                "is sent percent-encoded, because it has `%`, a control character or, on SNS, `\"` or `\\`; \
                 avoid those, or decode it in the consumer",
            ),
            None => Some(
                "can end up only in the JSON attribute `headers`; an attribute of its own needs a value, a name of \
                 letters, digits and `_-.`, and room among the ten",
            ),
        }
    }
}
