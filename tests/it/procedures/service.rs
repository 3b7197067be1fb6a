//! A service with a route, the queue `partner`, and the consumers `billing` and `mail`.

use outbox_fixtures::subscription::Subscription;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::pages::{below, page};
use crate::fixtures::relay::RelayConfig;

const LOGINS: &str = "CREATE ROLE app_relay LOGIN IN ROLE outbox_relay;
                      CREATE ROLE app_operator LOGIN IN ROLE outbox_operator;
                      CREATE ROLE app_migrator LOGIN IN ROLE outbox_migrator";

pub(super) struct Service {
    pub(super) db: Database,
    /// Without the consumers.
    pub(super) producer: RelayConfig,
    pub(super) config: RelayConfig,
    pub(super) billing: WebhookEndpoint,
    pub(super) mail: WebhookEndpoint,
    pub(super) partner: WebhookEndpoint,
}

impl Service {
    pub(super) async fn on_rabbitmq() -> Self {
        Self::new(Subscription::provision("rabbitmq").await.urls()).await
    }

    /// Takes the publisher's and the subscriber's URL for `billing`. `mail` uses RabbitMQ.
    pub(super) async fn new(billing_urls: [String; 2]) -> Self {
        let db = Database::own().await;
        let [billing, mail, partner] = [endpoint().await, endpoint().await, endpoint().await];
        let mail_urls = Subscription::provision("rabbitmq").await.urls();
        let hook = |endpoint: &WebhookEndpoint| format!("{}#signing=none", endpoint.url());
        let mut producer = RelayConfig::new(&login(&db, "relay"))
            .with("admin.database_url", &login(&db, "operator"))
            .with("history.keep", "7d")
            .with("route.0.destination.0.queue", "true");
        for (index, name, url) in
            [(0, "partner", &hook(&partner)), (1, "first", &billing_urls[0]), (2, "second", &mail_urls[0])]
        {
            let table = format!("route.0.destination.{index}");
            producer = producer.with(&format!("{table}.name"), name).with(&format!("{table}.url"), url);
        }
        let mut config = producer.clone();
        for (index, name, urls, handler) in [(0, "billing", billing_urls, &billing), (1, "mail", mail_urls, &mail)] {
            config = config
                .with(&format!("consumer.{index}.name"), name)
                .with(&format!("consumer.{index}.source.0.url"), &urls[1])
                .with(&format!("consumer.{index}.route.0.url"), &hook(handler));
        }
        let service = Self { db, producer, config, billing, mail, partner };
        service.migrate(&service.config);
        service.db.psql(LOGINS);
        service
    }

    pub(super) fn migrate(&self, config: &RelayConfig) {
        expect(call(&config.clone().with("database.url", &self.db.url()), "migrate up"), 0, &[]);
        self.db.psql(&call(config, "migrate roles").1);
    }

    /// Waits until the events have been published, and both consumers have handled them.
    pub(super) async fn until_handled(&self, events: usize) {
        for schema in ["outbox", "consumer_billing", "consumer_mail"] {
            until_history(&self.db, schema, events).await;
        }
    }
}

async fn endpoint() -> WebhookEndpoint {
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    endpoint
}

pub(super) fn login(db: &Database, role: &str) -> String {
    format!("postgres://app_{role}@{}/postgres", db.authority())
}

/// Writes an `order.placed`, and returns its ID.
pub(super) fn place(db: &Database, order: usize) -> String {
    db.psql(&format!("SELECT outbox.enqueue('order', '{order}', 'order.placed', '{order}')"))
}

pub(super) async fn until_history(db: &Database, schema: &str, events: usize) {
    let count = format!("SELECT count(*) FROM {schema}.history");
    let expected = i64::try_from(events).unwrap();
    until(&format!("{count} gives {events}"), async || db.number(&count).await == expected).await;
}

/// Returns the block of a procedure.
pub(super) fn recipe(heading: &str, language: &str) -> String {
    let pages = [page("operations/redrive.md"), page("operations/backup.md")].join("\n");
    below::<1>(&pages, heading, language)[0].to_owned()
}

/// Runs a line that starts with `outbox-relay` and may have single quotes. Returns its exit code and output.
pub(super) fn run(config: &RelayConfig, line: &str) -> (i32, String) {
    let mut words = vec![String::new()];
    let mut is_quoted = false;
    for character in line.trim().chars() {
        match character {
            '\'' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(String::new()),
            _ => words.last_mut().unwrap().push(character),
        }
    }
    let output = config.call(&words.iter().skip(1).map(String::as_str).collect::<Vec<_>>());
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}
