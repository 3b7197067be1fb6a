//! Fetches, caches and refreshes OAuth access tokens. The publisher asks for a token at the start of each publish call.
//!
//! Two servers are involved: the token endpoint issues tokens, and the webhook endpoint receives the events. A
//! token is replaced after three quarters of its lifetime, or once the webhook endpoint has rejected it with
//! status 401. If the token endpoint fails, the old token stays in use until it expires, unless it was rejected.

pub(crate) mod grant;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::HeaderValue;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use outbox_core::{ErrorKind, PublishError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use self::grant::{TokenRequest, parse_response};
use crate::connection::Connector;

/// The maximum wait for an OAuth token. It counts toward the 8 s that an event may wait for a request slot
/// (`TURN_PATIENCE`), so OAuth does not raise the maximum duration of a publish.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The minimum delay before the token endpoint is asked again after a failed refresh, while the old token is still
/// valid. Also the minimum time for which the replacement of a rejected token is used, even if it is rejected too.
const REFRESH_BACKOFF: Duration = Duration::from_secs(10);
/// The minimum time for which a token is used although it lacks a permission. A denial may be meant, and last.
const DENIAL_BACKOFF: Duration = Duration::from_secs(300);
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// Supplies the tokens of one OAuth client.
pub(crate) struct TokenProvider {
    /// The request for a token.
    grant: TokenRequest,
    client: Client<Connector, Full<Bytes>>,
    /// The token endpoint's host and the proxy, for errors.
    peer: String,
    timeout: Duration,
    cache: Mutex<Cache>,
}

impl TokenProvider {
    pub(crate) fn new(grant: TokenRequest, connector: Connector, request_timeout: Duration) -> Self {
        let peer = connector.peer();
        let client = Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector);
        Self { grant, client, peer, timeout: request_timeout.min(MAX_WAIT), cache: Mutex::default() }
    }

    /// Returns a valid token. Concurrent callers share one successful request. Cancel safe.
    ///
    /// # Errors
    /// `Unavailable`, if the token endpoint fails and no valid token is cached.
    pub(crate) async fn get(&self) -> Result<Arc<Token>, PublishError> {
        // Start the deadline before waiting for the cache lock. That wait needs no timeout of its own, because the lock
        // is fair and the callers ahead have earlier deadlines.
        let deadline = Instant::now() + self.timeout;
        let mut cache = self.cache.lock().await;

        let now = Instant::now();
        if let Some(token) = cache.token_unless_due(now) {
            return Ok(token);
        }

        let cause = match timeout_at(deadline, Box::pin(self.fetch())).await {
            Ok(Ok((token, lifetime))) => return Ok(cache.store(token, lifetime, now)),
            Ok(Err(cause)) => cause,
            Err(_) => io::Error::other(format!("no response within {:?}", self.timeout)),
        };
        let detail = format!("can't get an OAuth token from {}", self.peer);
        let error = PublishError::new(ErrorKind::Unavailable, detail).with_source(cause);

        let Some(token) = cache.fall_back_to_old_token(Instant::now()) else { return Err(error) };
        tracing::warn!(error = error.report(), "OAuth token refresh failed; using the current token until it expires");
        Ok(token)
    }

    /// Requests a new token, and returns it with its lifetime.
    async fn fetch(&self) -> io::Result<(Token, Duration)> {
        let response = self.client.request(self.grant.request()).await.map_err(io::Error::other)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.map_err(io::Error::other)?;

        let (secret, lifetime) = parse_response(status, &body.to_bytes()).map_err(io::Error::other)?;
        Ok((Token::new(secret)?, lifetime))
    }
}

/// An access token.
pub(crate) struct Token {
    /// The token as issued, for redaction.
    pub(crate) secret: String,
    /// The value of the `authorization` header.
    pub(crate) header: HeaderValue,
    rejected: AtomicBool,
    denied: AtomicBool,
}

impl Token {
    fn new(secret: String) -> io::Result<Self> {
        let mut header = HeaderValue::from_str(&format!("Bearer {secret}"))
            .map_err(|_| io::Error::other("the `access_token` is not a valid header value"))?;
        header.set_sensitive(true);
        Ok(Self { secret, header, rejected: AtomicBool::new(false), denied: AtomicBool::new(false) })
    }

    /// Marks this token as rejected with status 401. This is recorded per token, so a late 401 for an old token does
    /// not invalidate the current one.
    pub(crate) fn mark_rejected(&self) {
        self.rejected.store(true, Ordering::Relaxed);
    }

    /// Marks this token as denied with status 403. It stays valid, but a new one may have the missing scope.
    pub(crate) fn mark_denied(&self) {
        self.denied.store(true, Ordering::Relaxed);
    }

