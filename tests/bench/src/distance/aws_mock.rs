//! A mock of a FIFO queue of SQS or a FIFO topic of SNS, which only counts messages. The emulators are too slow to show
//! a client's limits.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use aws_sdk_sqs::types::{MessageAttributeValue as SqsAttribute, SendMessageBatchRequestEntry};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::sqs::{KEY, REGION, SECRET};
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_relay::sns::aws_sdk_sns::types::{MessageAttributeValue as SnsAttribute, PublishBatchRequestEntry};
use outbox_relay::sns::{SnsConfig, SnsPublisher, aws_sdk_sns};
use outbox_services::process::Identity;
use outbox_sqs::{SqsConfig, SqsPublisher};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::brokers::{Destination, check_count, pipeline};
use crate::delay::DelayProxy;
use crate::{Outcome, remote};

/// The most messages in a request.
const BATCH: usize = 10;

/// The most concurrent requests of the SDK alone.
const REQUESTS: usize = 64;

#[derive(Debug, Clone, Copy)]
pub(super) enum Service {
    Sqs,
    Sns,
}

impl Service {
    /// Counts the messages of a request without parsing it. A request without any is a health check.
    fn count_messages(self, request: &str) -> usize {
        match self {
            Self::Sqs => request.matches("\"MessageBody\":").count(),
            Self::Sns => request.matches(".MessageGroupId=").count(),
        }
    }

    /// Returns the body of a response that accepts this many messages.
    fn accept(self, messages: usize) -> String {
        match (self, messages) {
            (Self::Sqs, 0) => "{}".to_owned(),
            (Self::Sqs, _) => {
                let entry = |id: usize| format!(r#"{{"Id":"{id}","MessageId":"m","MD5OfMessageBody":"0"}}"#);
                let entries: Vec<_> = (0..messages).map(entry).collect();
                format!(r#"{{"Successful":[{}],"Failed":[]}}"#, entries.join(","))
            }
            (Self::Sns, 0) => sns_response("GetTopicAttributes", ""),
            (Self::Sns, _) => {
                let entries: Vec<_> = (0..messages).map(|id| format!("<member><Id>{id}</Id></member>")).collect();
                sns_response("PublishBatch", &format!("<Successful>{}</Successful>", entries.concat()))
            }
        }
    }
}

fn sns_response(action: &str, result: &str) -> String {
    format!("<{action}Response><{action}Result>{result}</{action}Result></{action}Response>")
}

/// Listens on loopback until it is dropped.
#[derive(Debug)]
pub(super) struct Mock {
    service: Service,
    /// The URL of the proxy.
    endpoint: String,
    arrived: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

impl Mock {
    /// Starts the mock behind a proxy that delays its responses.
    pub(super) async fn start(service: Service, delay: Duration) -> Outcome<(Self, DelayProxy)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = DelayProxy::start(listener.local_addr()?, delay).await?;

        let arrived = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&arrived);
        let server = remote::spawn(listener, |listener| {
            serve(listener, None, Options::default(), move |request| {
                let messages = service.count_messages(str::from_utf8(request.body()).unwrap_or_default());
                counter.fetch_add(messages, Relaxed);
                Reply::text(200, service.accept(messages))
            })
        })?;

        let endpoint = format!("http://{}", proxy.address());
        Ok((Self { service, endpoint, arrived, _server: server }, proxy))
    }

    /// The queue's URL or the topic's ARN.
    fn target(&self) -> String {
        match self.service {
            Service::Sqs => format!("{}/123456789012/bench.fifo", self.endpoint),
            Service::Sns => format!("arn:aws:sns:{REGION}:123456789012:bench.fifo"),
        }
    }

    async fn send_to_sqs(&self, client: &aws_sdk_sqs::Client, events: &[Envelope]) -> Outcome {
        let mut request = client.send_message_batch().queue_url(self.target());
        for (index, event) in events.iter().enumerate() {
            request = request.entries(sqs_entry(index, event)?);
        }
        Box::pin(request.send()).await?;
        Ok(())
    }

    async fn send_to_sns(&self, client: &aws_sdk_sns::Client, events: &[Envelope]) -> Outcome {
        let mut request = client.publish_batch().topic_arn(self.target());
        for (index, event) in events.iter().enumerate() {
            request = request.publish_batch_request_entries(sns_entry(index, event)?);
        }
        Box::pin(request.send()).await?;
        Ok(())
    }
}

impl Destination for Mock {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        match self.service {
            Service::Sqs => {
                let config = SqsConfig::new(self.target()).with_region(REGION).with_endpoint_url(&self.endpoint);
                Ok(Arc::new(SqsPublisher::connect(config.with_access_key(KEY, SECRET))?))
            }
            Service::Sns => {
                let config = SnsConfig::new(self.target()).with_endpoint_url(&self.endpoint);
                Ok(Arc::new(SnsPublisher::connect(config.with_access_key(KEY, SECRET))?))
            }
        }
    }

    /// The mock's CPU time counts as the client's.
    fn broker(&self) -> Option<Identity> {
        None
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let requests = outstanding.div_ceil(BATCH).min(REQUESTS);
        match self.service {
            Service::Sqs => {
                let client = outbox_fixtures::sqs::client(&self.endpoint);
                pipeline(events.chunks(BATCH), requests, |batch| self.send_to_sqs(&client, batch)).await
            }
            Service::Sns => {
                let client = outbox_fixtures::sns::client(&self.endpoint);
                pipeline(events.chunks(BATCH), requests, |batch| self.send_to_sns(&client, batch)).await
            }
        }
    }

    async fn finish(self, events: i64) -> Outcome {
        check_count(i64::try_from(self.arrived.load(Relaxed))?, events)
    }
}

/// Builds the same batch entry as the relay's publisher.
fn sqs_entry(index: usize, event: &Envelope) -> Outcome<SendMessageBatchRequestEntry> {
    let message = Format::Plain.render(event, "");
    let mut entry = SendMessageBatchRequestEntry::builder()
        .id(index.to_string())
        .message_body(str::from_utf8(&message.body)?)
        .message_group_id(&event.aggregate_id)
        .message_deduplication_id(event.event_id.to_string());

    let content_type = [("content-type", &*message.content_type)];
    for (name, value) in message.system.iter().map(|(name, value)| (&**name, &**value)).chain(content_type) {
        let value = SqsAttribute::builder().data_type("String").string_value(value).build()?;
        entry = entry.message_attributes(name, value);
    }
    Ok(entry.build()?)
}

/// Builds the same batch entry as the relay's publisher.
fn sns_entry(index: usize, event: &Envelope) -> Outcome<PublishBatchRequestEntry> {
    let message = Format::Plain.render(event, "");
    let mut entry = PublishBatchRequestEntry::builder()
        .id(index.to_string())
        .message(str::from_utf8(&message.body)?)
        .message_group_id(&event.aggregate_id)
        .message_deduplication_id(event.event_id.to_string());

    let content_type = [("content-type", &*message.content_type)];
    for (name, value) in message.system.iter().map(|(name, value)| (&**name, &**value)).chain(content_type) {
        let value = SnsAttribute::builder().data_type("String").string_value(value).build()?;
        entry = entry.message_attributes(name, value);
    }
    Ok(entry.build()?)
}
