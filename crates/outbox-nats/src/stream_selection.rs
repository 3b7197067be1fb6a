//! Decides which stream a configuration means. No I/O.
//!
//! Two optional settings say so: `expected_stream` gives the stream's name, and `stream_subjects` its subjects. Without
//! them, a new stream gets both from the first token of the topic, as in stream `EVENTS` with subjects `events.>`.
//!
//! A filter is a subject with wildcards: `*` stands for one token, and `>` for all remaining tokens. The topic
//! template `events.{event_type}` gives the filter `events.*`. One filter covers another if it matches every subject
//! that the other matches.

use outbox_core::ProvisionError;

use crate::config::NatsConfig;
use crate::stream_info::StreamInfo;
use crate::topic::covers;

/// The settings that select a stream. One that is not set allows any stream.
#[derive(Clone, Copy)]
pub(crate) struct StreamSelection<'a> {
    /// The setting `expected_stream`.
    name: Option<&'a str>,
    /// The setting `stream_subjects`, unless that is empty.
    pub(crate) subjects: Option<&'a [String]>,
}

impl<'a> StreamSelection<'a> {
    pub(crate) fn of(config: &'a NatsConfig) -> Self {
        let subjects = if config.stream_subjects.is_empty() { None } else { Some(config.stream_subjects.as_slice()) };
        Self { name: config.expected_stream.as_deref(), subjects }
    }

    /// Whether both settings allow this stream.
    pub(crate) fn selects(self, stream: &StreamInfo) -> bool {
        self.allows_name_of(stream) && self.allows_subjects_of(stream)
    }

    /// Whether the stream has the configured name, or no name is configured.
    pub(crate) fn allows_name_of(self, stream: &StreamInfo) -> bool {
        self.name.is_none_or(|name| stream.config.is_named(name))
    }

    /// Whether the stream covers one of the configured subjects, or no subjects are configured.
    pub(crate) fn allows_subjects_of(self, stream: &StreamInfo) -> bool {
        self.subjects.is_none_or(|subjects| subjects.iter().any(|subject| stream.config.covers(subject)))
    }

    /// Chooses the name and subjects of a stream for the topic's `filter`.
    pub(crate) fn wanted_stream(self, filter: &str) -> Result<WantedStream, ProvisionError> {
        let subjects = match self.subjects {
            Some(configured) => {
                check_subjects_fit_topic(configured, filter)?;
                Some(configured.to_vec())
            }
            None => stream_subject_for(filter).map(|subject| vec![subject]),
        };

        let name = match (self.name, subjects.as_deref()) {
            // A stream with this name may already exist, so its subjects need not be known.
            (Some(name), _) => name.to_owned(),
            (None, Some([first_subject, ..])) => stream_name_for(first_subject),
            (None, _) => {
                return Err(ProvisionError::new(format!(
                    "no stream captures `{filter}`, and a stream's subjects cannot start with a wildcard; start \
                     `topic` with a fixed word, as in `events.{{event_type:tokens}}`, or set `stream_subjects`"
                )));
            }
        };
        Ok(WantedStream { name, subjects })
    }
}

/// The stream that a publisher's configuration asks for.
pub(crate) struct WantedStream {
    pub(crate) name: String,
    /// `None` if no subjects are configured, and the topic starts with a wildcard.
    pub(crate) subjects: Option<Vec<String>>,
}

impl WantedStream {
    pub(crate) fn covers(&self, filter: &str) -> bool {
        let Some(subjects) = &self.subjects else { return false };
        subjects.iter().any(|subject| covers(subject, filter))
    }
}

/// Fails if a stream with these subjects would never receive an event, because none of them starts like the topic.
fn check_subjects_fit_topic(subjects: &[String], filter: &str) -> Result<(), ProvisionError> {
    if subjects.iter().any(|subject| starts_like(subject, filter)) {
        return Ok(());
    }
    Err(ProvisionError::new(format!("none of `stream_subjects` matches `topic`, which gives `{filter}`")))
}

/// Whether `subject` has the first token of `filter`, as `events.orders.>` does for `events.*`.
fn starts_like(subject: &str, filter: &str) -> bool {
    match stream_subject_for(filter) {
        Some(all_with_first_token) => covers(&all_with_first_token, subject),
        // The filter starts with a wildcard, which stands for any token.
        None => true,
    }
}

/// Returns the subject of a new stream for `filter`, such as `events.>` for `events.*.placed`. It keeps only the first
/// token, so that other routes can use the stream too.
///
/// Returns `None` if the first token is a wildcard, because such a stream would capture the server's own subjects.
fn stream_subject_for(filter: &str) -> Option<String> {
    match filter.split_once('.') {
        Some(("*", _)) => None,
        Some((first, _)) => Some(format!("{first}.>")),
        None if matches!(filter, "*" | ">") => None,
        None => Some(filter.to_owned()),
    }
}

/// Returns the name of a new stream: the subject's first token in uppercase, with `_` for any special character.
fn stream_name_for(subject: &str) -> String {
    let first = subject.split('.').next().unwrap_or_default();
    first.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::subject_filter;

    #[test]
    fn stream_follows_from_the_first_token_unless_that_is_a_placeholder() {
        let stream = |template| {
            stream_subject_for(&subject_filter(template)).map(|subject| (stream_name_for(&subject), subject))
        };
        let named = |name: &str, subject: &str| Some((name.to_owned(), subject.to_owned()));
        assert_eq!(stream("events.{event_type:tokens}"), named("EVENTS", "events.>"));
        assert_eq!(stream("my/shop.orders.{aggregate_id}"), named("MY_SHOP", "my/shop.>"));
        assert!(covers("a.>", "a.*.>") && covers("a.*", "a.b") && covers("a", "a"));
        assert!(!covers("a.*", "a.>") && !covers("a.>", "a") && !covers("a.b", "a.*") && !covers("a", "a.b"));
        assert_eq!(stream("orders"), named("ORDERS", "orders"));
        for template in ["{aggregate_type}.{event_type}", "{event_type:tokens}", "v1-{aggregate_type}"] {
            assert_eq!(stream(template), None, "{template}");
        }
    }
}
