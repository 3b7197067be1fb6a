//! Interoperability of binary-mode CloudEvents with the Python SDK's RabbitMQ binding.

use std::collections::BTreeMap;
use std::process::Command;

use lapin::options::BasicGetOptions;
use outbox_core::wire::Format;
use outbox_rabbitmq::{RabbitMqPublisher, receive};
use outbox_testkit::services::{install, process, require};

use crate::fixture::{Broker, Kind, events, publish_until_confirmed, shared_url};

const READER: &str = "import json, sys
from cloudevents.core.bindings.rabbitmq import RabbitMQMessage, from_rabbitmq
from cloudevents.core.formats.json import JSONFormat
event = from_rabbitmq(RabbitMQMessage(json.loads(sys.argv[1]), sys.argv[2], sys.argv[3].encode()), JSONFormat())
print(event.get_id(), event.get_data()['number'])";

#[tokio::test(flavor = "multi_thread")]
async fn cloudevents_sdk_reads_events_with_the_ce_header_prefix() {
    let url = shared_url();
    let sdk = require("cloudevents-sdk", install::cloudevents_sdk(&|_| {}));
    let (broker, format, event) =
        (Broker::bound(&url, Kind::Classic).await, "cloudevents".parse::<Format>().unwrap(), events(1).remove(0));
    let config = broker.config().with_format(format.clone()).with_cloudevents_prefix("ce-");
    publish_until_confirmed(&RabbitMqPublisher::connect(config).unwrap(), &event).await;
    let message = broker
        .channel
        .basic_get(broker.queue.as_str().into(), BasicGetOptions::default())
        .await
        .unwrap()
        .unwrap()
        .delivery;
    assert_eq!(receive(&format, &message).unwrap().event_id, event.event_id);
    let headers = message.properties.headers().iter().flatten();
    let headers: BTreeMap<_, _> =
        headers.map(|(name, value)| (name.as_str(), value.as_long_string().unwrap().to_string())).collect();
    let content_type = message.properties.content_type().as_ref().unwrap().as_str();
    let arguments =
        ["-c", READER, &serde_json::to_string(&headers).unwrap(), content_type, str::from_utf8(&message.data).unwrap()];
    let read = process::run(Command::new("python3").env("PYTHONPATH", sdk).args(arguments)).unwrap();
    assert_eq!(String::from_utf8(read.stdout).unwrap(), format!("{} 1\n", event.event_id));
}
