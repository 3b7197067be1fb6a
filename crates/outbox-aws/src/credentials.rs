//! Tells the SDK's cache which errors make it load the credentials again.
//!
//! By itself, it does so only for an expired token, and keeps a revoked key for up to 15 minutes or until its expiry.
//! Each interceptor applies to the operation whose error is `E`.

use aws_runtime::static_stability::invalidation::CredentialAuthFailureInterceptor;

use crate::error::UNAUTHENTICATED;

/// The SDK compares codes as the service spells them, and these have a suffix that `UNAUTHENTICATED` omits.
const UNAUTHENTICATED_EXCEPTIONS: [&str; 2] = ["UnrecognizedClientException", "InvalidSignatureException"];
/// Codes for a valid key without permission. SQS can also report a forbidden queue as missing.
const DENIED: [&str; 7] = [
    "AccessDenied",
    "AccessDeniedException",
    "AuthorizationError",
    "AWS.SimpleQueueService.NonExistentQueue",
    "KMS.AccessDeniedException",
    "KMSAccessDenied",
    "KmsAccessDenied",
];

/// Reloads credentials that are invalid. For an operation whose permission is optional.
#[must_use]
pub fn reload_if_invalid<E>() -> CredentialAuthFailureInterceptor<E> {
    reload_after(&[])
}

/// Also reloads credentials that lack permission, because the source may have those of another role by now.
#[must_use]
pub fn reload_if_refused<E>() -> CredentialAuthFailureInterceptor<E> {
    reload_after(&DENIED)
}

fn reload_after<E>(more_codes: &[&'static str]) -> CredentialAuthFailureInterceptor<E> {
    let codes = [&UNAUTHENTICATED[..], &UNAUTHENTICATED_EXCEPTIONS[..], more_codes].concat();
    CredentialAuthFailureInterceptor::new().invalid_credential_errors(codes)
}
