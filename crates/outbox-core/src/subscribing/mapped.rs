//! A subscriber with a mapping.

use async_trait::async_trait;

use crate::mapping::MessageMapping;
use crate::wire::Format;
use crate::{
    BrokerObject, ConfigError, Coverage, Decoding, Delivery, KnownUse, Position, Progress, Provision, ProvisionError,
    Start, SubscribeError, Subscriber,
};

/// A subscriber whose messages a consumer reads with a [`MessageMapping`], on receipt and after a redrive.
#[derive(Debug)]
pub struct Mapped<S> {
    inner: S,
    mapping: MessageMapping,
}

impl<S: Subscriber> Mapped<S> {
    /// Attaches `mapping` to `subscriber`.
    ///
    /// # Errors
    /// Names the mapping's invalid field.
    pub fn new(subscriber: S, mapping: MessageMapping) -> Result<Self, ConfigError> {
        mapping.validate()?;
        Ok(Self { inner: subscriber, mapping })
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default method would hide the inner subscriber's")]
impl<S: Subscriber> Subscriber for Mapped<S> {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        self.inner.receive(max).await
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        self.inner.acknowledge().await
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
        self.inner.set_start(start);
    }

    async fn release(&mut self) -> bool {
        self.inner.release().await
    }

    async fn withdraw(&mut self) -> bool {
        self.inner.withdraw().await
    }

    fn keep_originals(&mut self) {
        self.inner.keep_originals();
    }

    fn decoding(&self) -> Option<Decoding> {
        let mut decoding = self.inner.decoding().unwrap_or_else(|| Decoding::new(Format::Plain));
        decoding.mapping = Some(Box::new(self.mapping.clone()));
        Some(decoding)
    }

    fn subscription(&self) -> Option<String> {
        self.inner.subscription()
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        self.inner.check_subscription().await
    }

    async fn provision(&mut self, mode: Provision, known: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        self.inner.provision(mode, known).await
    }
}
