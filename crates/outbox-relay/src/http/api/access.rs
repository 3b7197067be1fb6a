//! Decides whether an API request is allowed, and with which role. Pure.
//!
//! Every request needs a token, also on loopback. While no token is usable, every request is refused.

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};

use super::error::ApiError;
use crate::admin::token::Token;
use crate::http::auth::User;

const WRONG_TOKEN: &str =
    "Authorization: missing or invalid; send `Authorization: Bearer <token>` with the admin token";
const READ_ONLY: &str = "Authorization: this access is read-only; changes require an operator (admin.token)";
const NO_TOKEN: &str = "admin.token: is not set, so the API and the console are closed; save the output of `openssl \
                        rand -hex 32` as NAME.token beside the configuration file NAME.toml, or set admin.token_file, \
                        and restart";

/// The settings that decide whether a request is allowed.
#[derive(Debug)]
pub(crate) struct Access<'a> {
    /// The operator's token, which allows everything.
    pub(crate) token: Option<&'a Token>,
    /// The token that allows no changes.
    pub(crate) read_token: Option<&'a Token>,
}

impl Access<'_> {
    /// Returns the role of a request's sender.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<Role, ApiError> {
        self.bearer_role(headers).ok_or_else(|| self.refusal())
    }

    /// Returns the configured token that `matches`, and its role.
    ///
    /// Tokens can be rotated while the process runs, so the two may become equal. The read-only token is tried first,
    /// so that such a token gets the weaker role.
    pub(crate) fn find_token(&self, matches: impl Fn(&Token) -> bool) -> Option<(Role, &Token)> {
        if let Some(token) = self.read_token
            && matches(token)
        {
            return Some((Role::Reader, token));
        }
        if let Some(token) = self.token
            && matches(token)
        {
            return Some((Role::Operator, token));
        }
        None
    }

    fn bearer_role(&self, headers: &HeaderMap) -> Option<Role> {
        let offered = bearer(headers)?;
        let (role, _) = self.find_token(|token| token.is(offered))?;
        Some(role)
    }

    /// Asks for a token, or says why none would be accepted.
    fn refusal(&self) -> ApiError {
        let mut refusal = forbidden(NO_TOKEN);
        for token in [self.read_token, self.token].into_iter().flatten() {
            let Err(problem) = token.current() else { return ApiError::new(StatusCode::UNAUTHORIZED, WRONG_TOKEN) };
            refusal = forbidden(&format!(
                "admin.token_file: {problem}, so no token is accepted; save the output of `openssl rand -hex 32` in it"
            ));
        }
        refusal
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Reader,
    Operator,
}

impl Role {
    pub(crate) const fn of(user: &User) -> Self {
        if user.can_write { Self::Operator } else { Self::Reader }
    }

    pub(crate) fn require_write(self) -> Result<(), ApiError> {
        match self {
            Self::Operator => Ok(()),
            Self::Reader => Err(forbidden(READ_ONLY)),
        }
    }
}

fn forbidden(text: &str) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, text)
}

/// Returns the token from `Authorization: Bearer TOKEN`.
fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.as_bytes().split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(token: Option<&Token>, authorization: &str) -> StatusCode {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, authorization.parse().unwrap())]);
        Access { token, read_token: None }.check(&headers).map_or_else(|error| error.status, |_| StatusCode::OK)
    }

    #[test]
    fn only_the_configured_token_is_accepted() {
        let token = Token::new("0123456789abcdef".to_owned()).unwrap();
        for right in ["Bearer 0123456789abcdef", "bearer 0123456789abcdef"] {
            assert_eq!(status(Some(&token), right), StatusCode::OK, "{right}");
        }
        for wrong in ["Bearer 0123456789abcdeF", "Basic 0123456789abcdef", "Bearer", "Bearer ", "", "0123456789abcdef"]
        {
            assert_eq!(status(Some(&token), wrong), StatusCode::UNAUTHORIZED, "{wrong}");
            assert_eq!(status(None, wrong), StatusCode::FORBIDDEN, "{wrong}");
        }
    }
}
