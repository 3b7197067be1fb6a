//! Signs and sends one request, reads the response within time and size limits, and records how far the request got.
//!
//! The publisher calls [`Transmitter::post`] for each request. The result says whether a connection was made and whether
//! a response arrived, which shows whether the endpoint may have received the event.
//!
//! The HTTP client reuses connections, and an endpoint may close an idle one just as the next request is in transit.
//! The request on such a stale connection fails through no fault of the event.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderValue, InvalidHeaderValue, LOCATION};
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper_util::client::legacy::connect::{CaptureConnection, Connect, capture_connection};
use hyper_util::client::legacy::{Client, ResponseFuture};
use outbox_core::PublishError;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::Token;
use crate::connection::Used;
use crate::encode::{Outgoing, WEBHOOK_SIGNATURE, WEBHOOK_TIMESTAMP};
use crate::error::RequestEnd;
use crate::request_result::RequestResult;
use crate::response::{MAX_EXCERPT_BYTES, events_handled, excerpt, retry_after};
use crate::sign::Keys;

/// The maximum number of response body bytes to read. A connection is reusable only if the body is read to its end, so
/// a longer body closes the connection.
const MAX_RESPONSE_BYTES: usize = 16 * 1024;
/// The number of response body bytes to keep. It exceeds the length of the excerpt shown in errors, so that a secret
/// that spans the end of the excerpt can still be recognized and redacted.
const READ_FOR_EXCERPT_BYTES: usize = 2 * MAX_EXCERPT_BYTES;
/// The maximum wait for the response body. It is short, because the status already determines the outcome and the
/// request still counts towards `max_in_flight`.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// A request is resent only if its reused connection closes within this time of the first attempt. An idle close that
/// raced with the request is seen within one round trip; a later close is treated as the endpoint's reaction to the
/// request.
const STALE_CONNECTION_WINDOW: Duration = Duration::from_secs(1);
/// Added to `connect_timeout` when the transmitter waits for a connection, so that the connector times out first.
///
/// The transmitter needs its own timeout, because a client supplied by the application may have none.
const CONNECT_MARGIN: Duration = Duration::from_millis(500);

/// Sends requests through an HTTP client.
#[derive(Clone)]
pub(crate) struct Transmitter {
    client: Arc<ErasedClient>,
    connect_timeout: Duration,
    request_timeout: Duration,
    /// The configured values to redact from errors.
    secrets: Arc<[String]>,
}

/// An HTTP client as a function, which hides the type of its connector.
type ErasedClient = dyn Fn(Request<Full<Bytes>>) -> ResponseFuture + Send + Sync;

/// Encodes a request. A resend is rare, so encoding again costs less than keeping a copy of each request.
pub(crate) type Encode<'a> = dyn Fn() -> Result<Outgoing, PublishError> + Sync + 'a;

impl Transmitter {
    pub(crate) fn new<C>(
        client: Client<C, Full<Bytes>>,
        connect_timeout: Duration,
        request_timeout: Duration,
        secrets: Vec<String>,
    ) -> Self
    where
        C: Connect + Clone + Send + Sync + 'static,
    {
        let client = Arc::new(move |request| client.request(request));
        Self { client, connect_timeout, request_timeout, secrets: secrets.into() }
    }

    /// Signs and posts one request. If it fails on a stale connection, any `resend` gives it again.
    pub(crate) async fn post(
        &self,
        mut outgoing: Outgoing,
        resend: Option<&Encode<'_>>,
        keys: Option<&Keys>,
        token: Option<&Token>,
    ) -> RequestResult {
        let started = Instant::now();
        loop {
            let mut request = match signed_request(outgoing, keys, token) {
                Ok(request) => request,
                Err(error) => return RequestResult::nothing_sent(error),
            };

            // This handle reveals the connection that the client chooses for the request.
            let connection = capture_connection(&mut request);
            let sent = self.await_response((self.client)(request), connection.clone()).await;
            let was_reused = swap_used_flag(&connection);

            let failure = match sent {
                Ok(response) => {
                    let mut result = self.handle_response(response, token).await;
                    result.connection = Some(connection);
                    return result;
                }
                Err(failure) => failure,
            };

            // The loop ends: each repetition discards one stale connection, and a newly opened one is never stale.
            let was_stale = was_reused && failure.was_closed() && started.elapsed() < STALE_CONNECTION_WINDOW;
            if was_stale
                && let Some(encode) = resend
                && let Ok(copy) = encode()
            {
                outgoing = copy;
            } else {
                return failure;
            }
        }
    }

