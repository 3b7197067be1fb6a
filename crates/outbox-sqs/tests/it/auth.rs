//! Authentication with a credentials provider.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, future};
use outbox_core::{ErrorKind, Publisher};
use outbox_sqs::{SqsConfig, SqsPublisher};

use crate::fixture::stub::{Response, Stub};
use crate::fixture::{KEY, REGION, SECRET, error, events, new_config, publish};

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
    for (status, code, is_reloaded) in [
        (400, "ThrottlingException", false),
        (400, "InvalidParameterValue", false),
        (403, "InvalidClientTokenId", true),
        (400, "AccessDeniedException", true),
    ] {
        let has_refused = AtomicBool::new(false);
        let stub = Stub::start(move |_| {
            let is_first = !has_refused.swap(true, Ordering::SeqCst);
            if is_first { Response::error(status, code) } else { Response::json(&Response::success(["0"])) }
        })
        .await;
        let source = FailingSource::default();
        let config = new_config(stub.queue_url()).with_region(REGION);
        let publisher = SqsPublisher::connect_with(config, source.clone()).unwrap();

        assert!(publish(&publisher, &events(1)).await[0].is_err(), "{code}");
        let outcomes = publish(&publisher, &events(1)).await;

        assert_eq!(source.0.load(Ordering::SeqCst) > 1, is_reloaded, "{code}");
        assert_eq!(outcomes[0].is_ok(), !is_reloaded, "{code}: {outcomes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_credentials_are_reported_as_unavailable() {
    #[derive(Debug)]
    struct NoCredentials;
    impl ProvideCredentials for NoCredentials {
        fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
        where
            Self: 'a,
        {
            future::ProvideCredentials::ready(Err(CredentialsError::not_loaded("no role on this machine")))
        }
    }
    let config = SqsConfig::new("https://sqs.eu-west-1.amazonaws.com/1/q").with_endpoint_url("http://127.0.0.1:9");
    let publisher = SqsPublisher::connect_with(config.clone(), NoCredentials).unwrap();
    let check = publisher.check().await.unwrap_err();
    assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
    assert!(check.report().contains("no role on this machine"), "{}", check.report());
    assert_eq!(error(&publish(&publisher, &events(1)).await[0]).kind(), ErrorKind::Unavailable);

    let both = SqsPublisher::connect_with(config.clone().with_access_key(KEY, SECRET), NoCredentials).unwrap_err();
    assert_eq!(both.to_string(), "access_key_id: must not be set when a credentials provider is used");
    let none = SqsPublisher::connect(config).unwrap_err();
    let expected = "access_key_id: must be set together with secret_access_key, unless a credentials provider is used";
    assert_eq!(none.to_string(), expected);
}
