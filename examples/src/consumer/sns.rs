//! An Amazon SNS FIFO topic that delivers to an SQS queue. Connects to an emulator with dummy credentials.

use async_trait::async_trait;
use aws_sdk_sns::Client;
use aws_sdk_sns::config::{BehaviorVersion, Config, Credentials, Region};

use super::sqs::{ACCESS_KEY_ID, REGION, SECRET_ACCESS_KEY, Sqs};
use super::{Arrivals, Destination, Failure, Reading};

/// A temporary FIFO topic with one subscribed FIFO queue.
#[derive(Debug)]
pub struct Sns {
    client: Client,
    topic_arn: String,
    queue: Sqs,
}

impl Sns {
    /// Creates the topic, the queue and the subscription. On AWS, the queue's policy must also let the topic send.
    ///
    /// # Errors
    /// Fails if the server is unavailable or rejects a request.
    pub async fn create(endpoint: &str, name: &str) -> Result<Self, Failure> {
        let config = Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(REGION))
            .credentials_provider(Credentials::new(ACCESS_KEY_ID, SECRET_ACCESS_KEY, None, None, "example"))
            .endpoint_url(endpoint)
            .http_client(aws_smithy_http_client::Builder::new().build_http());
        let client = Client::from_conf(config.build());
        let queue = Box::pin(Sqs::create(endpoint, name)).await?;
        let create = client.create_topic().name(format!("{name}.fifo")).attributes("FifoTopic", "true");
        let topic_arn = Box::pin(create.send()).await?.topic_arn.ok_or("the new topic has no ARN")?;
        let queue_arn = queue.arn().await?;
        let subscribe = client.subscribe().topic_arn(&topic_arn).protocol("sqs").endpoint(queue_arn);
        // With raw delivery, the queue receives the body and the attributes without a JSON envelope.
        Box::pin(subscribe.attributes("RawMessageDelivery", "true").send()).await?;
        Ok(Self { client, topic_arn, queue })
    }
}

#[async_trait]
impl Destination for Sns {
    fn describe(&self) -> String {
        format!("FIFO topic {} to {}", self.topic_arn, self.queue.describe())
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let connection = self.queue.settings().into_iter().filter(|(key, _)| *key != "queue_url");
        std::iter::once(("topic_arn", self.topic_arn.clone())).chain(connection).collect()
    }

    async fn consume(&self, arrivals: Arrivals) -> Result<Reading, Failure> {
        self.queue.consume(arrivals).await
    }

    async fn end(&self) -> Result<(), Failure> {
        self.queue.end().await
    }

    async fn remove(self: Box<Self>) -> Result<(), Failure> {
        self.client.delete_topic().topic_arn(&self.topic_arn).send().await?;
        Box::new(self.queue).remove().await
    }
}
