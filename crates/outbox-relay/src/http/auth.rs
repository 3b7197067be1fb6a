//! How callers of the router are authenticated.

use outbox_core::ConfigError;

use crate::admin::token::Token;

/// The authentication of an [`AdminRouter`](super::AdminRouter). There is no unauthenticated mode.
#[derive(Debug, Clone)]
pub struct Auth {
    pub(super) token: Option<Token>,
    pub(super) read_token: Option<Token>,
    /// Whether the application's own middleware authenticates requests.
    pub(super) is_external: bool,
}

impl Auth {
    /// Requires a token that allows everything. API clients send it as a bearer token; console users sign in with it.
    ///
    /// # Errors
    /// Fails unless the token has 16 to 512 visible ASCII characters.
    pub fn token(token: impl Into<String>) -> Result<Self, ConfigError> {
        let token = Token::new(token.into()).map_err(|problem| ConfigError::new("token", problem))?;
        Ok(Self { token: Some(token), read_token: None, is_external: false })
    }

    /// Also accepts a token that allows no changes.
    ///
    /// # Errors
    /// Fails if the token is invalid, as for [`token`](Self::token), or equals that one, or with
    /// [`from_extension`](Self::from_extension), which uses no tokens.
    pub fn with_read_token(self, token: impl Into<String>) -> Result<Self, ConfigError> {
        let text = token.into();
        let Some(write_token) = &self.token else {
            return Err(ConfigError::new("read_token", "needs `Auth::token`"));
        };
        if write_token.is(text.as_bytes()) {
            return Err(ConfigError::new("read_token", "must differ from the token"));
        }

        let read_token = Token::new(text).map_err(|problem| ConfigError::new("read_token", problem))?;
        Ok(Self { read_token: Some(read_token), ..self })
    }

    /// Relies on your own middleware, which must insert a [`User`] into the extensions of each request that it allows.
    /// Requests without one are refused.
    ///
    /// ```
    /// use axum::extract::Request;
    /// use axum::middleware::map_request;
    /// use outbox_relay::http::{AdminRouter, Auth, User};
    ///
    /// # fn signed_in_administrator(_: &Request) -> Option<String> { None }
    /// async fn identify(mut request: Request) -> Request {
    ///     if let Some(name) = signed_in_administrator(&request) {
    ///         request.extensions_mut().insert(User::operator(name));
    ///     }
    ///     request
    /// }
    ///
    /// fn router(relay: &outbox_relay::PgRelay) -> axum::Router {
    ///     AdminRouter::new(relay, Auth::from_extension()).build().layer(map_request(identify))
    /// }
    /// ```
    #[must_use]
    pub const fn from_extension() -> Self {
        Self { token: None, read_token: None, is_external: true }
    }

    /// The authentication of the binary's own listener. Without a token, it refuses every request.
    #[cfg(feature = "cli")]
    pub(crate) const fn of_listener(token: Option<Token>, read_token: Option<Token>) -> Self {
        Self { token, read_token, is_external: false }
    }
}

/// A user whom the application has authenticated. See [`Auth::from_extension`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub(super) name: String,
    pub(super) can_write: bool,
}

impl User {
    /// A user who may make changes. The audit log records this name, whatever a request claims.
    #[must_use]
    pub fn operator(name: impl Into<String>) -> Self {
        Self { name: name.into(), can_write: true }
    }

    /// A user who may read everything, including payloads, but change nothing.
    #[must_use]
    pub fn reader(name: impl Into<String>) -> Self {
        Self { name: name.into(), can_write: false }
    }
}
