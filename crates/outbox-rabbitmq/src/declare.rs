//! Sends the AMQP requests that look up and create exchanges, queues and bindings, and interprets their refusals.
//!
//! In AMQP, a declare creates an exchange or a queue if it is missing, and a passive declare only looks it up.

use std::fmt;
use std::time::Duration;

use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, ExchangeKind, Queue};
use outbox_core::{BrokerObject, ObjectState, ProvisionError};
use tokio::time::timeout;

use crate::binding::{Binding, binding_name};
use crate::error::{ACCESS_REFUSED, Fault, NOT_FOUND, PRECONDITION_FAILED, REPLY_SUCCESS};
use crate::exchange_type::ExchangeType;

/// Sends requests over one connection.
pub(crate) struct Declarer<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) request_timeout: Duration,
    pub(crate) exchange_type: ExchangeType,
}

impl Declarer<'_> {
    pub(crate) async fn look_up_exchange(&self, exchange: &ObjectId) -> Result<Answer<()>, ProvisionError> {
        let options = ExchangeDeclareOptions { passive: true, durable: true, ..ExchangeDeclareOptions::default() };
        self.declare_exchange_with(exchange, options).await
    }

    pub(crate) async fn declare_exchange(&self, exchange: &ObjectId) -> Result<Answer<()>, ProvisionError> {
        let options = ExchangeDeclareOptions { durable: true, ..ExchangeDeclareOptions::default() };
        self.declare_exchange_with(exchange, options).await
    }

    async fn declare_exchange_with(
        &self,
        exchange: &ObjectId,
        options: ExchangeDeclareOptions,
    ) -> Result<Answer<()>, ProvisionError> {
        let name = short_string(exchange.name())?;
        let kind = ExchangeKind::Custom(self.exchange_type.as_str().to_owned());

        self.send(exchange, |channel| async move {
            channel.exchange_declare(name, kind, options, FieldTable::default()).await
        })
        .await
    }

    pub(crate) async fn look_up_queue(&self, queue: &ObjectId) -> Result<Answer<Queue>, ProvisionError> {
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::durable() };
        self.declare_queue_with(queue, options, FieldTable::default()).await
    }

    pub(crate) async fn declare_queue(
        &self,
        queue: &ObjectId,
        arguments: FieldTable,
    ) -> Result<Answer<Queue>, ProvisionError> {
        let options = QueueDeclareOptions { passive: false, ..QueueDeclareOptions::durable() };
        self.declare_queue_with(queue, options, arguments).await
    }

    async fn declare_queue_with(
        &self,
        queue: &ObjectId,
        options: QueueDeclareOptions,
        arguments: FieldTable,
    ) -> Result<Answer<Queue>, ProvisionError> {
        let name = short_string(queue.name())?;
        self.send(queue, |channel| async move { channel.queue_declare(name, options, arguments).await }).await
    }

    /// Asks how many messages wait in a queue.
    #[cfg(feature = "subscriber")]
    pub(crate) async fn count_messages(&self, queue: &str) -> Result<Answer<u32>, ProvisionError> {
        let name = short_string(queue)?;

        self.send(&ObjectId::queue(queue), |channel| async move {
            let passive = QueueDeclareOptions::default().passive();
            let found = channel.queue_declare(name, passive, FieldTable::default()).await?;
            Ok(found.message_count())
        })
        .await
    }

    /// Adds a binding, unless it exists.
    pub(crate) async fn bind(&self, exchange: &str, binding: &Binding<'_>) -> Result<Answer<()>, ProvisionError> {
        let id = ObjectId::binding(exchange, binding.queue);
        let queue = short_string(binding.queue)?;
        let exchange = short_string(exchange)?;
        let key = short_string(binding.key)?;

        self.send(&id, |channel| async move {
            channel.queue_bind(queue, exchange, key, QueueBindOptions::default(), FieldTable::default()).await
        })
        .await
    }

    /// Sends a request about `object`. Each request gets a new channel, because the broker refuses a request by closing
    /// its channel.
    async fn send<T, F>(
        &self,
        object: &ObjectId,
        request: impl FnOnce(Channel) -> F,
    ) -> Result<Answer<T>, ProvisionError>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        // The future is large, so box it.
        let round_trip = Box::pin(async {
            let channel = self.connection.create_channel().await?;
            let reply = request(channel.clone()).await?;
            channel.close(REPLY_SUCCESS, "OK".into()).await?;
            Ok(reply)
        });

        let limit = self.request_timeout;
        match timeout(limit, round_trip).await {
            Ok(Ok(reply)) => Ok(Answer::Accepted(reply)),
            Ok(Err(error)) => refusal(&error).ok_or_else(|| ProvisionError::new(format!("{object}: {error}"))),
            Err(_) => Err(ProvisionError::new(format!("{object}: no response within connect_timeout ({limit:?})"))),
        }
    }
}

/// The broker's answer to a request.
pub(crate) enum Answer<T> {
    Accepted(T),
    NotFound,
    /// The object has other settings. Holds the broker's text, which names the first difference.
    Differs(String),
    /// The user lacks a permission. Holds the broker's text.
    Denied(String),
}

/// Returns the answer that an error stands for, or `None` if it is an unexpected failure.
fn refusal<T>(error: &lapin::Error) -> Option<Answer<T>> {
    match Fault::of(error) {
        Fault::Closed(NOT_FOUND, _) => Some(Answer::NotFound),
        Fault::Closed(ACCESS_REFUSED, text) => Some(Answer::Denied(text.to_owned())),
        Fault::Closed(PRECONDITION_FAILED, text) if text.contains("inequivalent") => {
            Some(Answer::Differs(text.trim_start_matches("PRECONDITION_FAILED - ").to_owned()))
        }
        _ => None,
    }
}

/// The kind and name of an exchange, queue or binding. It holds the object's report, whose state is not known yet.
pub(crate) struct ObjectId(BrokerObject);

impl ObjectId {
    pub(crate) fn exchange(name: &str) -> Self {
        Self(BrokerObject::new("exchange", name, ObjectState::Unknown))
    }

    pub(crate) fn queue(name: &str) -> Self {
        Self(BrokerObject::new("queue", name, ObjectState::Unknown))
    }

    pub(crate) fn binding(exchange: &str, queue: &str) -> Self {
        Self(BrokerObject::new("binding", binding_name(exchange, queue), ObjectState::Unknown))
    }

    fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns a report that the object is in this state.
    pub(crate) fn report(&self, state: ObjectState) -> BrokerObject {
        let mut object = self.0.clone();
        object.state = state;
        object
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

pub(crate) fn short_string(name: &str) -> Result<ShortString, ProvisionError> {
    ShortString::try_new(name).map_err(|_| ProvisionError::new(format!("`{name}` is longer than 255 bytes")))
}
