//! Holds back the events that a stream would acknowledge and drop: it has interest retention, and no durable consumer
//! whose filter matches their subject.
//!
//! One snapshot lists the streams for all of the publisher's subjects, and the consumers of those with interest
//! retention. Publish calls share it. A task renews it, because the API does not respond during an election. A call
//! therefore waits only for the first snapshot, or to see whether a missing stream or consumer has appeared.

mod snapshot;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outbox_core::unstable::{Presence, Receivers, unroutable};
use outbox_core::{Envelope, Outcome, PublishError, Publisher};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::snapshot::Fate;
pub(crate) use self::snapshot::{Snapshot, kept_filters};
use crate::config::NatsConfig;
use crate::connection::Session;

/// Half of the time for which [`Receivers`] trusts an answer that shows a receiver.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// The same for a user who may not look. The server logs each request that it denies.
const HIDDEN_RENEWAL_INTERVAL: Duration = Duration::from_secs(150);

type Snapshots = Receivers<Arc<Snapshot>>;

/// The snapshot for the publisher's topic.
#[derive(Default)]
pub(crate) struct Interest {
    snapshots: Arc<Snapshots>,
    /// The session of the task that renews the snapshot.
    renewed_on: Mutex<Weak<Session>>,
}

impl Interest {
    /// Returns the index of each event that its stream would drop, with the outcome that `on_unroutable` gives it. A
    /// snapshot takes at most half of `confirm_timeout`, which leaves time to send the events.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub(crate) async fn unroutable_events(
        &self,
        session: &Arc<Session>,
        config: &Arc<NatsConfig>,
        publisher: &dyn Publisher,
        events: &[Envelope],
    ) -> Result<HashMap<usize, Outcome>, PublishError> {
        self.keep_fresh(session, config);

        let proof = self.snapshots.proof_of_absence(
            &config.topic,
            || Instant::now().into_std(),
            |snapshot: &Arc<Snapshot>| presence(snapshot, publisher, events),
            look_up(&self.snapshots, session, config),
        );
        let Some(snapshot) = proof.await? else { return Ok(HashMap::new()) };

        let mut outcomes = HashMap::new();
        for (index, event) in events.iter().enumerate() {
            let subject = publisher.topic(event);
            if let Fate::DroppedBy(stream) = snapshot.fate(&subject) {
                let problem =
                    format!("stream `{stream}` has interest retention, and no consumer would keep `{subject}`");
                outcomes.insert(index, unroutable(config.on_unroutable, &subject, &problem, "add a durable consumer"));
            }
        }
        Ok(outcomes)
    }

    /// Makes the next call take a new snapshot. Call it when a subject has no stream, because one may soon be created.
    pub(crate) fn expire(&self, config: &NatsConfig) {
        self.snapshots.expire(&config.topic);
    }

    /// Starts the task that renews the snapshot, unless this session has one.
    fn keep_fresh(&self, session: &Arc<Session>, config: &Arc<NatsConfig>) {
        let session = Arc::downgrade(session);
        let mut renewed_on = self.renewed_on.lock();
        if !renewed_on.ptr_eq(&session) {
            *renewed_on = Weak::clone(&session);
            tokio::spawn(renew(Arc::clone(&self.snapshots), session, Arc::clone(config)));
        }
    }
}

/// Renews the snapshot before it expires, until the session ends.
async fn renew(snapshots: Arc<Snapshots>, session: Weak<Session>, config: Arc<NatsConfig>) {
    loop {
        let is_hidden = matches!(snapshots.last_answer(&config.topic).as_deref(), Some(Snapshot::Hidden));
        sleep(if is_hidden { HIDDEN_RENEWAL_INTERVAL } else { RENEWAL_INTERVAL }).await;

        let Some(session) = session.upgrade() else { return };
        if let Ok(found) = look_up(&snapshots, &session, &config).await {
            snapshots.record(&config.topic, found, Instant::now().into_std());
        }
    }
}

async fn look_up(
    snapshots: &Snapshots,
    session: &Session,
    config: &NatsConfig,
) -> Result<Option<Arc<Snapshot>>, PublishError> {
    let snapshot = match Snapshot::take(session, config, Instant::now() + config.confirm_timeout / 2).await? {
        // An application's client does not report denied requests, so they look like timeouts.
        None if !session.sees_denials() && snapshots.last_answer(&config.topic).is_none() => Some(Snapshot::Hidden),
        snapshot => snapshot,
    };
    Ok(snapshot.map(Arc::new))
}

/// Whether the snapshot shows a receiver for all these events. Their subjects are rendered only if that depends on
/// them.
///
/// An event without a stream has none. It is sent all the same, because another account's stream may capture it.
fn presence(snapshot: &Snapshot, publisher: &dyn Publisher, events: &[Envelope]) -> Presence {
    if matches!(snapshot, Snapshot::Hidden) {
        return Presence::Hidden;
    }

    let keeps_all = snapshot.keeps_every_subject()
        || events.iter().all(|event| matches!(snapshot.fate(&publisher.topic(event)), Fate::Kept));
    if keeps_all { Presence::Present } else { Presence::Absent }
}
