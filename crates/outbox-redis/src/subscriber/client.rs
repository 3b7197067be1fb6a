//! Sends the subscriber's commands, each with a timeout, and builds errors that name its stream and group.

use std::fmt::Display;
use std::time::Duration;

use outbox_core::{SubscribeError, units};
use redis::{Cmd, FromRedisValue, RedisError};
use tokio::time::timeout;

use super::config::RedisSubscriberConfig;
use crate::connection::Connection;
use crate::error::general_error;

/// Sends the commands of one subscription on one connection.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    connection: &'a Connection,
    pub(super) config: &'a RedisSubscriberConfig,
}

impl<'a> Client<'a> {
    pub(super) const fn new(connection: &'a Connection, config: &'a RedisSubscriberConfig) -> Self {
        Self { connection, config }
    }

    pub(super) async fn send<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, CommandError> {
        self.send_blocking(command, Duration::ZERO).await
    }

    /// Sends a command for which the server may block up to `block_time`, which is added to the timeout.
    pub(super) async fn send_blocking<T: FromRedisValue>(
        &self,
        command: &Cmd,
        block_time: Duration,
    ) -> Result<T, CommandError> {
        match timeout(block_time + self.config.connection.timeout, self.connection.query(command)).await {
            Ok(response) => response.map_err(CommandError::Redis),
            Err(_) => Err(CommandError::TimedOut),
        }
    }

    pub(super) fn command_failure(&self, error: &CommandError) -> SubscribeError {
        let limit = self.config.connection.timeout;
        match error {
            CommandError::TimedOut => self.error(format!("no response within {}", units::format_duration(limit))),
            CommandError::Redis(error) => self.error(general_error(error).report()),
        }
    }

    pub(super) fn error(&self, problem: impl Display) -> SubscribeError {
        let RedisSubscriberConfig { stream, group, .. } = self.config;
        SubscribeError::new(format!("redis stream `{stream}`, group `{group}`: {problem}"))
    }
}

pub(super) enum CommandError {
    TimedOut,
    Redis(RedisError),
}

impl CommandError {
    pub(super) fn is_group_missing(&self) -> bool {
        matches!(self, Self::Redis(error) if error.code() == Some("NOGROUP"))
    }

    pub(super) fn mentions(&self, text: &str) -> bool {
        matches!(self, Self::Redis(error) if error.detail().is_some_and(|detail| detail.contains(text)))
    }
}
