//! Lists the streams for a publisher's subjects, and which of those subjects each stream keeps.

use outbox_core::PublishError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::{Reply, Session};
use crate::lenient::{self, or_default, some_if_present, strings};
use crate::probe::{STREAM_LIST, TEMPORARILY_UNAVAILABLE};
use crate::request::request;
use crate::stream_info::{Refusal, StreamInfo};
use crate::topic::{covers, subject_filter};

/// The filter that matches every subject.
const EVERYTHING: &str = ">";

pub(crate) enum Snapshot {
    /// The user may not list streams, or the account has no JetStream of its own.
    Hidden,
    Listed {
        /// The filter for the publisher's topic.
        filter: String,
        streams: Vec<Stream>,
    },
}

pub(crate) struct Stream {
    name: String,
    subjects: Vec<String>,
    /// The filters of the subjects whose messages it keeps.
    kept: Vec<String>,
}

/// What happens to a message.
pub(super) enum Fate<'a> {
    /// It is stored, as far as this user can tell.
    Kept,
    /// No listed stream captures its subject.
    NoStream,
    /// The stream with this name acknowledges and drops it.
    DroppedBy(&'a str),
}

impl Snapshot {
    /// Asks the server. Returns `None` without a complete answer by `deadline`.
    pub(crate) async fn take(
        session: &Session,
        config: &NatsConfig,
        deadline: Instant,
    ) -> Result<Option<Self>, PublishError> {
        let filter = subject_filter(&config.topic);
        let listed = match list::<StreamInfo>(session, STREAM_LIST, json!({ "subject": filter }), deadline).await? {
            Answer::Given(listed) => listed,
            Answer::Refused => return Ok(Some(Self::Hidden)),
            Answer::Missing => return Ok(None),
        };

        let mut streams = Vec::new();
        for stream in listed {
            let Some(kept) = kept_filters(session, &stream, deadline).await? else { return Ok(None) };
            streams.push(Stream { name: stream.config.name().to_owned(), subjects: stream.config.subjects, kept });
        }
        Ok(Some(Self::Listed { filter, streams }))
    }

    pub(super) fn fate(&self, subject: &str) -> Fate<'_> {
        let Self::Listed { streams, .. } = self else { return Fate::Kept };

        match streams.iter().find(|stream| any_covers(&stream.subjects, subject)) {
            Some(stream) if any_covers(&stream.kept, subject) => Fate::Kept,
            Some(stream) => Fate::DroppedBy(&stream.name),
            None => Fate::NoStream,
        }
    }

    /// Whether one stream keeps every subject that the topic can render.
    pub(super) fn keeps_every_subject(&self) -> bool {
        match self {
            Self::Hidden => true,
            Self::Listed { filter, .. } => matches!(self.fate(filter), Fate::Kept),
        }
    }

    /// Names the streams that keep nothing.
    pub(crate) fn discarding_streams(self) -> Vec<String> {
        let Self::Listed { streams, .. } = self else { return Vec::new() };
        streams.into_iter().filter(|stream| stream.kept.is_empty()).map(|stream| stream.name).collect()
    }

    /// Names the streams that have consumers, but whose consumers may not match all of the topic's subjects.
    pub(crate) fn partly_consumed_streams(self) -> Vec<String> {
        let Self::Listed { filter, streams } = self else { return Vec::new() };

        let mut names = Vec::new();
        for Stream { name, subjects, kept } in streams {
            let keeps_all = any_covers(&kept, &filter) || subjects.iter().all(|subject| any_covers(&kept, subject));
            if !kept.is_empty() && !keeps_all {
                names.push(name);
            }
        }
        names
    }
}

fn any_covers(filters: &[String], subject: &str) -> bool {
    filters.iter().any(|filter| covers(filter, subject))
}

/// Returns the filters of the subjects that a stream keeps, or `None` without a complete answer.
pub(crate) async fn kept_filters(
    session: &Session,
    stream: &StreamInfo,
    deadline: Instant,
) -> Result<Option<Vec<String>>, PublishError> {
    if stream.discards_messages() {
        return Ok(Some(Vec::new()));
    }

    let everything = vec![EVERYTHING.to_owned()];
    if stream.config.retention != "interest" {
        return Ok(Some(everything));
    }

    let api = format!("$JS.API.CONSUMER.LIST.{}", stream.config.name());
    let mut consumers = match list::<Consumer>(session, &api, json!({}), deadline).await? {
        Answer::Given(consumers) => consumers,
        Answer::Refused => return Ok(Some(everything)),
        Answer::Missing => return Ok(None),
    };

    // The server deletes any other consumer when its client leaves, and with it the messages that only it wanted.
    consumers.retain(|consumer| !consumer.config.durable_name.is_empty());

    // After a transform, consumers filter by other subjects than those that are published.
    if stream.config.subject_transform.is_some() && !consumers.is_empty() {
        return Ok(Some(everything));
    }
    Ok(Some(consumers.into_iter().flat_map(|consumer| consumer.config.into_filters()).collect()))
}

enum Answer<T> {
    Given(Vec<T>),
    /// Asking again would not help.
    Refused,
    /// The API or an item of the list has no leader, or did not respond in time.
    Missing,
}

/// Reads every page of a list of streams or consumers.
async fn list<T: DeserializeOwned + Default>(
    session: &Session,
    api: &str,
    mut body: Value,
    deadline: Instant,
) -> Result<Answer<T>, PublishError> {
    let mut items = Vec::new();
    loop {
        body["offset"] = json!(items.len());
        let payload = match request(session, api, body.to_string().into(), deadline).await? {
            Some(Reply::Raw { payload, .. }) => payload,
            Some(Reply::LeaderChanged) | None => return Ok(Answer::Missing),
            Some(_) => return Ok(Answer::Refused),
        };

        // Without JetStream, the reply is empty.
        let Some(page) = lenient::parse::<Page>(&payload) else { return Ok(Answer::Refused) };
        match page.error {
            Some(refusal) if refusal.err_code == Some(TEMPORARILY_UNAVAILABLE) => return Ok(Answer::Missing),
            Some(_) => return Ok(Answer::Refused),
            None if !page.missing.is_empty() => return Ok(Answer::Missing),
            None => items.extend(page.items.iter().map(lenient::read::<T>)),
        }

        // The field `total` is no guide, because an older cluster counts only the page in it.
        if page.limit == 0 || page.items.len() < page.limit {
            return Ok(Answer::Given(items));
        }
    }
}

/// The response to `$JS.API.STREAM.LIST` or `$JS.API.CONSUMER.LIST`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Page {
    #[serde(deserialize_with = "some_if_present")]
    error: Option<Refusal>,
    /// The length of a full page.
    #[serde(deserialize_with = "or_default")]
    limit: usize,
    #[serde(rename = "streams", alias = "consumers", deserialize_with = "or_default")]
    items: Vec<Value>,
    /// The names of the items that did not respond.
    #[serde(deserialize_with = "strings")]
    missing: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Consumer {
    #[serde(deserialize_with = "or_default")]
    config: ConsumerConfig,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerConfig {
    #[serde(deserialize_with = "or_default")]
    durable_name: String,
    #[serde(deserialize_with = "or_default")]
    filter_subject: String,
    #[serde(deserialize_with = "strings")]
    filter_subjects: Vec<String>,
}

impl ConsumerConfig {
    fn into_filters(self) -> Vec<String> {
        if !self.filter_subject.is_empty() {
            vec![self.filter_subject]
        } else if self.filter_subjects.is_empty() {
            vec![EVERYTHING.to_owned()]
        } else {
            self.filter_subjects
        }
    }
}
