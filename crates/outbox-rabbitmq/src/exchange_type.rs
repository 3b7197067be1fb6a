//! The type of an exchange that `provision` creates.

use serde::Deserialize;

/// The type of an exchange. Every client that declares the exchange must give the same one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExchangeType {
    /// Routes by patterns of the routing key.
    #[default]
    Topic,
    /// Routes every message to every bound queue.
    Fanout,
    /// Routes by the exact routing key.
    Direct,
}

impl ExchangeType {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Fanout => "fanout",
            Self::Direct => "direct",
        }
    }
}
