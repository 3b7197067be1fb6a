//! A scripted HTTP/1.1 server that acts as a webhook endpoint.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// The example secret from the Standard Webhooks specification.
pub const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

/// The server's reaction to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Responds with a status, headers and a body.
    Response(u16, Vec<(&'static str, String)>, String),
    /// Keeps the connection open without responding.
    Hang,
    /// Closes the connection without responding.
    Cut,
}

impl Reply {
    /// A response without a body.
    pub fn status(status: u16) -> Self {
        Self::Response(status, Vec::new(), String::new())
    }

    /// A response with a body.
    pub fn text(status: u16, text: impl Into<String>) -> Self {
        Self::Response(status, Vec::new(), text.into())
    }

    /// A response with one header and no body.
    pub fn with(status: u16, name: &'static str, value: impl Into<String>) -> Self {
        Self::Response(status, vec![(name, value.into())], String::new())
    }
}

/// Optional behaviour of [`serve`].
#[derive(Debug, Default)]
pub struct Options {
    /// Whether to close a connection on which no request arrives within hyper's default timeout of 30 s.
    pub has_header_timeout: bool,
    /// Counts the accepted connections.
    pub connections: watch::Sender<usize>,
}

struct State {
    options: Options,
    script: Box<dyn Fn(Request<Bytes>) -> Reply + Send + Sync>,
}

/// Serves HTTP on `listener`, and answers each complete request with the reply that `script` returns. Dropping the
/// future closes the listener and all connections.
pub async fn serve(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    options: Options,
    script: impl Fn(Request<Bytes>) -> Reply + Send + Sync + 'static,
) {
    let state = Arc::new(State { options, script: Box::new(script) });
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else { continue };
        state.options.connections.send_modify(|count| *count += 1);
        let (tls, state) = (tls.clone(), Arc::clone(&state));
        connections.spawn(async move {
            match tls {
                None => serve_connection(stream, state).await,
                // Ignore handshake failures; the tests assert on the client's error.
                Some(tls) => {
                    if let Ok(stream) = tls.accept(stream).await {
                        serve_connection(stream, state).await;
                    }
                }
            }
        });
    }
}

async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin, state: Arc<State>) {
    let mut server = hyper::server::conn::http1::Builder::new();
    if state.options.has_header_timeout {
        server.timer(TokioTimer::new());
    }
    let service = hyper::service::service_fn(move |request| respond(request, Arc::clone(&state)));
    // Ignore connection errors, which `Reply::Cut` causes deliberately.
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}

async fn respond(request: Request<Incoming>, state: Arc<State>) -> Result<Response<Full<Bytes>>, std::io::Error> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(std::io::Error::other)?.to_bytes();
    let reply = (state.script)(Request::from_parts(head, body));
    match reply {
        Reply::Response(status, headers, text) => {
            let mut response = Response::builder().status(status);
            for (name, value) in headers {
                response = response.header(name, value);
            }
            response.body(Full::from(text)).map_err(std::io::Error::other)
        }
        Reply::Hang => std::future::pending().await,
        Reply::Cut => Err(std::io::Error::other("cut")),
    }
}
