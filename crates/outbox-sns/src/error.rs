//! The errors that are specific to SNS. `outbox_aws::error` classifies them, and the errors common to AWS services.
//!
//! The codes come from <https://docs.aws.amazon.com/sns/latest/api/API_PublishBatch.html>.

use outbox_aws::error::Service;

pub(crate) const SNS: Service = Service {
    name: "sns",
    // These mark errors from the topic's KMS key.
    code_prefixes: &["KMS.", "KMS"],
    is_unusable,
    // `InvalidParameter`: "Invalid parameter: Message too long"
    too_large: "Message too long",
};

/// SNS reports an ARN that it does not accept with a generic code, so only the text identifies it.
fn is_unusable(code: &str, message: &str) -> bool {
    matches!(code, "EndpointDisabled" | "PlatformApplicationDisabled")
        || (code == "InvalidParameter" && message.starts_with("Invalid parameter: Topic"))
}

#[cfg(test)]
mod tests {
    use outbox_aws::error::{Fault, Stage};
    use outbox_core::ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};

    use super::*;

    #[test]
    fn error_codes_map_to_expected_kinds() {
        for (status, code, message, kind) in [
            (404, "NotFound", "", Misconfigured),
            (403, "AuthorizationError", "", Misconfigured),
            (403, "InvalidSecurity", "", Misconfigured),
            (400, "KMSAccessDenied", "", Misconfigured),
            (400, "KMSDisabled", "", Misconfigured),
            (400, "KMSInvalidState", "", Misconfigured),
            (400, "KMSNotFound", "", Misconfigured),
            (403, "KMSOptInRequired", "", Misconfigured),
            (400, "EndpointDisabled", "", Misconfigured),
            (400, "InvalidParameter", "Invalid parameter: TopicArn", Misconfigured),
            (403, "InvalidClientTokenId", "", Unavailable),
            (403, "ExpiredToken", "", Unavailable),
            (400, "KMSThrottling", "", Throttled),
            (400, "Throttling", "", Throttled),
            (429, "Throttled", "", Throttled),
            (500, "InternalError", "", Unconfirmed),
            (400, "BatchRequestTooLong", "", Rejected),
            (400, "InvalidParameter", "Invalid parameter: Message too long", Rejected),
            (400, "InvalidParameter", "", Failed),
            (400, "ParameterValueInvalid", "", Failed),
            (400, "ValidationException", "", Failed),
        ] {
            let found = SNS.classify(Fault::Refused { status, code: Some(code), message }, Stage::Sending);
            assert_eq!((found.kind, found.blames_event), (kind, matches!(kind, Rejected | Failed)), "{code} {message}");
        }
    }
}
