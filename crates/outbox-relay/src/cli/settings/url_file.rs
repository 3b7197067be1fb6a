//! The `url_file` of a route or destination, whose credentials can change while the relay runs.
//!
//! The relay derives its settings from the URL's other options at startup, so a change to any of those is refused.

use std::sync::Arc;

use outbox_core::SecretSource;
use parking_lot::Mutex;

use super::keys::Key;
use super::path::KeyPath;
use super::table::Broker;
use crate::url::parse::BrokerOptions;

/// The target of this module's logs. Users can filter by it, so it does not follow the module's path.
const LOG_TARGET: &str = "outbox_relay::cli::settings::route_urls";

/// The options that are not secrets but are rotated together with one, as a user name is with its password.
const LOGINS: [&str; 4] = ["user", "username", "access_key_id", "oauth_client_id"];

/// A file that holds a broker URL. All of the URL's credentials share its state.
pub(super) struct UrlFile(Arc<Mutex<State>>);

impl UrlFile {
    /// `path` is that of the `url_file` key, and `source` reads the file. `text` is its content now, which has been
    /// parsed as `url`.
    pub(super) fn new(
        path: KeyPath,
        broker: &'static Broker,
        source: SecretSource,
        text: String,
        url: BrokerOptions,
    ) -> Self {
        Self(Arc::new(Mutex::new(State { path, broker, source, text, url })))
    }

    /// Returns a source for one option of the URL, which reads the file again each time it is used.
    pub(super) fn option(&self, name: &'static str) -> SecretSource {
        let state = Arc::clone(&self.0);

        SecretSource::new(move || {
            let mut state = state.lock();
            state.reload();
            state.url.values.get(name).cloned().unwrap_or_default()
        })
    }
}

pub(super) fn is_credential(key: &Key) -> bool {
    key.is_secret() || LOGINS.contains(&key.name)
}

struct State {
    path: KeyPath,
    broker: &'static Broker,
    source: SecretSource,
    /// The content that was last loaded or refused.
    text: String,
    /// The last URL that was accepted.
    url: BrokerOptions,
}

impl State {
    /// Reads the file, and accepts its URL if only credentials have changed. Otherwise logs an error, once per change.
    fn reload(&mut self) {
        let text = self.source.current();
        if text == self.text {
            return;
        }

        match BrokerOptions::from_url(&text) {
            Ok(url) if self.without_credentials(&url) == self.without_credentials(&self.url) => self.url = url,
            // A URL that no longer parses is refused in the same way.
            _ => tracing::error!(
                target: LOG_TARGET,
                key = %self.path,
                "more than the credentials has changed, so the file was not loaded; run `outbox-relay check`, and restart"
            ),
        }
        self.text = text;
    }

    /// Blanks the values of the credentials but keeps their names, so that adding or removing one counts as a change.
    fn without_credentials(&self, url: &BrokerOptions) -> BrokerOptions {
        let mut url = url.clone();
        for key in self.broker.keys.iter().filter(|key| is_credential(key)) {
            if let Some(value) = url.values.get_mut(key.name) {
                value.clear();
            }
        }
        url
    }
}
