//! Authentication with a credentials provider.

use outbox_core::{ErrorKind, Publisher};
use outbox_sqs::{SqsConfig, SqsPublisher};

use crate::fixture::{KEY, SECRET, error, events, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_credentials_are_reported_as_unavailable() {
    #[derive(Debug)]
    struct NoCredentials;
    impl aws_sdk_sqs::config::ProvideCredentials for NoCredentials {
        fn provide_credentials<'a>(&'a self) -> aws_credential_types::provider::future::ProvideCredentials<'a>
        where
            Self: 'a,
        {
            let error = aws_credential_types::provider::error::CredentialsError::not_loaded("no role on this machine");
            aws_credential_types::provider::future::ProvideCredentials::ready(Err(error))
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
