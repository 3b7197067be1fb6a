//! Broker selection.

use clap::ValueEnum;
use outbox_examples::consumer;
#[cfg(any(feature = "rabbitmq", feature = "nats", feature = "sqs", feature = "kafka", feature = "redis"))]
use outbox_testkit::services as servers;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BrokerKind {
    /// JSON lines on the relay's standard output: needs no broker
    Stdout,
    /// A durable RabbitMQ queue
    Rabbitmq,
    /// A NATS JetStream stream
    Nats,
    /// A FIFO queue on an SQS emulator
    Sqs,
    /// A FIFO topic with a subscribed queue on an SNS emulator
    Sns,
    /// A Kafka topic
    Kafka,
    /// A Redis stream
    Redis,
    /// Signed HTTP requests to an endpoint of the demo
    Webhook,
}

impl BrokerKind {
    /// The broker's section name in the relay's configuration: `[route.<name>]`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Rabbitmq => "rabbitmq",
            Self::Nats => "nats",
            Self::Sqs => "sqs",
            Self::Sns => "sns",
            Self::Kafka => "kafka",
            Self::Redis => "redis",
            Self::Webhook => "webhook",
        }
    }

    /// The publisher's URL. The first setting is its address.
    pub(crate) fn url(self, settings: &[(&str, String)]) -> String {
        let Some(((_, address), options)) = settings.split_first() else { return "stdout:".to_owned() };
        let scheme = match self {
            Self::Sqs => "sqs+",
            Self::Sns => "sns+",
            Self::Kafka => "kafka://",
            _ => "",
        };
        let options: Vec<_> = options.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!("{scheme}{address}#{}", options.join("&"))
    }

    /// Creates a uniquely named destination. Standard output needs none.
    #[cfg_attr(
        not(any(
            feature = "rabbitmq",
            feature = "nats",
            feature = "sqs",
            feature = "kafka",
            feature = "redis",
            feature = "webhook"
        )),
        expect(clippy::unused_async, reason = "without a broker there is nothing to wait for")
    )]
    pub(crate) async fn create(self, name: &str) -> Result<Option<Box<dyn consumer::Destination>>, consumer::Failure> {
        match self {
            Self::Stdout => Ok(None),
            #[cfg(feature = "rabbitmq")]
            Self::Rabbitmq => {
                Ok(Some(Box::new(consumer::RabbitMq::create(&url_of(servers::rabbitmq::shared)?, name).await?)))
            }
            #[cfg(feature = "nats")]
            Self::Nats => {
                let shared = || servers::nats::shared(servers::nats::Version::New);
                Ok(Some(Box::new(consumer::Nats::create(&url_of(shared)?, name).await?)))
            }
            #[cfg(feature = "sqs")]
            Self::Sqs => Ok(Some(Box::new(consumer::Sqs::create(&url_of(servers::sqs::shared)?, name).await?))),
            #[cfg(feature = "sns")]
            Self::Sns => Ok(Some(Box::new(consumer::Sns::create(&url_of(servers::sqs::shared)?, name).await?))),
            #[cfg(feature = "kafka")]
            Self::Kafka => Ok(Some(Box::new(consumer::Kafka::create(&url_of(servers::kafka::shared)?, name).await?))),
            #[cfg(feature = "redis")]
            Self::Redis => Ok(Some(Box::new(consumer::Redis::create(&url_of(servers::redis::shared)?, name).await?))),
            #[cfg(feature = "webhook")]
            Self::Webhook => Ok(Some(Box::new(consumer::Webhook::create().await?))),
            #[cfg(not(all(
                feature = "rabbitmq",
                feature = "nats",
                feature = "sqs",
                feature = "sns",
                feature = "kafka",
                feature = "redis",
                feature = "webhook"
            )))]
            absent => {
                let broker = absent.name();
                let hint = format!("build it with feature `{broker}`, or run `cargo xtask demo --broker {broker}`");
                Err(format!("{name} can't be made: this demo was built without {broker}; {hint}").into())
            }
        }
    }
}

/// Returns a server's URL, blocking to start the server if necessary.
#[cfg(any(feature = "rabbitmq", feature = "nats", feature = "sqs", feature = "kafka", feature = "redis"))]
fn url_of(shared: impl FnOnce() -> servers::Result<String>) -> servers::Result<String> {
    tokio::task::block_in_place(shared)
}
