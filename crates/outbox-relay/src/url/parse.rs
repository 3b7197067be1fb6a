//! Parses a broker URL into options, and converts those into a broker's configuration.
//!
//! A builder consumes a [`BrokerOptions`] in two steps. It first takes the options that it handles itself, such as
//! `format`. It then converts all the remaining ones into the broker's config type, which rejects unknown options.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::wire::{Format, percent_decode};
use outbox_core::{ConfigError, Errors, Redactor, units};
use serde::de::DeserializeOwned;

use crate::url::scheme::{MALFORMED, Parts, Scheme};
use crate::url::{mistakes, options};

const MAX_BYTES: usize = 64 * 1024;

pub(crate) type Result<T> = std::result::Result<T, Errors<ConfigError>>;

/// A broker and its options, from a URL or a table of the configuration.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct BrokerOptions {
    pub(crate) broker: &'static str,
    /// The options that have not been taken yet, by name. The address in a URL is one of them.
    pub(crate) values: BTreeMap<String, String>,
    /// The names that [`take`](Self::take) has been called with. They are valid although the config type lacks them, so
    /// the error for an unknown option lists them too.
    taken_names: Vec<&'static str>,
}

impl BrokerOptions {
    pub(crate) const fn new(broker: &'static str, values: BTreeMap<String, String>) -> Self {
        Self { broker, values, taken_names: Vec::new() }
    }

    pub(crate) fn from_url(url: &str) -> Result<Self> {
        let url = url.trim();
        if url.len() > MAX_BYTES {
            return Err(invalid("url", format!("exceeds {MAX_BYTES} bytes")));
        }
        if let Some(problem) = mistakes::aws_address_problem(url) {
            return Err(invalid("url", problem));
        }

        let scheme = Scheme::of(url).map_err(|problem| invalid("url", problem))?;
        let Parts { address, pairs } = scheme.split(url).map_err(|problem| invalid("url", problem))?;
        // A webhook's path may hold anything, and is never shown.
        if scheme.broker != "webhook"
            && let Some(problem) = mistakes::missing_question_mark_problem(address)
        {
            return Err(invalid("url", problem));
        }

        let mut parsed = Self::new(scheme.broker, BTreeMap::new());
        if !address.is_empty() {
            parsed.values.insert(scheme.address_option().to_owned(), address.to_owned());
        }
        for pair in pairs.split('&').filter(|pair| !pair.is_empty()) {
            parsed.add_pair(pair)?;
        }
        Ok(parsed)
    }

    /// Adds a `name=value` pair, whose value is percent-encoded.
    fn add_pair(&mut self, pair: &str) -> Result<()> {
        // Users copy properties such as `group.id` from Kafka's own clients. Name the option that replaces them.
        if self.broker == "kafka"
            && let Some(problem) = mistakes::kafka_property_problem(pair)
        {
            return Err(invalid("url", problem));
        }

        let Some((name, encoded)) = pair.split_once('=') else { return Err(invalid("url", MALFORMED)) };
        let is_valid_name = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_' | b'-'));
        if !is_valid_name || self.values.contains_key(name) {
            return Err(invalid("url", MALFORMED));
        }

        if let Some(problem) = mistakes::separator_problem(name, encoded) {
            return Err(invalid("url", problem));
        }

        let value = String::from_utf8(percent_decode(encoded.as_bytes())).map_err(|_| invalid("url", MALFORMED))?;
        self.values.insert(name.to_owned(), value);
        Ok(())
    }

    /// Removes and parses an option.
    pub(super) fn take<T: DeserializeOwned>(&mut self, name: &'static str) -> Result<Option<T>> {
        self.taken_names.push(name);
        let Some(text) = self.values.remove(name) else { return Ok(None) };

        let value = options::parse_one(name, &text).map_err(|error| vec![error])?;
        Ok(Some(value))
    }

    /// Like [`take`](Self::take), for a duration with a unit.
    pub(super) fn take_duration(&mut self, name: &'static str) -> Result<Option<Duration>> {
        #[derive(serde::Deserialize)]
        struct Time(#[serde(deserialize_with = "units::duration")] Duration);

        Ok(self.take(name)?.map(|Time(duration)| duration))
    }

    /// Removes an option that must be present.
    pub(super) fn take_required(&mut self, name: &'static str) -> Result<String> {
        self.take(name)?.ok_or_else(|| invalid(name, format!("is missing; add the option `{name}=…`")))
    }

    /// Removes the options `format` and `cloudevents_source`, and combines them.
    pub(super) fn take_format(&mut self) -> Result<Format> {
        let format: Format = self.take("format")?.unwrap_or_default();
        let Some(source) = self.take::<String>("cloudevents_source")? else { return Ok(format) };

        if !matches!(format, Format::CloudEvents(_)) {
            return Err(invalid("cloudevents_source", "requires a CloudEvents format"));
        }
        format.with_source(&source).map_err(|error| invalid("cloudevents_source", error.to_string()))
    }

    /// Converts the options that have not been taken into a config type.
    pub(crate) fn into_config<T: DeserializeOwned>(self) -> Result<T> {
        let remaining = self.values.iter().map(|(name, text)| (name.as_str(), text.as_str()));
        options::parse(remaining, &self.taken_names).map_err(|error| vec![error].into())
    }

    /// Returns the name in a `memory:` URL, and fails if the URL has any option. The caller has already taken the
    /// option `format`, so it passes that in.
    pub(super) fn into_memory_name(mut self, format: &Format) -> Result<String> {
        let name = self.values.remove("name").unwrap_or_default();
        if *format != Format::Plain || !self.values.is_empty() {
            return Err(invalid("url", "`memory:` has no options"));
        }
        Ok(name.trim_start_matches('/').to_owned())
    }

    pub(super) fn not_compiled_in(&self) -> Errors<ConfigError> {
        // A broker's feature has its name. `memory:` has none of its own, and comes with the subscribers.
        let feature = if self.broker == "memory" { "subscriber" } else { self.broker };
        let problem =
            format!("broker `{}` is not compiled in; enable feature `{feature}` of outbox-relay", self.broker);
        invalid("url", problem)
    }
}

/// Calls `build`, and removes the secrets among the options from any error that it returns.
pub(super) fn build_with_redacted_errors<T>(input: BrokerOptions, build: fn(BrokerOptions) -> Result<T>) -> Result<T> {
    let mut redactor = Redactor::default();
    for (name, value) in &input.values {
        if options::looks_secret(name) {
            redactor.add(value);
        } else if name.ends_with("url") {
            redactor.add_urls(value);
        }
    }

    build(input).map_err(|errors| {
        let redacted: Vec<ConfigError> =
            errors.into_iter().map(|error| ConfigError::new(error.field, redactor.redact(&error.problem))).collect();
        redacted.into()
    })
}

pub(super) fn invalid(field: &'static str, problem: impl Into<String>) -> Errors<ConfigError> {
    vec![ConfigError::new(field, problem)].into()
}
