//! A FIFO queue on SQS or an emulator. `url` is the endpoint, and `name` is the queue name.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use aws_config::BehaviorVersion;
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use outbox_core::{Publisher, Subscriber};
use outbox_sqs::aws_sdk_sqs::Client;
use outbox_sqs::aws_sdk_sqs::config::Builder;
use outbox_sqs::{SqsConfig, SqsPublisher, SqsSubscriber, SqsSubscriberConfig};

pub(super) async fn publisher(url: &str, name: &str) -> Result<Arc<dyn Publisher>, Box<dyn Error>> {
    let (client, queue_url) = find_queue(url, name).await?;
    Ok(Arc::new(SqsPublisher::from_client(client, SqsConfig::new(queue_url))?))
}

pub(super) async fn subscriber(url: &str, name: &str) -> Result<Box<dyn Subscriber>, Box<dyn Error>> {
    let (client, queue_url) = find_queue(url, name).await?;
    let config = SqsSubscriberConfig::new(queue_url).with_visibility_timeout(Duration::from_secs(6));
    Ok(Box::new(SqsSubscriber::from_client(client, config)?))
}

/// Creates a client with the default credential and region chains, and looks up the queue's URL. For an emulator, set
/// `AWS_REGION`, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`.
async fn find_queue(url: &str, name: &str) -> Result<(Client, String), Box<dyn Error>> {
    // With its default features, `aws-config` supplies the HTTP client.
    let http = aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring)).build_https();
    let shared = Box::pin(aws_config::defaults(BehaviorVersion::latest()).http_client(http).load()).await;
    let client = Client::from_conf(Builder::from(&shared).endpoint_url(url).build());
    let found = Box::pin(client.get_queue_url().queue_name(name).send()).await?;
    Ok((client, found.queue_url.ok_or("the queue has no URL")?))
}
