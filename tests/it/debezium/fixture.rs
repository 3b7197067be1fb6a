//! A database and a Kafka topic that Debezium and the relay both publish to.

use krafka::consumer::ConsumerRecord;
use outbox_testkit::services::debezium::{Connector, Debezium};
use outbox_testkit::services::postgres::Options;
use tempfile::NamedTempFile;
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, KafkaTopic, header};
use crate::fixtures::relay::RelayConfig;

pub(super) struct Fixture {
    pub(super) db: Database,
    pub(super) relay: RelayConfig,
    /// The aggregate type of all events. Debezium and the relay must both derive the topic from it, as neither has the
    /// topic configured.
    pub(super) aggregate_type: String,
    topic: KafkaTopic,
    brokers: String,
    _config: NamedTempFile,
}

/// The topic's records by publisher, each in partition order.
pub(super) struct Published {
    pub(super) debezium: Vec<ConsumerRecord>,
    pub(super) relay: Vec<ConsumerRecord>,
}

impl Fixture {
    /// Runs `schema` and creates the relay's publication. `tables` has the `[[capture.table]]` sections.
    pub(super) async fn new(schema: &str, tables: &str) -> Self {
        let brokers = outbox_fixtures::kafka::shared_address();
        let aggregate_type = format!("Shop.order_{}", Uuid::now_v7());
        let mut topic = KafkaTopic::on_cluster(brokers.clone(), &format!("outbox.event.{aggregate_type}"));
        topic.provision().await;
        let db = Database::own_with(Options::default().with_setting("wal_level", "logical")).await;
        let config = NamedTempFile::new().unwrap();
        std::fs::write(&config, format!("[capture]\nslot = 'relay'\nidle_checkpoint = '1s'\n{tables}")).unwrap();
        let relay = RelayConfig::new(&db.url())
            .with_config_file(config.path())
            .with("relay.lease", "60s")
            .with("route.0.format", "debezium")
            .with("route.0.kafka.brokers", &brokers);
        let fixture = Self { db, relay, aggregate_type, topic, brokers, _config: config };
        fixture.db.psql(schema);
        fixture.db.psql(&fixture.wal("sql"));
        fixture
    }

    /// Runs a `wal` subcommand and returns its output.
    pub(super) fn wal(&self, command: &str) -> String {
        let output = block_in_place(|| self.relay.call(&["wal", command]));
        assert!(output.status.success(), "wal {command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Creates a connector whose slot has the table's name.
    pub(super) fn connector(&mut self, table: &str) -> Connector {
        block_in_place(|| Connector::create(self.db.server(), table, &format!("public.{table}"))).unwrap()
    }

    pub(super) fn start_debezium(&self, connectors: &[Connector]) -> Debezium {
        block_in_place(|| Debezium::start_connect(&self.brokers, connectors)).unwrap()
    }

    /// Waits until a running relay has published every committed row.
    pub(super) async fn drain(&self) {
        self.wal("wait");
        until("the outbox is empty", || async { self.db.count("events").await == 0 }).await;
        assert_eq!(self.db.count("dead_letters").await, 0);
    }

    pub(super) async fn published(&self) -> Published {
        let records = self.topic.records().await.into_iter();
        let (relay, debezium) = records.partition(|record| header(record, "content-type").is_some());
        Published { debezium, relay }
    }
}
