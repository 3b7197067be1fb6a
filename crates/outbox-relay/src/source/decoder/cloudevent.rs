//! Reads any valid CloudEvent, by adding the attributes that the relay's own have.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::wire::{Format, Unreadable};
use outbox_core::{Delivery, Headers, MAX_NAME_BYTES, Undecodable};
use serde_json::value::RawValue;

use super::id::derived_id;
use super::{Decoded, header};

/// The header prefixes of the HTTP and NATS, Kafka and AMQP bindings.
const PREFIXES: [&str; 4] = ["ce-", "ce_", "cloudEvents:", "cloudEvents_"];

/// Returns the prefix of a binary-mode CloudEvent's attributes.
pub(super) fn prefix(message: &Undecodable) -> Option<&'static str> {
    PREFIXES.into_iter().find(|prefix| header(message, &format!("{prefix}specversion")).is_some())
}

/// A message that claims to be a CloudEvent.
pub(super) struct CloudEvent<'a> {
    message: &'a Undecodable,
    /// All attributes as text.
    attributes: Headers,
    /// The members of the body, in structured mode.
    members: Option<BTreeMap<String, &'a RawValue>>,
}

impl<'a> CloudEvent<'a> {
    /// Structured mode is recognized by its body, because NATS and SQS producers often send no content type.
    pub(super) fn detect(message: &'a Undecodable) -> Option<Self> {
        let is_structured =
            header(message, "content-type").is_some_and(|kind| kind.starts_with("application/cloudevents"));
        if let Some(prefix) = prefix(message).filter(|_| !is_structured).map(str::to_ascii_lowercase) {
            let attribute = |name: &String| Some(name.to_ascii_lowercase().strip_prefix(&prefix)?.to_owned());
            let attributes = message.headers.iter().filter_map(|(name, value)| Some((attribute(name)?, value.clone())));
            return Some(Self { message, attributes: attributes.collect(), members: None });
        }
        let members: BTreeMap<String, &RawValue> = serde_json::from_slice(&message.body).ok()?;
        members.get("specversion")?;
        let present = members
            .iter()
            .filter(|(name, value)| !matches!(name.as_str(), "data" | "data_base64") && value.get() != "null");
        let text = |value: &RawValue| serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
        let attributes = present.map(|(name, value)| (name.clone(), text(value))).collect();
        Some(Self { message, attributes, members: Some(members) })
    }

    pub(super) fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Decodes the event, whose headers then include every attribute with the prefix `ce-`. Its aggregate is the key by
    /// which the broker has ordered it, if it has one.
    pub(super) fn read(&self, format: &Format, aggregate_type: &str) -> Result<Decoded, Unreadable> {
        let required =
            |name| self.attribute(name).ok_or_else(|| Unreadable::new(format!("the attribute `{name}`"), "is missing"));
        let source = required("source")?;
        let key = self.message.origin.key.as_deref().and_then(|key| str::from_utf8(key).ok());
        let key = self.attribute("partitionkey").or(key.filter(|key| !key.is_empty() && !key.contains('\0')));
        let subject = self.attribute("subject");
        let added = [
            ("id", derived_id(source, required("id")?).to_string()),
            ("subject", aggregate_id(key.or(subject).unwrap_or(source))),
            ("aggregatetype", aggregate_type.to_owned()),
        ];
        let attributes = || self.attributes.iter().map(|(name, value)| (format!("ce-{name}"), value.clone()));
        let mut headers = self.message.headers.clone();
        headers.extend(attributes().chain(added.map(|(name, value)| (format!("ce-{name}"), value))));
        let body = match &self.members {
            None => self.message.body.clone(),
            Some(members) => {
                let content_type = self.attribute("datacontenttype").unwrap_or("application/json");
                headers.retain(|name, _| !name.eq_ignore_ascii_case("content-type"));
                headers.insert("ce-datacontenttype".to_owned(), content_type.to_owned());
                data(members, content_type)?.into()
            }
        };
        let mut event = format.read(headers, body, "ce-")?;
        event.headers.extend(attributes());
        let subject = subject.map(aggregate_id).filter(|subject| *subject != event.aggregate_id);
        Ok(Decoded { delivery: Delivery::Event(event), subject })
    }
}

fn aggregate_id(name: &str) -> String {
    if name.len() > MAX_NAME_BYTES { derived_id("", name).to_string() } else { name.to_owned() }
}

/// Returns the payload of a structured-mode event. Data that is not JSON, such as XML, is sent as a JSON string.
fn data(members: &BTreeMap<String, &RawValue>, content_type: &str) -> Result<Vec<u8>, Unreadable> {
    let text = |value: &RawValue| serde_json::from_str::<String>(value.get()).ok();
    let is_json =
        content_type.to_ascii_lowercase().split(';').next().is_some_and(|kind| kind.trim_end().ends_with("json"));
    match (members.get("data_base64").filter(|value| value.get() != "null"), members.get("data")) {
        (Some(encoded), _) => text(encoded)
            .and_then(|encoded| STANDARD.decode(encoded).ok())
            .ok_or_else(|| Unreadable::new("`data_base64` in the body", "is not valid base64")),
        (None, Some(data)) => Ok(text(data).filter(|_| !is_json).unwrap_or_else(|| data.get().to_owned()).into_bytes()),
        (None, None) => Ok(Vec::new()),
    }
}
