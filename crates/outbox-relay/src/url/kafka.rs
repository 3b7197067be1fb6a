//! Creates Kafka clients. Only MSK IAM needs the AWS crates, which the feature `kafka` adds to `kafka-base`.

use outbox_core::{ConfigError, Errors};
use outbox_kafka::{KafkaConfig, KafkaPublisher, SaslMechanism};
#[cfg(feature = "subscriber")]
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig};

pub(crate) fn publisher(config: KafkaConfig) -> Result<KafkaPublisher, Errors<ConfigError>> {
    match config.sasl {
        #[cfg(feature = "kafka")]
        SaslMechanism::AwsMskIam => KafkaPublisher::connect_with(config, super::aws::msk_credentials),
        #[cfg(not(feature = "kafka"))]
        SaslMechanism::AwsMskIam => Err(vec![msk_iam_not_compiled_in()].into()),
        _ => KafkaPublisher::connect(config),
    }
}

#[cfg(feature = "subscriber")]
pub(super) fn subscriber(config: KafkaSubscriberConfig) -> Result<KafkaSubscriber, ConfigError> {
    match config.connection.sasl {
        #[cfg(feature = "kafka")]
        SaslMechanism::AwsMskIam => KafkaSubscriber::connect_with(config, super::aws::msk_credentials),
        #[cfg(not(feature = "kafka"))]
        SaslMechanism::AwsMskIam => Err(msk_iam_not_compiled_in()),
        _ => KafkaSubscriber::connect(config),
    }
}

#[cfg(not(feature = "kafka"))]
fn msk_iam_not_compiled_in() -> ConfigError {
    ConfigError::new("sasl", "`aws-msk-iam` is not compiled in; enable feature `kafka` of outbox-relay")
}
