//! The HTTP client of the OTLP exporter.
//!
//! The exporter encodes requests and retries them. This client adds what the exporter lacks: CA certificates, rotated
//! credentials, long `Retry-After` delays, and a log of outages and lost spans.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER, USER_AGENT};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use outbox_core::unstable::{causes, join_causes};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::{Instant, sleep_until};

use super::config::Target;
use super::outage::Outage;

/// Total timeout for connecting, sending and receiving. This is the OpenTelemetry default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits `Retry-After`, so that one wrong response cannot stop the export for good.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

const AGENT: &str = concat!(env!("CARGO_PKG_NAME"), "/", env!("CARGO_PKG_VERSION"));

/// An HTTP client for one collector.
#[derive(Debug)]
pub(super) struct Collector {
    client: HyperClient<HttpsConnector<HttpConnector>>,
    target: Target,
    /// When the latest `Retry-After` ends. The exporter itself waits for at most 30 seconds.
    not_before: Mutex<Instant>,
    outage: Mutex<Outage>,
    /// Spans lost since their number was last logged.
    lost: Arc<AtomicU64>,
}

impl Collector {
    /// Creates the client without connecting.
    pub(super) fn new(target: Target, lost: Arc<AtomicU64>) -> io::Result<Self> {
        let tls = match target.roots.clone() {
            Some(roots) => outbox_tls::builder(roots)?.with_no_client_auth(),
            None => outbox_tls::Files::default().load()?,
        };

        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        Ok(Self {
            client: HyperClient::new(connector, REQUEST_TIMEOUT, None),
            target,
            not_before: Mutex::new(Instant::now()),
            outage: Mutex::default(),
            lost,
        })
    }

    /// Replaces the exporter's headers. They include the process's `OTEL_EXPORTER_OTLP_HEADERS`, unchecked, and those
    /// may be the credentials for another collector.
    fn replace_headers(&self, headers: &mut HeaderMap) {
        let encoding = headers.remove(CONTENT_ENCODING);
        headers.clone_from(&self.target.headers);

        headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        if let Some(encoding) = encoding {
            headers.insert(CONTENT_ENCODING, encoding);
        }
        if let Some(authorization) = self.authorization() {
            headers.insert(AUTHORIZATION, authorization);
        }
    }

    /// Returns the `authorization` header, if one is configured. The current value from `authorization_source` takes
    /// precedence, unless it is not a valid header value.
    fn authorization(&self) -> Option<HeaderValue> {
        let configured = self.target.authorization.as_ref()?;
        let rotated = self.target.authorization_source.as_ref().and_then(|source| source.current().parse().ok());

        let mut value = rotated.unwrap_or_else(|| configured.clone());
        value.set_sensitive(true);
        Some(value)
    }

    /// Logs the start of an outage. Of the collector's URL, only the host and port are safe to log.
    fn record_failure(&self, error: &str) {
        if self.outage.lock().record_failure(Instant::now()) {
            let collector = self.target.uri.authority().map_or("", |authority| authority.as_str());
            tracing::warn!(collector, error, "trace export failed; event delivery is unaffected");
        }
    }

    /// Logs the end of an outage, or else the spans that were lost without one. Either message resets the count.
    fn record_success(&self) {
        let mut outage = self.outage.lock();
        if outage.record_success() {
            let lost = self.lost.swap(0, Relaxed);
            tracing::info!(lost, "trace export has recovered");
        } else if self.lost.load(Relaxed) > 0 && outage.take_warning_permit(Instant::now()) {
            let lost = self.lost.swap(0, Relaxed);
            tracing::warn!(lost, "trace collector is too slow or rejecting spans; event delivery is unaffected");
        }
    }
}

#[async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let not_before = *self.not_before.lock();
        sleep_until(not_before).await;

        self.replace_headers(request.headers_mut());
        let response = self.client.send_bytes(request).await;
        let response = response.inspect_err(|error| self.record_failure(&join_causes(causes(&**error))))?;

        if response.status().is_success() {
            self.lost.fetch_add(rejected_spans(response.body()), Relaxed);
            self.record_success();
        } else {
            self.record_failure(&format!("the collector returned {}", response.status()));
        }
        if let Some(delay) = retry_after(&response, SystemTime::now()) {
            *self.not_before.lock() = Instant::now() + delay;
        }

        // The body may quote the credentials, and the exporter logs it if an application enables `internal-logs`.
        Ok(response.map(|_| Bytes::new()))
    }
}

/// Returns the delay that the collector asks for. OTLP defines `Retry-After` only for the statuses 429 and 503.
fn retry_after(response: &Response<Bytes>, now: SystemTime) -> Option<Duration> {
    if !matches!(response.status().as_u16(), 429 | 503) {
        return None;
    }

    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?,
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

/// Reads the number of rejected spans from a successful response. A body that is not OTLP reports none.
fn rejected_spans(body: &[u8]) -> u64 {
    let Ok(response) = ExportTraceServiceResponse::decode(body) else { return 0 };
    let Some(partial_success) = response.partial_success else { return 0 };
    u64::try_from(partial_success.rejected_spans).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTracePartialSuccess;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::traces::TracesConfig;

    #[test]
    fn partial_success_counts_the_rejected_spans() {
        let partial = ExportTracePartialSuccess { rejected_spans: 3, error_message: "too old".to_owned() };
        let partial = ExportTraceServiceResponse { partial_success: Some(partial) }.encode_to_vec();
        assert_eq!([rejected_spans(b""), rejected_spans(&partial), rejected_spans(b"<html>")], [0, 3, 0]);
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let check = |status: u16, value: &str, seconds: Option<u64>| {
            let response = Response::builder().status(status).header(RETRY_AFTER, value).body(Bytes::new()).unwrap();
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
            assert_eq!(retry_after(&response, now), seconds.map(Duration::from_secs), "{status} {value}");
        };
        check(429, "120", Some(120));
        check(503, "Thu, 01 Jan 1970 00:03:00 GMT", Some(120));
        check(503, "Thu, 01 Jan 1970 00:00:00 GMT", None);
        check(503, "18446744073709551615", Some(3600));
        check(503, "soon", None);
        check(200, "120", None);
    }

    #[tokio::test]
    async fn no_request_is_sent_during_a_long_retry_after() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let collector = Collector::new(TracesConfig::new(&endpoint).target().unwrap(), Arc::default()).unwrap();
        let send = || collector.send_bytes(Request::post(&endpoint).body(Bytes::new()).unwrap());
        let throttle = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let response = "HTTP/1.1 429 Too Many Requests\r\nretry-after: 600\r\nconnection: close\r\n\r\nsecret";
            stream.write_all(response.as_bytes()).await.unwrap();
            listener
        };

        let begun = Instant::now();
        let (response, _listener) = tokio::join!(send(), throttle);
        assert!(response.unwrap().body().is_empty(), "the exporter must not see the body");

        tokio::time::pause();
        send().await.expect_err("the collector answers only once");
        assert!(begun.elapsed() >= Duration::from_secs(600));
    }
}
