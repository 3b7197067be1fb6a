//! Command-line arguments.

use clap::Parser;

use crate::broker::BrokerKind;

/// Run writers, a relay process and a consumer, then verify that exactly the committed events were delivered, in order.
///
/// Uses the servers in OUTBOX_TEST_<PG|AMQP|NATS|SQS|KAFKA|REDIS>_URL if set, and otherwise starts them.
/// Exits with status 0 only if all checks pass.
#[derive(Debug, Clone, Parser)]
#[command(name = "demo", max_term_width = 120)]
pub(crate) struct Args {
    /// Destination of the events
    #[arg(long, value_enum, default_value_t = BrokerKind::Stdout)]
    pub(crate) broker: BrokerKind,

    /// Number of events to commit
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=5_000_000))]
    pub(crate) events: u32,

    /// Seed for each writer's actions; their interleaving varies between runs
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,

    /// Kill (SIGKILL) and restart the relay this many times; allows duplicates
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=20))]
    pub(crate) kill: u8,

    /// Runs the relay of the example `custom-relay` instead of `outbox-relay`
    #[arg(long)]
    pub(crate) custom_relay: bool,

    /// Keeps running with steady traffic and a few failures, and prints the address of the web console
    #[arg(long, conflicts_with_all = ["broker", "events", "kill", "custom_relay", "capture"])]
    pub(crate) ui: bool,

    /// Writes to a Debezium outbox table and captures it from the write-ahead log; starts its own PostgreSQL
    #[arg(long, conflicts_with = "custom_relay")]
    pub(crate) capture: bool,
}
