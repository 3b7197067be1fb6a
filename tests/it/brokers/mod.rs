//! Delivery to each broker: message formats, rejected events and destination setup.

mod as_installed;
mod aws_profile;
mod bad_events;
mod formats;
mod kafka_changes;
mod missing_destinations;
mod nats_permissions;
mod production;
mod provision;
mod provision_again;
mod pubsub;
mod rabbitmq;
mod round_trip;
mod sqs_throttling;