    /// Waits for the response headers. Without a response, the error is the request's final result.
    async fn await_response(
        &self,
        mut response: ResponseFuture,
        mut connection: CaptureConnection,
    ) -> Result<Response<Incoming>, RequestResult> {
        // Wait for a connection first, because the request timeout starts only once the client has one. The client
        // connects only while `response` is polled, and that future may also finish first.
        let connect_limit = self.connect_timeout + CONNECT_MARGIN;
        tokio::select! {
            biased;
            ended = &mut response => return ended.map_err(RequestResult::from_client_error),
            _ = connection.wait_for_connection_metadata() => {}
            () = sleep(connect_limit) => return Err(RequestResult::timed_out(RequestEnd::NotConnected, connect_limit)),
        }

        match timeout(self.request_timeout, response).await {
            Ok(ended) => ended.map_err(RequestResult::from_client_error),
            Err(_) => Err(RequestResult::timed_out(RequestEnd::NoResponse, self.request_timeout)),
        }
    }

    /// Reads a response. Its body is kept only as a redacted excerpt, and only for an error status. Statuses 401 and
    /// 403 also mark the OAuth token, so that it is replaced.
    async fn handle_response(&self, response: Response<Incoming>, token: Option<&Token>) -> RequestResult {
        let status = response.status();
        match (status, token) {
            (StatusCode::UNAUTHORIZED, Some(token)) => token.mark_rejected(),
            (StatusCode::FORBIDDEN, Some(token)) => token.mark_denied(),
            _ => {}
        }

        let delay = retry_after(response.headers(), SystemTime::now());
        let events_handled = events_handled(response.headers());
        let redirect_target = redirect_target(response.headers());
        let body = read_body_prefix(response.into_body()).await;

        let text = if status.is_success() {
            None
        } else {
            let token_secret = token.map(|token| &token.secret);
            excerpt(&body, token_secret.into_iter().chain(self.secrets.iter()))
        };

        RequestResult::responded(status.as_u16(), delay, events_handled, text, redirect_target)
    }
}

/// Builds the request, adding the timestamp, the signature and the OAuth token.
fn signed_request(
    outgoing: Outgoing,
    keys: Option<&Keys>,
    token: Option<&Token>,
) -> Result<Request<Full<Bytes>>, InvalidHeaderValue> {
    let Outgoing { uri, id, mut headers, body } = outgoing;

    // Receivers reject timestamps that are more than a few minutes old, so each delivery attempt gets a new one. A
    // clock before 1970 yields 0, which receivers also reject.
    let timestamp = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    headers.insert(WEBHOOK_TIMESTAMP, timestamp.into());
    if let Some(keys) = keys {
        let signature = keys.sign(&id, timestamp, &body);
        headers.insert(WEBHOOK_SIGNATURE, HeaderValue::from_str(&signature)?);
    }

    if let Some(token) = token {
        headers.insert(AUTHORIZATION, token.header.clone());
    }
    if body.is_empty() {
        // hyper omits `Content-Length` for an empty body, and some servers then respond with 411.
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }

    let mut request = Request::new(Full::new(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Marks the request's connection as used and returns whether it had been used before. The flag is the `Used` value
/// that this crate's connector attaches to each connection. A client that the application supplied has no such flag, so
/// the result is then always `false`.
fn swap_used_flag(connection: &CaptureConnection) -> bool {
    let mut extras = Extensions::new();
    if let Some(connected) = connection.connection_metadata().as_ref() {
        connected.get_extras(&mut extras);
    }

    match extras.get::<Used>() {
        Some(Used(was_used)) => was_used.swap(true, Ordering::Relaxed),
        None => false,
    }
}

/// Keeps the pool from using a connection again.
pub(crate) fn retire(connection: &CaptureConnection) {
    if let Some(connected) = connection.connection_metadata().as_ref() {
        connected.poison();
    }
}

/// Returns the scheme and host of the `Location` header. The rest of the URL may be secret.
fn redirect_target(headers: &HeaderMap) -> Option<String> {
    let location: Uri = headers.get(LOCATION)?.to_str().ok()?.parse().ok()?;
    Some(format!("{}://{}", location.scheme_str()?, location.host()?))
}

/// Returns the start of the body, and drains the rest within the size and time limits.
async fn read_body_prefix(mut body: Incoming) -> Vec<u8> {
    let mut prefix = Vec::new();
    // On timeout, use the bytes received so far.
    let _ = timeout(BODY_TIMEOUT, drain(&mut body, &mut prefix)).await;
    prefix
}

/// Reads the body up to [`MAX_RESPONSE_BYTES`], and copies its start to `prefix`.
async fn drain(body: &mut Incoming, prefix: &mut Vec<u8>) {
    let mut bytes = 0;
    while bytes < MAX_RESPONSE_BYTES && !body.is_end_stream() {
        // A truncated body does not change the outcome, because the status has already arrived.
        let Some(Ok(frame)) = body.frame().await else { break };
        let Some(data) = frame.data_ref() else { continue };
        bytes += data.len();

        let room = READ_FOR_EXCERPT_BYTES - prefix.len();
        prefix.extend_from_slice(&data[..data.len().min(room)]);
    }
}
