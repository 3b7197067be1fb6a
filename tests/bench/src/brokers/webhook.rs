//! Webhook throughput, using a receiver process that reads each request and responds with 204.

use std::convert::Infallible;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_services::process::Identity;
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use tokio::net::TcpListener;

use super::{ABOUT, Destination, compare, pipeline};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The argument that runs the benchmark binary as the webhook receiver.
pub(crate) const RECEIVER: &str = "--receive-webhooks";

/// How long the receiver delays its response to URLs under `/remote/`, to simulate a remote endpoint.
pub(crate) const REMOTE_LATENCY: Duration = Duration::from_millis(10);

/// The number of concurrent requests, equal to the default of the relay's publisher.
const REQUESTS: usize = 32;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = "Each event is one unsigned HTTP request without TLS. The receiver responds immediately.";
    let report = Report::new("Webhooks", format!("{ABOUT}\n{about}"));
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["client"]),
        Contestant::new("client", "hyper alone, 32 concurrent requests"),
    ];
    let destination = async |_: &str| Receiver::start();
    compare(settings, servers, report, 20_000, contestants, destination).await
}

/// A receiver process and its URL. The process exits when its standard input closes, so it cannot outlive the
/// benchmark.
#[derive(Debug)]
pub(crate) struct Receiver {
    child: Child,
    pub(crate) url: String,
}

impl Receiver {
    pub(crate) fn start() -> Outcome<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg(RECEIVER).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut url = String::new();
        BufReader::new(child.stdout.take().ok_or("the receiver has no output pipe")?).read_line(&mut url)?;
        Ok(Self { child, url: url.trim().to_owned() })
    }
}

impl Destination for Receiver {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        let config = WebhookConfig::new(&self.url, "").unsigned();
        Ok(Arc::new(WebhookPublisher::connect(config)?))
    }

    fn broker(&self) -> Option<Identity> {
        Identity::of(self.child.id())
    }

    async fn send(&self, events: Vec<Envelope>, _outstanding: usize) -> Outcome {
        let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
        let send = |event: Envelope| {
            let (client, request) = (client.clone(), request(&self.url, &event));
            async move {
                let response = client.request(request?).await?;
                let status = response.status();
                response.into_body().collect().await?;
                if status.is_success() { Ok(()) } else { Err(format!("the receiver returned {status}").into()) }
            }
        };
        pipeline(events, REQUESTS, send).await
    }

    async fn finish(mut self, _events: i64) -> Outcome {
        drop(self.child.stdin.take());
        self.child.wait()?;
        Ok(())
    }
}

/// Builds the same request as the relay's publisher.
fn request(url: &str, event: &Envelope) -> Outcome<Request<Full<Bytes>>> {
    let message = Format::Plain.render(event, "");
    let mut request = Request::post(url).header("webhook-id", event.event_id.to_string());
    request = request.header("content-type", &*message.content_type);
    for (name, value) in &message.system {
        request = request.header(&**name, &**value);
    }
    Ok(request.body(Full::new(message.body))?)
}

/// Serves webhook requests until standard input closes.
pub(crate) async fn receive() -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/", listener.local_addr()?);
    let stdin_closed = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0]));
    let serving = async {
        loop {
            let Ok((connection, _)) = listener.accept().await else { continue };
            tokio::spawn(async move {
                // Connection errors are ignored here, because the client reports them.
                let _ = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(connection), service_fn(respond))
                    .await;
            });
        }
    };
    tokio::select! {
        _ = stdin_closed => Ok(()),
        () = serving => Ok(()),
    }
}

async fn respond(request: Request<Incoming>) -> Result<Response<Empty<Bytes>>, Infallible> {
    let status = match request.headers().get("aggregate-id").map(|id| id.as_bytes()) {
        Some(b"refused") => StatusCode::NOT_FOUND,
        Some(id) if id.starts_with(b"failing") => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::NO_CONTENT,
    };
    match request.uri().path().strip_prefix("/remote/") {
        Some("hanging") => std::future::pending().await,
        // tidy: simulates the latency of a remote endpoint.
        Some(_) => tokio::time::sleep(REMOTE_LATENCY).await,
        None => {}
    }
    // A truncated body is ignored here, because the client reports the failure.
    let _ = request.into_body().collect().await;
    let mut response = Response::new(Empty::new());
    *response.status_mut() = status;
    Ok(response)
}
