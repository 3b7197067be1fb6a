//! A subscriber that takes new credentials from `source.url_file`.

use std::fmt;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, Errors, KnownUse, Position, Progress, Provision,
    ProvisionError, SecretSource, Start, SubscribeError, Subscriber,
};

use crate::url;

/// Keeps its subscriber while that works, so a password may be written before the broker accepts it. After a failure, it
/// switches to the file's current URL. That is safe at any time, because subscribers that share a subscription leave no
/// gaps.
pub(super) struct Reloading {
    source: SecretSource,
    /// The URL that was last loaded or refused.
    url: String,
    inner: Box<dyn Subscriber>,
    has_failed: bool,
    keeps_originals: bool,
    start: Start,
}

impl Reloading {
    pub(super) fn new(source: SecretSource) -> Result<Self, Errors<ConfigError>> {
        let url = source.current();
        Ok(Self {
            inner: url::subscriber(&url)?,
            source,
            url,
            has_failed: false,
            keeps_originals: false,
            start: Start::default(),
        })
    }

    async fn reload(&mut self) {
        let url = self.source.current();
        if url == self.url {
            return;
        }
        self.url = url;
        let format = |subscriber: &dyn Subscriber| subscriber.decoding().map(|decoding| decoding.format);
        match url::subscriber(&self.url) {
            Ok(mut new) if new.subscription() == self.inner.subscription() && format(&new) == format(&self.inner) => {
                if self.keeps_originals {
                    new.keep_originals();
                }
                new.set_start(self.start.clone());
                std::mem::replace(&mut self.inner, new).close().await;
                tracing::info!("loaded the changed source.url_file");
            }
            Ok(_) => {
                tracing::error!("source.url_file names another subscription or format; restart the relay to use it")
            }
            Err(_) => {
                tracing::error!("the changed source.url_file is invalid and was not loaded; run `outbox-relay check`")
            }
        }
    }
}

/// Omits the URL, which can contain a password.
impl fmt::Debug for Reloading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner subscriber's")]
impl Subscriber for Reloading {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        if self.has_failed {
            self.reload().await;
        }
        let received = self.inner.receive(max).await;
        self.has_failed = received.is_err();
        received
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        self.inner.acknowledge().await.inspect_err(|_| self.has_failed = true)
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

    async fn provision(&mut self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision(mode).await
    }

    async fn provision_with(
        &mut self,
        mode: Provision,
        known: KnownUse<'_>,
    ) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision_with(mode, known).await
    }

    fn subscription(&self) -> Option<String> {
        self.inner.subscription()
    }
}
