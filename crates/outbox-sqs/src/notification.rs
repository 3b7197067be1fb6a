//! The JSON envelope in which SNS delivers a message unless the subscription uses raw message delivery:
//! <https://docs.aws.amazon.com/sns/latest/dg/sns-sqs-as-subscriber.html>.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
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

impl Notification {
    /// Returns `None` if the body is not an SNS notification.
    pub(crate) fn parse(body: &str) -> Option<Self> {
        let parsed: Self = serde_json::from_str(body).ok()?;

        let is_from_sns = parsed.topic_arn.starts_with("arn:") && parsed.topic_arn.split(':').nth(2) == Some("sns");
        if parsed.kind == "Notification" && is_from_sns { Some(parsed) } else { None }
    }

    /// Returns the attributes that a raw delivery would have as strings.
    pub(crate) fn attributes(&self) -> BTreeMap<&str, &str> {
        self.message_attributes
            .iter()
            .filter(|(_, attribute)| !attribute.is_binary())
            .map(|(name, attribute)| (name.as_str(), attribute.value.as_str()))
            .collect()
    }

    /// Returns the attributes that a raw delivery would have as bytes. Invalid base64 is left as it is.
    pub(crate) fn binary_attributes(&self) -> Vec<(String, Vec<u8>)> {
        self.message_attributes
            .iter()
            .filter(|(_, attribute)| attribute.is_binary())
            .map(|(name, attribute)| (name.clone(), attribute.to_bytes()))
            .collect()
    }

    /// Returns the envelope's own fields, as headers for a mapping.
    #[cfg(feature = "subscriber")]
    pub(crate) fn fields(self) -> Vec<(String, String)> {
        let mut fields = vec![("TopicArn".to_owned(), self.topic_arn)];
        if let Some(id) = self.message_id {
            fields.push(("MessageId".to_owned(), id));
        }
        if let Some(subject) = self.subject {
            fields.push(("Subject".to_owned(), subject));
        }
        fields
    }
}

/// A message attribute in an envelope. The value of a binary one is in base64.
#[derive(Deserialize)]
struct Attribute {
    #[serde(rename = "Type")]
    kind: String,
    #[serde(rename = "Value")]
    value: String,
}

impl Attribute {
    fn is_binary(&self) -> bool {
        self.kind.starts_with("Binary")
    }

    fn to_bytes(&self) -> Vec<u8> {
        STANDARD.decode(&self.value).unwrap_or_else(|_| self.value.as_bytes().to_vec())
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
