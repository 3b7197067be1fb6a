//! Builds the SQS client and disables its retries.

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Config, Region, SharedCredentialsProvider};
use aws_sdk_sqs::operation::get_queue_attributes::GetQueueAttributesError;
use aws_sdk_sqs::operation::receive_message::ReceiveMessageError;
use aws_sdk_sqs::operation::send_message_batch::SendMessageBatchError;
use outbox_aws::connection::Overrides;
use outbox_aws::credentials::{reload_if_invalid, reload_if_refused};
use outbox_core::ConfigError;

use crate::config::SqsConfig;

/// Validates the connection settings and builds a client. The only I/O is reading `ca_file`.
///
/// Fails if there are `other_errors`, which concern the caller's other settings, and reports its own errors with them.
pub(crate) fn checked_client(
    config: &SqsConfig,
    credentials: Option<SharedCredentialsProvider>,
    other_errors: Vec<ConfigError>,
) -> Result<Client, Vec<ConfigError>> {
    let parts = config.connection_settings().parts(config.resolve_destination(), credentials, other_errors)?;

    let mut settings = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(parts.destination.region))
        .credentials_provider(parts.credentials)
        .interceptor(reload_if_refused::<SendMessageBatchError>())
        .interceptor(reload_if_refused::<ReceiveMessageError>())
        .interceptor(reload_if_invalid::<GetQueueAttributesError>())
        .http_client(parts.http_client);
    settings.set_endpoint_url(parts.destination.endpoint);

    Ok(Client::from_conf(settings.build()))
}

/// Returns a client like this one, with the [`Overrides`].
pub(crate) fn with_overrides(client: &Client, config: &SqsConfig) -> Client {
    let Overrides { retries, timeouts } = Overrides::new(config.connect_timeout);
    Client::from_conf(client.config().to_builder().retry_config(retries).timeout_config(timeouts).build())
}
