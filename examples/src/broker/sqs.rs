//! A FIFO queue on an SQS emulator. `url` is its `http://` endpoint, and `name` is the queue name.

use std::env;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Publisher, Subscriber};
use outbox_sqs::aws_sdk_sqs::Client;
use outbox_sqs::aws_sdk_sqs::config::{BehaviorVersion, Config, Credentials, Region};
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

/// Creates a client and looks up the queue's URL. On AWS, create the client with `aws-config` instead.
async fn find_queue(url: &str, name: &str) -> Result<(Client, String), Box<dyn Error>> {
    let var = |name: &str, default: &str| env::var(name).unwrap_or_else(|_| default.to_owned());
    let (key, secret) = (var("AWS_ACCESS_KEY_ID", "demo"), var("AWS_SECRET_ACCESS_KEY", "demo"));
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(var("AWS_REGION", "us-east-1")))
        .credentials_provider(Credentials::new(key, secret, None, None, "example"))
        .endpoint_url(url)
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    let client = Client::from_conf(config.build());
    let found = Box::pin(client.get_queue_url().queue_name(name).send()).await?;
    Ok((client, found.queue_url.ok_or("the queue has no URL")?))
}
