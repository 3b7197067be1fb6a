//! Whether what listens at the endpoint speaks HTTP: one question about the server itself, no event.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::client::conn::http1::handshake;
use hyper::header::{HOST, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use outbox_core::{ErrorKind, PublishError};
use tokio::time::timeout;

use crate::connection::Socket;

/// A server answers this question by itself, without the application behind it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Asks `OPTIONS *` (RFC 9110, section 9.3.7: a "ping" of the server). Any answer of HTTP will do, a refusal as well.
pub(crate) async fn verify_http(socket: Socket, authority: &str, origin: &str) -> Result<(), PublishError> {
    let round_trip = async {
        let (mut sender, connection) = handshake(TokioIo::new(socket)).await?;
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.method_mut() = Method::OPTIONS;
        *request.uri_mut() = Uri::from_static("*");
        if let Ok(host) = HeaderValue::from_str(authority) {
            request.headers_mut().insert(HOST, host);
        }
        let response = sender.send_request(request);
        tokio::pin!(response);
        tokio::select! {
            biased;
            response = &mut response => response.map(drop),
            ended = connection => match ended {
                Ok(()) => response.await.map(drop),
                Err(error) => Err(error),
            },
        }
    };
    match timeout(TIMEOUT, round_trip).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => {
            let detail = format!("{origin} is not an HTTP server: invalid response to `OPTIONS *`");
            Err(PublishError::new(ErrorKind::Misconfigured, detail).with_source(error))
        }
        Err(_) => {
            let detail = format!("{origin} did not respond to `OPTIONS *` within {TIMEOUT:?}");
            Err(PublishError::new(ErrorKind::Unconfirmed, detail))
        }
    }
}
