//! Authentication with a credentials provider, on a stub server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, future};
use outbox_fixtures::publishing::{events, publish};

use crate::fixture::{Stub, is_publish, refusal, success};

/// A source that provides a key once, and then is down. It counts the attempts.
#[derive(Debug, Clone, Default)]
struct FailingSource(Arc<AtomicUsize>);

impl ProvideCredentials for FailingSource {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::ready(match self.0.fetch_add(1, Ordering::SeqCst) {
            0 => Ok(Credentials::new("KEY", "secret", None, None, "test")),
            _ => Err(CredentialsError::provider_error("the source is down")),
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_loaded_again_only_if_the_error_concerns_it() {
    for (status, code, is_reloaded) in
        [(400, "Throttling", false), (403, "InvalidClientTokenId", true), (403, "AuthorizationError", true)]
    {
        let has_refused = AtomicBool::new(false);
        let stub = Stub::start(move |request| {
            // The role may only publish, which is no reason to reload its key.
            if !is_publish(request) {
                return refusal(403, "AuthorizationError");
            }
            if has_refused.swap(true, Ordering::SeqCst) { success(request) } else { refusal(status, code) }
        })
        .await;
        let source = FailingSource::default();
        let publisher = stub.publisher_with("orders", source.clone());

        assert!(publish(&publisher, &events(1)).await[0].is_err(), "{code}");
        let outcomes = publish(&publisher, &events(1)).await;

        assert_eq!(source.0.load(Ordering::SeqCst) > 1, is_reloaded, "{code}");
        assert_eq!(outcomes[0].is_ok(), !is_reloaded, "{code}: {outcomes:?}");
    }
}
