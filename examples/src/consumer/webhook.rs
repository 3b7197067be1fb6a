//! A webhook consumer: an HTTP server that accepts only signed requests.
//!
//! At first it has a bug that fails a few events. The relay must hold their orders, and go on by itself afterwards.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{Arrivals, Destination, Failure, Reading};

const PATH: &str = "/events";

/// The base64 length of a 24-byte key, the shortest that Standard Webhooks allows.
const SECRET_CHARACTERS: usize = 32;

/// How long the bug lasts: long enough to use up an event's attempts with the demo's retry delays.
const BUG_LASTS: Duration = Duration::from_secs(2);

/// The bug fails the events whose ID ends with this, which is one in 256.
const UNLUCKY: &str = "13";

/// An in-process HTTP endpoint.
pub struct Webhook {
    // Moved into the server by the first call to `consume`.
    listener: std::sync::Mutex<Option<TcpListener>>,
    address: SocketAddr,
    secret: String,
    end: CancellationToken,
}

/// Omits the signing secret.
impl std::fmt::Debug for Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Webhook").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Webhook {
    /// Listens on a loopback port with a new signing secret.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub async fn create() -> Result<Self, Failure> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        // Sufficient for a short-lived example. Generate real keys with a cryptographic RNG.
        let secret: String = std::iter::repeat_with(fastrand::alphanumeric).take(SECRET_CHARACTERS).collect();
        let secret = format!("whsec_{secret}");
        Ok(Self { listener: Some(listener).into(), address, secret, end: CancellationToken::new() })
    }

    fn url(&self) -> String {
        format!("http://{}{PATH}", self.address)
    }
}

#[async_trait]
impl Destination for Webhook {
    fn describe(&self) -> String {
        format!("a signed POST to {}", self.url())
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        vec![("url", self.url()), ("secret", self.secret.clone())]
    }

    async fn consume(&self, arrivals: Arrivals) -> Result<Reading, Failure> {
        let listener = self.listener.lock().map_err(|_| "the listener's lock is poisoned")?.take();
        let listener = listener.ok_or("there is one consumer only")?;
        let verifier = Arc::new(standardwebhooks::Webhook::new(&self.secret)?);
        let router = Router::new().route(PATH, post(receive)).with_state((verifier, arrivals, Instant::now()));
        // The server stops once in-flight requests finish and their connections close.
        let server = axum::serve(listener, router).with_graceful_shutdown(self.end.clone().cancelled_owned());
        Ok(Box::pin(async move { Ok(server.await?) }))
    }

    async fn end(&self) -> Result<(), Failure> {
        self.end.cancel();
        Ok(())
    }

    async fn remove(self: Box<Self>) -> Result<(), Failure> {
        Ok(())
    }
}

type Receiving = (Arc<standardwebhooks::Webhook>, Arrivals, Instant);

/// The response is the acknowledgement, so the event is recorded before responding.
async fn receive(
    State((verifier, arrivals, started)): State<Receiving>,
    headers: HeaderMap,
    body: Bytes,
) -> StatusCode {
    if verifier.verify(&body, &headers).is_err() {
        arrivals.add_unreadable();
        return StatusCode::UNAUTHORIZED;
    }

    let id = headers.get("webhook-id").and_then(|id| id.to_str().ok());
    if started.elapsed() < BUG_LASTS && id.is_some_and(|id| id.ends_with(UNLUCKY)) {
        return StatusCode::INTERNAL_SERVER_ERROR;
    }

    arrivals.add_by_id(id);
    StatusCode::NO_CONTENT
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    const ID: &str = "01890a5d-ac96-774b-bcce-b302099a8057";
    const BODY: &str = "{}";

    #[tokio::test]
    async fn request_with_invalid_signature_is_rejected() {
        let webhook = Webhook::create().await.unwrap();
        let arrivals = Arrivals::default();
        let reading = tokio::spawn(webhook.consume(arrivals.clone()).await.unwrap());
        let wrong_secret = Webhook::create().await.unwrap().secret;
        for (secret, status) in [(&wrong_secret, "401"), (&webhook.secret, "204"), (&wrong_secret, "401")] {
            let response = post(webhook.address, secret).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
        }
        webhook.end().await.unwrap();
        reading.await.unwrap().unwrap();
        assert_eq!((arrivals.to_vec().len(), arrivals.unreadable()), (1, 2));
    }

    async fn post(to: SocketAddr, secret: &str) -> String {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let signer = standardwebhooks::Webhook::new(secret).unwrap();
        let signature = signer.sign(ID, i64::try_from(now).unwrap(), BODY.as_bytes()).unwrap();
        let request = format!(
            "POST {PATH} HTTP/1.1\r\nhost: {to}\r\nconnection: close\r\ncontent-length: {}\r\n\
             webhook-id: {ID}\r\nwebhook-timestamp: {now}\r\nwebhook-signature: {signature}\r\n\r\n{BODY}",
            BODY.len()
        );
        let mut connection = TcpStream::connect(to).await.unwrap();
        connection.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        response
    }
}
