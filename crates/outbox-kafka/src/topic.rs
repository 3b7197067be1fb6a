//! Renders valid Kafka topic names from templates and arbitrary event data. Performs no I/O.
//!
//! Kafka allows only `a-z A-Z 0-9 . _ -`, so the escape character is `_` instead of `%`. In event data, each byte of a
//! disallowed character or of the separator `.` becomes `_` and two uppercase hexadecimal digits. An `_` is escaped
//! only if it could be mistaken for an escape sequence, so `order_placed` is unchanged and distinct values yield
//! distinct tokens. See <https://kafka.apache.org/documentation/#topicconfigs>.

use outbox_core::unstable::push_escaped;
use outbox_core::wire::Format;
use outbox_core::{Envelope, PublishError, TopicSyntax, TopicTemplate};

use crate::error::rejected;

/// Apache Kafka's `Topic.MAX_NAME_LENGTH`. A partition's directory name consists of the topic, a dash and the partition
/// number, and must fit into 255 bytes.
const MAX_TOPIC_BYTES: usize = 249;

const SYNTAX: TopicSyntax = TopicSyntax::new(MAX_TOPIC_BYTES).with_separator('.');

/// Parses a template and validates its literal text.
pub(crate) fn parse(template: &str) -> Result<TopicTemplate, String> {
    let parsed = TopicTemplate::parse(template, SYNTAX).map_err(|error| error.to_string())?;

    if let Some(illegal) = parsed.literals().flat_map(str::chars).find(|c| !is_legal(*c)) {
        return Err(format!(
            "`{template}` contains {illegal:?}; Kafka topics allow only a-z, A-Z, 0-9, `.`, `_` and `-`"
        ));
    }
    if matches!(template, "" | "." | "..") {
        return Err(format!("`{template}` is not a valid topic name"));
    }

    Ok(parsed)
}

/// Renders the topic for an event.
///
/// # Errors
/// Returns `Rejected` if the event lacks a header that the template uses, or if the topic is too long.
pub(crate) fn render(template: &TopicTemplate, event: &Envelope, format: &Format) -> Result<String, PublishError> {
    let push = if matches!(format, Format::Debezium) { push_as_debezium } else { push_escaped };
    template.render_with(event, push).map_err(|error| rejected(error.to_string()).with_source(error))
}

/// Whether `template` might render as `topic`. Placeholders match anything, and literal parts match anywhere.
pub(crate) fn may_render(template: &TopicTemplate, topic: &str) -> bool {
    if template.is_static() {
        return topic == template.as_str();
    }

    template.literals().all(|literal| topic.contains(literal))
}

/// Appends the value unescaped if Kafka allows it, to match the topic names that Debezium's outbox event router
/// produces.
fn push_as_debezium(topic: &mut String, value: &str) {
    if value.chars().all(is_legal) && !matches!(value, "." | "..") {
        topic.push_str(value);
    } else {
        push_escaped(topic, value);
    }
}

fn is_legal(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

#[cfg(test)]
mod tests {
    use outbox_core::{ErrorKind, EventId, Headers, NewEvent, Payload};

    use super::*;

    fn event(aggregate_id: &str) -> Envelope {
        Envelope::new(
            1,
            EventId::from_uuid(uuid::Uuid::nil()),
            NewEvent::new("order", aggregate_id, "order_placed", Payload::raw_json("{}")),
        )
        .with_headers(Headers::from([("tenant".into(), "a b".into())]))
    }

    #[test]
    fn event_fields_are_escaped_to_valid_topic_name_characters() {
        let check = |template: &str, aggregate_id: &str, topic: &str| {
            let rendered = render(&parse(template).unwrap(), &event(aggregate_id), &Format::Plain).unwrap();
            assert_eq!(rendered, topic);
            assert!(rendered.chars().all(is_legal), "{rendered}");
        };
        check("{aggregate_type}.{event_type}", "1", "order.order_placed");
        check("x.{aggregate_id}", "a.b", "x.a_2Eb");
        check("{aggregate_id}", "..", "_2E_2E");
        check("{aggregate_id}", "a_2Eb", "a_5F2Eb");
        check("{aggregate_id}", "a_2eb", "a_2eb");
        check("{aggregate_id}", "a_b_", "a_b_5F");
        check("{aggregate_id}", "a_B", "a_5FB");
        check("{aggregate_id}", "__", "__5F");
        check("x-{aggregate_id}", "%/\\\r\n\0", "x-_25_2F_5C_0D_0A_00");
        check("x.{aggregate_id}", "żó", "x._C5_BC_C3_B3");
        check("{header:tenant}", "1", "a_20b");
    }

    #[test]
    fn debezium_format_keeps_valid_topic_names_unescaped() {
        let template = parse("outbox.event.{aggregate_id}").unwrap();
        for (value, token) in [("USER_ACCOUNT", "USER_ACCOUNT"), ("com.acme.Order", "com.acme.Order"), ("a b", "a_20b")]
        {
            let topic = render(&template, &event(value), &Format::Debezium).unwrap();
            assert_eq!(topic, format!("outbox.event.{token}"));
        }
    }

    #[test]
    fn distinct_values_escape_to_distinct_tokens() {
        let alphabet = ["_", "2", "E", "e", ".", "é", "-", "x"];
        let mut values = vec![String::new()];
        for _ in 0..4 {
            let longer = values.iter().flat_map(|value| alphabet.map(|c| format!("{value}{c}")));
            values = longer.collect();
        }
        let token = |value: &String| {
            let mut token = String::new();
            push_escaped(&mut token, value);
            token
        };
        let tokens: std::collections::BTreeSet<_> = values.iter().map(token).collect();
        assert_eq!(tokens.len(), values.len());
    }

    #[test]
    fn invalid_templates_and_events_are_rejected_with_details() {
        let check = |template: &str, problem: &str| assert_eq!(parse(template).unwrap_err(), problem);
        check("", "`` is not a valid topic name");
        check("..", "`..` is not a valid topic name");
        check("{x", "unbalanced braces in topic template `{x`");
        let rest = "Kafka topics allow only a-z, A-Z, 0-9, `.`, `_` and `-`";
        check("orders.*", &format!("`orders.*` contains '*'; {rest}"));
        check("zamówienia", &format!("`zamówienia` contains 'ó'; {rest}"));
        check(&"x".repeat(250), "the topic has 250 bytes, the broker allows 249");
        let error = render(&parse("{aggregate_id}").unwrap(), &event(&"é".repeat(42)), &Format::Plain).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert_eq!(error.report(), "the topic has 252 bytes, the broker allows 249");
        let error = render(&parse("{header:absent}").unwrap(), &event("1"), &Format::Plain).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.report().contains("header `absent`"), "{}", error.report());
    }
}