    fn is_rejected(&self) -> bool {
        self.rejected.load(Ordering::Relaxed)
    }
}

/// Caches the current token and decides when to replace it. Callers pass in the current time.
#[derive(Default)]
struct Cache {
    entry: Option<Entry>,
}

struct Entry {
    token: Arc<Token>,
    /// Until this time, the token is used even if it has been rejected.
    ignore_rejection_until: Instant,
    /// The same for a token that has been denied.
    ignore_denial_until: Instant,
    refresh_at: Instant,
    expires_at: Instant,
}

impl Cache {
    /// Returns the token unless a refresh is due.
    fn token_unless_due(&self, now: Instant) -> Option<Arc<Token>> {
        let entry = self.entry.as_ref()?;

        let must_replace_rejected = entry.token.is_rejected() && now >= entry.ignore_rejection_until;
        let must_replace_denied = entry.token.denied.load(Ordering::Relaxed) && now >= entry.ignore_denial_until;
        let is_due = now >= entry.refresh_at || must_replace_rejected || must_replace_denied;
        if is_due { None } else { Some(Arc::clone(&entry.token)) }
    }

    fn store(&mut self, token: Token, lifetime: Duration, requested_at: Instant) -> Arc<Token> {
        // If this token replaces one that got a 401, delay the next refresh. Otherwise a URL that always returns 401
        // would exhaust the token endpoint's quota.
        let follows_rejection = self.entry.as_ref().is_some_and(|entry| entry.token.is_rejected());
        let ignore_rejection_until = if follows_rejection { requested_at + REFRESH_BACKOFF } else { requested_at };

        let token = Arc::new(token);
        self.entry = Some(Entry {
            token: Arc::clone(&token),
            ignore_rejection_until,
            ignore_denial_until: requested_at + DENIAL_BACKOFF,
            refresh_at: requested_at + lifetime * 3 / 4,
            expires_at: requested_at + lifetime,
        });
        token
    }

    /// Falls back to the old token after a failed refresh, and postpones the next refresh. Returns `None` if there is
    /// no token that is still valid.
    fn fall_back_to_old_token(&mut self, now: Instant) -> Option<Arc<Token>> {
        let entry = self.entry.as_mut()?;
        if now >= entry.expires_at || entry.token.is_rejected() {
            return None;
        }

        entry.ignore_denial_until = now + DENIAL_BACKOFF;
        entry.refresh_at = entry.expires_at.min(now + REFRESH_BACKOFF);
        Some(Arc::clone(&entry.token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(cache: &mut Cache, now: Instant) -> Arc<Token> {
        cache.store(Token::new("token".to_owned()).unwrap(), Duration::from_secs(100), now)
    }

    #[test]
    fn token_is_refreshed_before_expiry_and_stays_in_use_if_the_refresh_fails() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        store(&mut cache, start);
        assert!(cache.token_unless_due(at(74)).is_some());
        assert!(cache.token_unless_due(at(75)).is_none());
        assert!(cache.fall_back_to_old_token(at(75)).is_some());
        assert!(cache.token_unless_due(at(84)).is_some());
        assert!(cache.token_unless_due(at(85)).is_none());
        assert!(cache.fall_back_to_old_token(at(95)).is_some());
        assert!(cache.token_unless_due(at(100)).is_none());
        assert!(cache.fall_back_to_old_token(at(100)).is_none());
    }

    #[test]
    fn denied_token_is_replaced_after_a_while_and_remains_the_fallback() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        let token = cache.store(Token::new("token".to_owned()).unwrap(), 10 * DENIAL_BACKOFF, start);
        assert!(cache.token_unless_due(start + DENIAL_BACKOFF).is_some());

        token.mark_denied();
        assert!(cache.token_unless_due(start).is_some());
        assert!(cache.token_unless_due(start + DENIAL_BACKOFF).is_none());
        assert!(cache.fall_back_to_old_token(start + DENIAL_BACKOFF).is_some());
        assert!(cache.token_unless_due(start + DENIAL_BACKOFF).is_some());
    }

    #[test]
    fn token_refresh_backs_off_after_repeated_token_rejections() {
        let (mut cache, start) = (Cache::default(), Instant::now());
        store(&mut cache, start).mark_rejected();
        assert!(cache.token_unless_due(start).is_none());
        assert!(cache.fall_back_to_old_token(start).is_none());
        store(&mut cache, start).mark_rejected();
        assert!(cache.token_unless_due(start).is_some());
        assert!(cache.token_unless_due(start + REFRESH_BACKOFF).is_none());
    }
}
