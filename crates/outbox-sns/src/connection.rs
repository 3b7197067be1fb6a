//! Builds the SNS client and disables its retries.

use aws_sdk_sns::Client;
use aws_sdk_sns::config::{BehaviorVersion, Config, Region, SharedCredentialsProvider};
use aws_sdk_sns::operation::get_topic_attributes::GetTopicAttributesError;
use aws_sdk_sns::operation::publish_batch::PublishBatchError;
use outbox_aws::connection::Overrides;
use outbox_aws::credentials::{reload_if_invalid, reload_if_refused};
use outbox_core::ConfigError;

use crate::config::SnsConfig;

/// Validates the connection settings and builds a client. `errors` holds the caller's own validation errors. The only
/// I/O is reading `ca_file`.
pub(crate) fn checked_client(
    config: &SnsConfig,
    credentials: Option<SharedCredentialsProvider>,
    errors: Vec<ConfigError>,
) -> Result<Client, Vec<ConfigError>> {
    let parts = config.connection_settings().parts(config.resolve_destination(), credentials, errors)?;

    let mut settings = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(parts.destination.region))
        .credentials_provider(parts.credentials)
        .interceptor(reload_if_refused::<PublishBatchError>())
        .interceptor(reload_if_invalid::<GetTopicAttributesError>())
        .http_client(parts.http_client);
    settings.set_endpoint_url(parts.destination.endpoint);

    Ok(Client::from_conf(settings.build()))
}

/// Returns a client like this one, with the [`Overrides`].
pub(crate) fn with_overrides(client: &Client, config: &SnsConfig) -> Client {
    let Overrides { retries, timeouts } = Overrides::new(config.connect_timeout);
    Client::from_conf(client.config().to_builder().retry_config(retries).timeout_config(timeouts).build())
}
