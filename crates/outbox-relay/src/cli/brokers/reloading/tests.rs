//! Credential rotation against an in-memory broker, with paused time.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

use outbox_core::{NewEvent, Payload, Receipt};
use tokio::sync::RwLock;

use super::*;

#[derive(Debug, Default)]
struct Broker {
    passwords: Mutex<Vec<&'static str>>,
    /// If set, health checks do not verify the password, as with webhooks.
    anonymous_checks: bool,
    /// If set, every publish fails with this error even though its password is valid.
    failure: Mutex<Option<ErrorKind>>,
    /// Publishes with the password `old` wait while this is write-locked.
    gate: RwLock<()>,
    /// For each event that the broker accepted, the password that it was published with.
    stored: Mutex<Vec<&'static str>>,
    closed: Mutex<Vec<&'static str>>,
}

#[derive(Debug)]
struct Session {
    broker: Arc<Broker>,
    password: &'static str,
    closed: AtomicBool,
}

impl Session {
    fn log_in(&self) -> Result<(), PublishError> {
        let valid = self.broker.passwords.lock().contains(&self.password);
        if valid && !self.closed.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(PublishError::new(ErrorKind::Unavailable, format!("password {} refused", self.password)))
    }

    fn store(&self) -> Outcome {
        self.log_in()?;
        if let Some(kind) = *self.broker.failure.lock() {
            return Err(PublishError::new(kind, "scripted failure"));
        }
        self.broker.stored.lock().push(self.password);
        Ok(Receipt::confirmed())
    }
}

#[async_trait]
impl Publisher for Session {
    fn address(&self) -> Option<String> {
        // As with a webhook whose path is its secret, each password has another hash.
        let host = if self.password == "elsewhere" { "other" } else { "host" };
        Some(format!("https://{host} path #{}", self.password))
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("orders")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if self.password == "old" {
            drop(self.broker.gate.read().await);
        }
        events.iter().map(|_| self.store()).collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.broker.anonymous_checks { Ok(()) } else { self.log_in() }
    }

    async fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        self.broker.closed.lock().push(self.password);
    }
}

struct Fixture {
    broker: Arc<Broker>,
    publisher: Reloading,
}

impl Fixture {
    /// Starts with the password `old`. The first reload finds `new`.
    fn new(passwords: &[&'static str], anonymous_checks: bool) -> Self {
        Self::changing_to("new", passwords, anonymous_checks)
    }

    fn changing_to(next: &'static str, passwords: &[&'static str], anonymous_checks: bool) -> Self {
        let passwords = Mutex::new(passwords.to_vec());
        let broker = Arc::new(Broker { passwords, anonymous_checks, ..Broker::default() });
        let client = |password: &'static str| {
            let mut redactor = Redactor::default();
            redactor.add(password);
            let session = Session { broker: Arc::clone(&broker), password, closed: AtomicBool::new(false) };
            Client { publisher: Arc::new(session), redactor }
        };
        let mut changed = Some(client(next));
        let publisher = Reloading::start("orders".to_owned(), None, client("old"), move || changed.take());
        Self { broker, publisher }
    }

    async fn publish(&self) -> Result<(), ErrorKind> {
        let event = NewEvent::new("order", "1", "placed", Payload::raw_json("{}"));
        let report = self.publisher.publish(&[Envelope::new(1, uuid::Uuid::nil().into(), event)]).await;
        report.into_outcomes(1).remove(0).map(drop).map_err(|error| error.kind())
    }

    fn stored(&self) -> Vec<&'static str> {
        self.broker.stored.lock().clone()
    }

    fn closed(&self) -> Vec<&'static str> {
        self.broker.closed.lock().clone()
    }
}

/// Advances the paused clock past one reload.
async fn next_reload() {
    let interval = RELOAD_INTERVAL + Duration::from_millis(10);
    tokio::time::timeout(interval, std::future::pending::<()>()).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn changed_secret_is_used_without_a_failure() {
    let fixture = Fixture::new(&["old", "new"], false);
    fixture.publish().await.unwrap();
    next_reload().await;
    fixture.publish().await.unwrap();
    assert_eq!(fixture.stored(), ["old", "new"]);
}

#[tokio::test(start_paused = true)]
async fn file_with_another_address_is_not_loaded() {
    let fixture = Fixture::changing_to("elsewhere", &["old", "elsewhere"], false);
    next_reload().await;
    fixture.publish().await.unwrap();
    assert_eq!(fixture.stored(), ["old"]);
}

#[tokio::test(start_paused = true)]
async fn old_secret_stays_in_use_until_the_broker_accepts_the_new_one() {
    for anonymous_checks in [false, true] {
        let fixture = Fixture::new(&["old"], anonymous_checks);
        for _ in 0..2 {
            next_reload().await;
            fixture.publisher.check().await.unwrap();
            fixture.publish().await.unwrap();
        }
        fixture.broker.passwords.lock().push("new");
        next_reload().await;
        fixture.publish().await.unwrap();
        assert_eq!(fixture.stored(), ["old", "old", "new"]);
    }
}

#[tokio::test(start_paused = true)]
async fn client_with_the_old_secret_is_closed_only_after_its_in_flight_publishes_finish() {
    let fixture = Fixture::new(&["old", "new"], false);
    let gate = fixture.broker.gate.write().await;
    let rotate = async {
        next_reload().await;
        fixture.publish().await.unwrap();
        next_reload().await;
        assert!(fixture.closed().is_empty());
        drop(gate);
    };
    let (in_flight, ()) = tokio::join!(fixture.publish(), rotate);
    assert_eq!(in_flight, Ok(()));
    next_reload().await;
    assert_eq!((fixture.stored(), fixture.closed()), (vec!["new", "old"], vec!["old"]));
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_event_is_not_resent_with_the_previous_secret() {
    let fixture = Fixture::new(&["old", "new"], false);
    next_reload().await;
    *fixture.broker.failure.lock() = Some(ErrorKind::Unconfirmed);
    let _gate = fixture.broker.gate.write().await;
    let outcome = tokio::time::timeout(RELOAD_INTERVAL, fixture.publish()).await;
    assert_eq!(outcome.unwrap(), Err(ErrorKind::Unconfirmed));
}

#[tokio::test(start_paused = true)]
async fn publish_error_is_not_masked_by_the_login_error_of_a_revoked_old_secret() {
    let fixture = Fixture::new(&["new"], false);
    assert_eq!(fixture.publisher.check().await.unwrap_err().report(), "password *** refused");
    next_reload().await;
    fixture.publisher.check().await.unwrap();
    *fixture.broker.failure.lock() = Some(ErrorKind::Failed);
    assert_eq!(fixture.publish().await, Err(ErrorKind::Failed));
    *fixture.broker.failure.lock() = None;
    assert_eq!(fixture.publish().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn closed_publisher_does_not_reload() {
    let fixture = Fixture::new(&["old", "new"], false);
    fixture.publisher.close().await;
    next_reload().await;
    assert_eq!(fixture.publish().await, Err(ErrorKind::Unavailable));
}
