//! Checks the key tables, and compares their defaults with those of the adapters' structs.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::de::DeserializeOwned;

use super::*;
use crate::cli::settings::keys::KeyDefault;
use crate::url::parse::BrokerOptions;

#[allow(dead_code, reason = "unused if only stdout is compiled in")]
fn assert_same_defaults<Config: DeserializeOwned + Debug>(broker: &Broker) {
    let config = |spells_out_defaults| {
        let mut options = BTreeMap::new();
        for key in broker.keys {
            match key.default {
                KeyDefault::Required { example } => options.insert(key.name.to_owned(), example.to_owned()),
                KeyDefault::Literal(text) if spells_out_defaults => {
                    options.insert(key.name.to_owned(), text.to_owned())
                }
                _ => None,
            };
        }
        format!("{:?}", BrokerOptions::new(broker.name, options).into_config::<Config>().unwrap())
    };
    assert_eq!(config(true), config(false));
}

#[cfg(feature = "kafka-base")]
#[test]
fn kafka_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_kafka::KafkaConfig>(&super::kafka::BROKER);
}

#[cfg(feature = "nats")]
#[test]
fn nats_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_nats::NatsConfig>(&super::nats::BROKER);
}

#[cfg(feature = "pubsub")]
#[test]
fn pubsub_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_pubsub::PubSubConfig>(&super::pubsub::BROKER);
}

#[cfg(feature = "rabbitmq")]
#[test]
fn rabbitmq_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_rabbitmq::RabbitMqConfig>(&super::rabbitmq::BROKER);
}

#[cfg(feature = "redis")]
#[test]
fn redis_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_redis::RedisConfig>(&super::redis::BROKER);
}

#[cfg(feature = "sns")]
#[test]
fn sns_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_sns::SnsConfig>(&super::sns::BROKER);
}

#[cfg(feature = "sqs")]
#[test]
fn sqs_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_sqs::SqsConfig>(&super::sqs::BROKER);
}

#[cfg(feature = "webhook")]
#[test]
fn webhook_keys_have_the_defaults_of_the_struct() {
    assert_same_defaults::<outbox_webhook::WebhookConfig>(&super::webhook::BROKER);
}

#[test]
fn broker_definitions_refer_only_to_their_declared_config_keys() {
    for broker in ALL {
        let (DestinationKeys::Listed(names) | DestinationKeys::Padded(names)) = broker.destination_keys;
        for name in names.iter().chain(broker.url_keys).chain(broker.non_template_keys) {
            assert!(broker.keys.iter().any(|key| key.name == *name), "{} has no key {name}", broker.name);
        }
    }
}
