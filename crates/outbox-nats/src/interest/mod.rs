//! Holds back the events that a stream would acknowledge and drop: it has interest retention, and no consumer whose
//! filter matches their subject.
//!
//! One *survey* lists the streams for all of the publisher's subjects, and the consumers of those with interest
//! retention. Publish calls share it. A call waits for a new one only if it has an event that the survey does not show
//! to be safe, or if the survey is due for renewal.

mod survey;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Envelope, ErrorKind, PublishError, Publisher};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::survey::Fate;
pub(crate) use self::survey::Survey;
use crate::config::NatsConfig;
use crate::connection::Session;
use crate::error::unavailable;

/// The age at which a survey is renewed although it shows every event to be safe.
const RENEW_AFTER: Duration = Duration::from_secs(60);
/// The same for a user who may not look. The server logs each request that it denies.
const RENEW_HIDDEN_AFTER: Duration = Duration::from_secs(300);
/// The timeout of a renewal. It is short, because the API does not respond during elections.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a survey is believed about a subject without a stream. Another account's stream may capture that subject,
/// so not every call can wait for a survey.
const NO_STREAM_FOR: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Interest(Mutex<Option<Known>>);

#[derive(Clone)]
struct Known {
    survey: Arc<Survey>,
    renew_at: Instant,
    no_stream_until: Instant,
}

impl Interest {
    /// Returns the index and error of each event that must not be sent. Any lookup ends by `deadline`.
    ///
    /// # Errors
    /// Fails if the connection does, or if the first survey gets no response.
    pub(crate) async fn held_events(
        &self,
        session: &Session,
        config: &NatsConfig,
        publisher: &dyn Publisher,
        events: &[Envelope],
        deadline: Instant,
    ) -> Result<HashMap<usize, PublishError>, PublishError> {
        let now = Instant::now();
        let known = self.get_and_extend(now);

        let is_safe = known.as_ref().is_some_and(|known| known.shows_safe(publisher, events, now));
        if is_safe && known.as_ref().is_some_and(|known| now < known.renew_at) {
            return Ok(HashMap::new());
        }

        let deadline = if is_safe { deadline.min(now + RENEWAL_TIMEOUT) } else { deadline };
        let survey = match (Survey::take(session, config, deadline).await?, known) {
            (Some(survey), _) => self.record(survey),
            (None, Some(known)) => known.survey,
            // An application's client does not report denied requests, so they look like timeouts.
            (None, None) if !session.sees_denials() => self.record(Survey::Hidden),
            (None, None) => return Err(unavailable("JetStream did not list its streams; it may have no leader")),
        };

        let mut held = HashMap::new();
        for (index, event) in events.iter().enumerate() {
            let subject = publisher.topic(event);
            if let Fate::DroppedBy(stream) = survey.fate(&subject) {
                held.insert(index, no_consumer(stream, &subject));
            }
        }
        Ok(held)
    }

    /// Makes the next call take a new survey. Call it when a subject has no stream, because one may soon be created.
    pub(crate) fn expire(&self) {
        if let Some(known) = &mut *self.0.lock() {
            known.renew_at = Instant::now();
            known.no_stream_until = known.renew_at;
        }
    }

    /// Returns what is known. If that is due for renewal, extends it for other calls, so that only this one waits.
    fn get_and_extend(&self, now: Instant) -> Option<Known> {
        let mut guard = self.0.lock();
        let stored = guard.as_mut()?;
        let known = stored.clone();
        if stored.renew_at <= now {
            stored.renew_at = now + lifetime(&stored.survey);
        }
        Some(known)
    }

    fn record(&self, survey: Survey) -> Arc<Survey> {
        let now = Instant::now();
        let renew_at = now + lifetime(&survey);
        let survey = Arc::new(survey);
        *self.0.lock() = Some(Known { survey: Arc::clone(&survey), renew_at, no_stream_until: now + NO_STREAM_FOR });
        survey
    }
}

impl Known {
    /// Whether all these events may be sent. Their subjects are rendered only if the answer depends on them.
    fn shows_safe(&self, publisher: &dyn Publisher, events: &[Envelope], now: Instant) -> bool {
        if self.survey.keeps_every_subject() {
            return true;
        }

        events.iter().all(|event| match self.survey.fate(&publisher.topic(event)) {
            Fate::Kept => true,
            Fate::NoStream => now < self.no_stream_until,
            Fate::DroppedBy(_) => false,
        })
    }
}

const fn lifetime(survey: &Survey) -> Duration {
    if matches!(survey, Survey::Hidden) { RENEW_HIDDEN_AFTER } else { RENEW_AFTER }
}

fn no_consumer(stream: &str, subject: &str) -> PublishError {
    let detail = format!(
        "stream `{stream}` has interest retention and no consumer for `{subject}`, so it would drop the event; add a \
         durable consumer"
    );
    PublishError::new(ErrorKind::Misconfigured, detail).with_topic(subject)
}
