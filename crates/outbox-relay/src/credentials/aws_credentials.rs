//! The AWS default credential chain, for SQS, SNS, Amazon MSK and RDS.

use std::fmt;

use aws_config::Region;
use aws_config::default_provider::credentials::DefaultCredentialsChain;
use aws_config::environment::EnvironmentVariableRegionProvider;
use aws_config::meta::region::RegionProviderChain;
use aws_config::profile::ProfileFileRegionProvider;
use aws_config::provider_config::ProviderConfig;
use aws_credential_types::provider::{ProvideCredentials, future};
use aws_smithy_http_client::tls::{self, rustls_provider::CryptoMode};
use tokio::sync::OnceCell;

/// Tries the environment, profile, web identity, container and instance metadata, in that order. The chain is built
/// when the first request is signed, so the relay can start without credentials.
pub(crate) struct AwsCredentials {
    region: Option<Region>,
    chain: OnceCell<DefaultCredentialsChain>,
}

impl AwsCredentials {
    pub(crate) fn new() -> Self {
        Self { region: None, chain: OnceCell::new() }
    }

    /// Sets the region for STS requests, unless the environment or the profile has one.
    pub(crate) fn with_region(mut self, region: Option<&str>) -> Self {
        self.region = region.map(|name| Region::new(name.to_owned()));
        self
    }

    async fn chain(&self) -> &DefaultCredentialsChain {
        self.chain
            .get_or_init(|| async {
                let provider = tls::Provider::Rustls(CryptoMode::Ring);
                let client = aws_smithy_http_client::Builder::new().tls_provider(provider).build_https();
                let config = ProviderConfig::default().with_http_client(client);
                let region = RegionProviderChain::first_try(EnvironmentVariableRegionProvider::new())
                    .or_else(ProfileFileRegionProvider::builder().configure(&config).build())
                    .or_else(self.region.clone());
                DefaultCredentialsChain::builder().region(region).configure(config).build().await
            })
            .await
    }
}

impl ProvideCredentials for AwsCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(async { self.chain().await.provide_credentials().await })
    }
}

impl fmt::Debug for AwsCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsCredentials").finish_non_exhaustive()
    }
}
