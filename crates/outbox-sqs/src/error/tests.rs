use outbox_aws::error::{Classification, Fault, Stage};
use outbox_core::ErrorKind;

use super::*;
use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};
use Stage::{Checking, Sending};

fn refused<'a>(status: u16, code: impl Into<Option<&'a str>>) -> Fault<'a> {
    Fault::Refused { status, code: code.into(), message: "why" }
}

#[test]
fn faults_map_to_expected_error_kinds() {
    let check = |fault, stage, kind, blames_event| {
        assert_eq!(SQS.classify(fault, stage), Classification { kind, blames_event }, "{fault:?} {stage:?}");
    };
    for stage in [Sending, Checking] {
        check(Fault::Unbuildable, stage, Misconfigured, false);
        check(Fault::NoCredentials, stage, Unavailable, false);
        check(Fault::NotConnected, stage, Unavailable, false);
    }
    check(Fault::NoResponse, Sending, Unconfirmed, false);
    check(Fault::NoResponse, Checking, Unavailable, false);

    // Error codes for a whole request. The SDK reports a code by its name in the older query protocol if it has one,
    // and otherwise by its name in the API model, so both forms are tested.
    let whole = |code, kind, blames| check(refused(400, code), Sending, kind, blames);
    whole("AWS.SimpleQueueService.NonExistentQueue", Misconfigured, false);
    whole("QueueDoesNotExist", Misconfigured, false);
    whole("com.amazonaws.sqs#QueueDoesNotExist", Misconfigured, false);
    whole("AWS.SimpleQueueService.QueueDeletedRecently", Misconfigured, false);
    whole("InvalidAddress", Misconfigured, false);
    whole("AccessDenied", Misconfigured, false);
    whole("AccessDeniedException", Misconfigured, false);
    whole("KMS.AccessDeniedException", Misconfigured, false);
    whole("KmsDisabled", Misconfigured, false);
    whole("KMS.DisabledException", Misconfigured, false);
    whole("KMS.InvalidStateException", Misconfigured, false);
    whole("KMS.NotFoundException", Misconfigured, false);
    whole("KMS.InvalidKeyUsageException", Misconfigured, false);
    whole("KMS.OptInRequired", Misconfigured, false);
    whole("AWS.SimpleQueueService.UnsupportedOperation", Misconfigured, false);
    whole("InvalidAction", Misconfigured, false);
    whole("InvalidClientTokenId", Unavailable, false);
    whole("UnrecognizedClientException", Unavailable, false);
    whole("SignatureDoesNotMatch", Unavailable, false);
    whole("InvalidSignatureException", Unavailable, false);
    whole("ExpiredToken", Unavailable, false);
    whole("ExpiredTokenException", Unavailable, false);
    whole("MissingAuthenticationTokenException", Unavailable, false);
    whole("RequestExpired", Unavailable, false);
    whole("RequestThrottled", Throttled, false);
    whole("ThrottlingException", Throttled, false);
    whole("Throttling", Throttled, false);
    whole("ThrottledException", Throttled, false);
    whole("OverLimit", Throttled, false);
    whole("KMS.ThrottlingException", Throttled, false);
    whole("KmsThrottled", Throttled, false);
    whole("RequestLimitExceeded", Throttled, false);
    whole("InvalidMessageContents", Rejected, true);
    whole("AWS.SimpleQueueService.BatchRequestTooLong", Rejected, true);
    whole("BatchRequestTooLong", Rejected, true);
    whole("InvalidParameterValue", Failed, true);
    whole("AWS.SimpleQueueService.InvalidBatchEntryId", Failed, true);
    whole("Strange", Failed, true);

    check(refused(503, "ServiceUnavailable"), Sending, Throttled, false);
    check(refused(503, None), Sending, Throttled, false);
    check(refused(429, None), Sending, Throttled, false);
    check(refused(403, "Strange"), Sending, Misconfigured, false);
    check(refused(413, None), Sending, Rejected, true);
    check(refused(413, "Strange"), Sending, Rejected, true);
    for status in [301, 400, 403, 404] {
        check(refused(status, None), Sending, Misconfigured, false);
    }
    for status in [500, 502, 504] {
        check(refused(status, None), Sending, Unconfirmed, false);
        check(refused(status, "Strange"), Sending, Unconfirmed, false);
        check(refused(status, None), Checking, Unavailable, false);
    }
    check(refused(500, "InternalError"), Sending, Unconfirmed, false);
    check(refused(500, "InternalFailure"), Checking, Unavailable, false);
    check(refused(400, "InvalidParameterValue"), Checking, Misconfigured, false);

    let size = "One or more parameters are invalid. Reason: Message must be shorter than 262144 bytes.";
    check(Fault::Refused { status: 400, code: Some("InvalidParameterValue"), message: size }, Sending, Rejected, true);

    let entry = |sender_fault, code, kind, blames| {
        check(Fault::Entry { sender_fault, code, message: "why" }, Sending, kind, blames);
    };
    entry(true, "InvalidMessageContents", Rejected, true);
    entry(true, "AWS.SimpleQueueService.InvalidMessageContents", Rejected, true);
    entry(true, "AccessDenied", Misconfigured, false);
    entry(true, "KMS.AccessDeniedException", Misconfigured, false);
    entry(true, "QueueDoesNotExist", Misconfigured, false);
    entry(true, "MissingParameter", Failed, true);
    entry(true, "InternalError", Failed, true);
    entry(false, "InternalError", Throttled, false);
    entry(false, "InternalFailure", Throttled, false);
    entry(false, "ServiceUnavailable", Throttled, false);
    entry(false, "RequestThrottled", Throttled, false);
    check(Fault::Entry { sender_fault: true, code: "InvalidParameterValue", message: size }, Sending, Rejected, true);
}

#[test]
fn unknown_server_faults_are_not_attributed_to_the_event() {
    let classify_entry =
        |sender_fault, code| SQS.classify(Fault::Entry { sender_fault, code, message: "why" }, Sending);
    for code in ["Strange", "KMS.KMSInternalException", ""] {
        assert_eq!(classify_entry(false, code), Classification { kind: Throttled, blames_event: false }, "{code}");
        assert_eq!(classify_entry(true, code), Classification { kind: Failed, blames_event: true }, "{code}");
    }
}
