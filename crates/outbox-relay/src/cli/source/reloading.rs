//! A subscriber that takes new credentials from its source's secret files.

use std::fmt;

use async_trait::async_trait;
use outbox_core::wire::Format;
use outbox_core::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, Errors, KnownUse, Position, Progress, Provision,
    ProvisionError, Start, SubscribeError, Subscriber,
};

use crate::cli::settings::SourceAddress;
use crate::url::parse::BrokerOptions;
use crate::url::subscriber::from_options;

/// Wraps a subscriber, and replaces it with one that has new credentials when it fails.
///
/// While the subscriber works, the secret files are not read, so a new password may be written before the broker
/// accepts it. After a failure, the next `receive` switches to the files' current content. That is safe at any time:
/// the new subscriber continues the same subscription, so it gets every message that the old one has not acknowledged.
pub(crate) struct ReloadingSubscriber {
    source: SourceAddress,
    /// The options that the files gave when they were last read, whether they were accepted or refused. `None` if they
    /// could not be parsed. Comparing with it keeps the same change from being tried and logged again.
    options: Option<BrokerOptions>,
    inner: Box<dyn Subscriber>,
    /// Set when `receive` or `acknowledge` fails. The next `receive` then reloads the files first.
    has_failed: bool,

    // The settings that were made on `inner`. Its replacement gets them too.
    keeps_originals: bool,
    start: Start,
}

impl ReloadingSubscriber {
    pub(super) fn new(source: SourceAddress) -> Result<Self, Errors<ConfigError>> {
        let options = source.read_options()?;
        Ok(Self {
            inner: from_options(options.clone())?,
            source,
            options: Some(options),
            has_failed: false,
            keeps_originals: false,
            start: Start::default(),
        })
    }

    /// Replaces the subscriber if the secret files have changed and are usable.
    async fn reload(&mut self) {
        let options = self.source.read_options();
        if options.as_ref().ok() == self.options.as_ref() {
            return;
        }
        self.options = options.as_ref().ok().cloned();

        let Ok(new) = options.and_then(from_options) else {
            tracing::error!(
                "the source's changed secret files are invalid and were not loaded; run `outbox-relay check`"
            );
            return;
        };
        if new.subscription() != self.inner.subscription() || format_of(&*new) != format_of(&*self.inner) {
            tracing::error!("a source's url_file names another subscription or format; restart the relay to use it");
            return;
        }

        self.switch_to(new).await;
        tracing::info!("loaded the source's changed secret files");
    }

    async fn switch_to(&mut self, mut new: Box<dyn Subscriber>) {
        if self.keeps_originals {
            new.keep_originals();
        }
        new.set_start(self.start.clone());

        let mut old = std::mem::replace(&mut self.inner, new);
        old.close().await;
    }
}

fn format_of(subscriber: &dyn Subscriber) -> Option<Format> {
    subscriber.decoding().map(|decoding| decoding.format)
}

/// Omits the URL, which can contain a password.
impl fmt::Debug for ReloadingSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner subscriber's")]
impl Subscriber for ReloadingSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        if self.has_failed {
            self.reload().await;
        }

        let received = self.inner.receive(max).await;
        self.has_failed = received.is_err();
        received
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let acknowledged = self.inner.acknowledge().await;
        if acknowledged.is_err() {
            self.has_failed = true;
        }
        acknowledged
    }

    async fn close(&mut self) {
        self.inner.close().await;
    }

    fn coverage(&self) -> Coverage {
        self.inner.coverage()
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        self.inner.rewind(positions).await
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        self.inner.progress().await
    }

    fn set_start(&mut self, start: Start) {
        self.start = start.clone();
        self.inner.set_start(start);
    }

    async fn release(&mut self) -> bool {
        self.inner.release().await
    }

    async fn withdraw(&mut self) -> bool {
        self.inner.withdraw().await
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
        self.inner.keep_originals();
    }

    fn decoding(&self) -> Option<Decoding> {
        self.inner.decoding()
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        self.inner.check_subscription().await
    }

    async fn provision(&mut self, mode: Provision, known: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision(mode, known).await
    }

    fn subscription(&self) -> Option<String> {
        self.inner.subscription()
    }
}
