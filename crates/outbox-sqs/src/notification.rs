//! The JSON envelope in which SNS delivers a message unless the subscription uses raw message delivery:
//! <https://docs.aws.amazon.com/sns/latest/dg/sns-sqs-as-subscriber.html>.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The fields of an envelope that decoding needs. The signature is not verified: the queue's policy controls who sends.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Notification {
    #[serde(rename = "Type")]
    kind: String,
    topic_arn: String,
    /// The same in every delivery of a notification, unlike the ID of the SQS message.
    #[cfg(feature = "subscriber")]
    pub(crate) message_id: Option<String>,
    #[cfg(feature = "subscriber")]
    subject: Option<String>,
    pub(crate) message: String,
    #[serde(default)]
    message_attributes: BTreeMap<String, Attribute>,
}

#[derive(Deserialize)]
struct Attribute {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(rename = "Value")]
    value: String,
}

impl Notification {
    /// Returns `None` if the body is not an SNS notification.
    pub(crate) fn parse(body: &str) -> Option<Self> {
        let parsed: Self = serde_json::from_str(body).ok()?;
        let is_from_sns = parsed.topic_arn.starts_with("arn:") && parsed.topic_arn.split(':').nth(2) == Some("sns");
        (parsed.kind == "Notification" && is_from_sns).then_some(parsed)
    }

    /// Returns the attributes that a raw delivery would have as strings.
    pub(crate) fn attributes(&self) -> BTreeMap<&str, &str> {
        let strings = self.message_attributes.iter().filter(|(_, attribute)| !attribute.kind.starts_with("Binary"));
        strings.map(|(name, attribute)| (name.as_str(), attribute.value.as_str())).collect()
    }

    /// Returns the attributes that a raw delivery would have as bytes. Invalid base64 is left as it is.
    #[cfg(feature = "subscriber")]
    pub(crate) fn binary_attributes(&self) -> Vec<(String, Vec<u8>)> {
        use base64::Engine as _;
        use base64::engine::general_purpose::STANDARD;

        let decode = |text: &str| STANDARD.decode(text).unwrap_or_else(|_| text.as_bytes().to_vec());
        let binary = self.message_attributes.iter().filter(|(_, attribute)| attribute.kind.starts_with("Binary"));
        binary.map(|(name, attribute)| (name.clone(), decode(&attribute.value))).collect()
    }

    /// Returns the envelope's own fields, as headers for a mapping.
    #[cfg(feature = "subscriber")]
    pub(crate) fn fields(self) -> impl Iterator<Item = (String, String)> {
        let fields = [("MessageId", self.message_id), ("TopicArn", Some(self.topic_arn)), ("Subject", self.subject)];
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sns_notifications_are_envelopes() {
        let body = r#"{"Type":"Notification","TopicArn":"arn:aws:sns:r:1:t","Message":"m","MessageAttributes":
            {"a":{"Type":"String","Value":"1"},"b":{"Type":"Binary","Value":"AA=="}}}"#;
        assert_eq!(Notification::parse(body).unwrap().attributes(), BTreeMap::from([("a", "1")]));
        for (from, to) in [("Notification", "SubscriptionConfirmation"), (":sns:", ":sqs:"), (r#""m""#, "{}")] {
            assert!(Notification::parse(&body.replace(from, to)).is_none(), "{to}");
        }
        assert!(Notification::parse("text").is_none());
    }
}
