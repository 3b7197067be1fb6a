//! The AWS default credential chain, for SQS, SNS, Amazon MSK and RDS.

use aws_config::Region;
use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::meta::region::RegionProviderChain;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::Credentials;
use aws_credential_types::provider::error::CredentialsError;
use aws_credential_types::provider::{ProvideCredentials, future};
use aws_smithy_http_client::tls::{self, rustls_provider::CryptoMode};
use outbox_core::unstable::{causes, join_causes};

const CRYPTO: CryptoMode = cfg_select! {
    feature = "aws-lc-rs" => CryptoMode::AwsLc,
    feature = "ring" => CryptoMode::Ring,
    _ => compile_error!("TLS needs a crypto provider: enable `aws-lc-rs` or `ring` for each outbox crate"),
};

/// Tries the environment, profile, web identity, container and instance metadata, in that order.
///
/// Each load builds a new chain, because a chain reads the profile files only once. The first load is for the first
/// request, so the relay can start without credentials.
#[derive(Debug)]
pub(crate) struct AwsCredentials {
    region: Option<Region>,
}

impl AwsCredentials {
    /// `region` is for STS requests, unless the environment or the profile has one.
    pub(crate) fn new(region: Option<&str>) -> Self {
        Self { region: region.map(|name| Region::new(name.to_owned())) }
    }

    async fn load(&self) -> Result<Credentials, CredentialsError> {
        let provider = tls::Provider::Rustls(CRYPTO);
        let client = aws_smithy_http_client::Builder::new().tls_provider(provider).build_https();
        let config = ProviderConfig::default().with_http_client(client);

        let region = RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new())
            .or_else(ProfileFileRegionProvider::builder().configure(&config).build())
            .or_else(self.region.clone());

        let chain = DefaultCredentialsChain::builder().region(region).configure(config).build().await;
        chain.provide_credentials().await.map_err(without_secrets)
    }
}

impl ProvideCredentials for AwsCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.load())
    }
}

/// Keeps only the error's text, because its fields can hold a response with credentials. Removes what a failed
/// `credential_process` has printed, which can be a secret too.
fn without_secrets(error: CredentialsError) -> CredentialsError {
    if matches!(error, CredentialsError::CredentialsNotLoaded(_) | CredentialsError::ProviderTimedOut(_)) {
        return error;
    }

    let text = join_causes(causes(&error));
    match text.split_once("Stderr:") {
        Some((failure, _)) => CredentialsError::provider_error(format!("{failure}Run `credential_process` to see why")),
        None => CredentialsError::provider_error(text),
    }
}

/// Takes the region from the environment if the queue's URL has none, as with an emulator.
#[cfg(feature = "sqs")]
pub(crate) fn with_default_region(mut config: outbox_sqs::SqsConfig) -> outbox_sqs::SqsConfig {
    if config.signing_region().is_none() {
        // tidy: the AWS credential chain reads these variables too
        config.region = ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(|name| std::env::var(name).ok());
    }
    config
}

/// Creates a publisher that uses the chain unless the config has an access key.
#[cfg(feature = "sqs")]
pub(crate) fn sqs_publisher(
    config: outbox_sqs::SqsConfig,
) -> Result<outbox_sqs::SqsPublisher, crate::Errors<crate::ConfigError>> {
    let chain = AwsCredentials::new(config.signing_region());
    match config.access_key_id {
        Some(_) => outbox_sqs::SqsPublisher::connect(config),
        None => outbox_sqs::SqsPublisher::connect_with(config, chain),
    }
}

/// Creates a publisher that uses the chain unless the config has an access key.
#[cfg(feature = "sns")]
pub(crate) fn sns_publisher(
    config: outbox_sns::SnsConfig,
) -> Result<outbox_sns::SnsPublisher, crate::Errors<crate::ConfigError>> {
    let chain = AwsCredentials::new(config.signing_region());
    match config.access_key_id {
        Some(_) => outbox_sns::SnsPublisher::connect(config),
        None => outbox_sns::SnsPublisher::connect_with(config, chain),
    }
}

/// Loads the credentials with which a Kafka client logs in to Amazon MSK.
#[cfg(feature = "kafka")]
pub(super) async fn msk_credentials(region: String) -> krafka::Result<krafka::auth::AwsMskIamCredentials> {
    let chain = AwsCredentials::new(Some(region.as_str()));
    let found = chain.provide_credentials().await.map_err(|error| {
        let missing = outbox_core::PublishError::new(outbox_core::ErrorKind::Misconfigured, "no AWS credentials");
        krafka::KrafkaError::auth(missing.with_source(error).report())
    })?;

    let credentials = krafka::auth::AwsMskIamCredentials::new(found.access_key_id(), found.secret_access_key(), region);
    match found.session_token() {
        Some(token) => Ok(credentials.with_session_token(token)),
        None => Ok(credentials),
    }
}
