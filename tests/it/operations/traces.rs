//! The relay exports spans over OTLP, and an unavailable collector does not affect delivery.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hyper::Request;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_fixtures::tier::workload;
use outbox_fixtures::tls::acceptor;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::services::process::free_port;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::relay::RelayConfig;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

/// A mock OTLP/HTTP collector that records spans.
struct Collector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<ResourceSpans>>>,
    _server: JoinSet<()>,
}

impl Collector {
    /// Starts the collector, using TLS if an acceptor is given.
    async fn at(address: SocketAddr, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let (address, received) = (listener.local_addr().unwrap(), Arc::<Mutex<Vec<_>>>::default());
        let (mut server, into) = (JoinSet::new(), Arc::clone(&received));
        server.spawn(serve(listener, tls, Options::default(), move |request| take(request, &into)));
        Self { address, received, _server: server }
    }

    fn spans(&self) -> Vec<Span> {
        let received = self.received.lock().unwrap();
        let scopes = received.iter().flat_map(|resource| &resource.scope_spans);
        scopes.flat_map(|scope| scope.spans.iter().cloned()).collect()
    }
}

fn take(request: Request<Bytes>, into: &Mutex<Vec<ResourceSpans>>) -> Reply {
    assert_eq!(request.uri().path(), "/v1/traces");
    assert_eq!(request.headers()["content-type"], "application/x-protobuf");
    assert_eq!(request.headers()["authorization"], "Bearer geheim");
    let request = ExportTraceServiceRequest::decode(request.into_body()).expect("the body is a valid OTLP request");
    into.lock().unwrap().extend(request.resource_spans);
    Reply::status(200)
}

fn texts(attributes: &[KeyValue]) -> BTreeMap<&str, &str> {
    let mut texts = BTreeMap::new();
    for KeyValue { key, value, .. } in attributes {
        match value.as_ref().and_then(|value| value.value.as_ref()) {
            Some(Value::StringValue(text)) => texts.insert(key.as_str(), text.as_str()),
            other => panic!("{key}: {other:?}"),
        };
    }
    texts
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn nanoseconds_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos().try_into().unwrap()
}

fn with_collector(config: RelayConfig, address: SocketAddr) -> RelayConfig {
    let config = config.with("traces.endpoint", &format!("http://{address}"));
    config.with("traces.authorization", "Bearer geheim").with("relay.retry_initial", "10ms")
}

/// Returns the tests' `traceparent` header value, which has the `sampled` flag set.
fn sampled() -> String {
    format!("00-{TRACE}-{PARENT}-01")
}

/// Inserts one event per number, with the given `traceparent` header.
fn insert(db: &Database, numbers: std::ops::Range<usize>, traceparent: &str) {
    let (first, last) = (numbers.start, numbers.end - 1);
    db.psql(&format!(
        r#"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
           SELECT 'order', n::text, 'placed', '"secret"', '{{"traceparent": "{traceparent}", "x": "secret"}}'
             FROM generate_series({first}, {last}) AS n"#
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_publish_attempt_of_sampled_event_exports_a_span() {
    let db = Database::shared("traces");
    let config = RelayConfig::new(&db.url());
    let collector = Collector::at((Ipv4Addr::LOCALHOST, 0).into(), None).await;
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    endpoint.refuse(1);
    let config = with_collector(endpoint.configure(config), collector.address).with("relay.name", "shop");
    let config = config.with("route.0.webhook.request_timeout", "10m");
    let begun = nanoseconds_now();
    let relay = config.start().await;
    insert(&db, 0..1, &sampled());
    until("the first event arrives", || async { endpoint.received().len() == 1 }).await;
    insert(&db, 1..2, &format!("00-{TRACE}-{PARENT}-00"));
    insert(&db, 2..3, "nonsense");
    until("all events arrive", || async { endpoint.received().len() == 3 }).await;
    until("the spans arrive", async || collector.spans().len() >= 2).await;
    assert_eq!(relay.stop().await, Some(0));
    let ended = nanoseconds_now();

    let mut spans = collector.spans();
    spans.sort_by_key(|span| span.start_time_unix_nano);
    let [refused, confirmed] = spans.as_slice() else { panic!("one event, sent twice: {spans:#?}") };
    let received = endpoint.received();
    let message = &received[0].headers;
    assert_eq!(message["traceparent"], sampled().as_str(), "the message is unchanged");
    let id = message["webhook-id"].to_str().unwrap();
    let destination = format!("{}/*", endpoint.url().trim_end_matches("/hook"));
    let expected = BTreeMap::from([
        ("messaging.system", "webhook"),
        ("messaging.operation.name", "publish"),
        ("messaging.operation.type", "send"),
        ("messaging.destination.name", destination.as_str()),
        ("messaging.message.id", id),
        ("outbox.route", "default"),
        ("outbox.event_type", "placed"),
    ]);
    for (span, error) in [(refused, Some("failed")), (confirmed, None)] {
        assert_eq!((hex(&span.trace_id), hex(&span.parent_span_id)), (TRACE.to_owned(), PARENT.to_owned()));
        let mut expected = expected.clone();
        expected.extend(error.map(|kind| ("error.type", kind)));
        assert_eq!(texts(&span.attributes), expected);
        let code = if error.is_some() { StatusCode::Error } else { StatusCode::Unset };
        assert_eq!(span.status.as_ref().unwrap().code(), code);
        assert_eq!(span.kind(), SpanKind::Client);
        assert!(begun <= span.start_time_unix_nano && span.end_time_unix_nano <= ended, "{span:?}");
        assert!(span.start_time_unix_nano < span.end_time_unix_nano, "{span:?}");
    }
    assert!(refused.end_time_unix_nano <= confirmed.start_time_unix_nano);
    assert_ne!(refused.span_id, confirmed.span_id);
    let received = collector.received.lock().unwrap();
    let resource = texts(&received[0].resource.as_ref().unwrap().attributes);
    assert_eq!(resource["service.name"], "shop");
    assert!(!format!("{received:?}").contains("secret"), "spans must not contain payloads or headers");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_collector_blocks_neither_delivery_nor_shutdown() {
    // Both counts exceed the exporter's queue of 8,192 spans.
    let events: usize = workload(9_000, 9_000, 20_000);
    let db = Database::shared("traces_into_nothing");
    let config = RelayConfig::new(&db.url());
    // The kernel accepts connections on this socket, but the test never reads from them.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let config = with_collector(config, silent.local_addr().unwrap()).with("route.0.stdout", "{}");
    let mut relay = config.start().await;
    insert(&db, 0..events, &sampled());
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.output().lines().count(), events);
    assert!(relay.logged("trace export") + relay.logged("trace collector") <= 1);
    relay.signal("TERM");
    assert_eq!(relay.exit_code().await, Some(0));
    assert_eq!(relay.logged("final trace export timed out"), 1, "the export is abandoned: {:?}", relay.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_spans_are_exported_over_tls_once_the_collector_starts() {
    let db = Database::shared("traces_late");
    let config = RelayConfig::new(&db.url());
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port().unwrap()));
    let (authority, dir) = (Authority::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("ca.pem");
    std::fs::write(&file, authority.pem()).unwrap();
    let config = with_collector(config, address).with("traces.endpoint", &format!("https://{address}"));
    // `SSL_CERT_FILE` replaces the system trust store.
    let trusts = [("SSL_CERT_FILE", file.to_str().unwrap())];
    let relay = config.with("route.0.stdout", "{}").start_with(&trusts).await;
    insert(&db, 0..1, &sampled());
    let away = "trace export failed";
    until("the export failure is logged", || async { relay.logged(away) == 1 }).await;
    let identity = authority.issue("127.0.0.1", Validity::Valid);
    let collector = Collector::at(address, Some(acceptor(&identity, None))).await;
    until("the span arrives", || async { collector.spans().len() == 1 }).await;
    until("the recovery is logged", || async { relay.logged("trace export has recovered") == 1 }).await;
    assert_eq!((relay.logged(away), relay.logged("geheim")), (1, 0));
    assert_eq!(relay.stop().await, Some(0));
}

/// Starts a collector that gives the replies in order, and then accepts everything. Returns its address, and each
/// request with its time of arrival.
async fn scripted(replies: Vec<Reply>, server: &mut JoinSet<()>) -> (SocketAddr, Arc<Mutex<Vec<Arrival>>>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let arrivals = Arc::<Mutex<Vec<Arrival>>>::default();
    let into = Arc::clone(&arrivals);

    server.spawn(serve(listener, None, Options::default(), move |request| {
        let mut arrivals = into.lock().unwrap();
        let reply = replies.get(arrivals.len()).cloned();
        arrivals.push(Arrival { at: Instant::now(), request });
        reply.unwrap_or_else(|| Reply::status(200))
    }));
    (address, arrivals)
}

struct Arrival {
    at: Instant,
    request: Request<Bytes>,
}

#[tokio::test(flavor = "multi_thread")]
async fn throttled_batch_is_sent_again_after_retry_after() {
    let db = Database::shared("traces_throttled");
    let mut server = JoinSet::new();
    // Without the header, the first retry would follow after 1 s.
    let (address, arrivals) = scripted(vec![Reply::with(429, "retry-after", "3")], &mut server).await;
    let relay = with_collector(RelayConfig::new(&db.url()), address).with("route.0.stdout", "{}").start().await;

    insert(&db, 0..1, &sampled());
    until("the recovery is logged", async || relay.logged("trace export has recovered") == 1).await;
    assert_eq!(relay.logged("the collector returned 429"), 1);
    assert_eq!(relay.stop().await, Some(0));

    let arrivals = arrivals.lock().unwrap();
    assert_eq!(arrivals[0].request.body(), arrivals[1].request.body());
    assert!(arrivals[1].at - arrivals[0].at >= Duration::from_secs(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_batch_is_dropped_and_logged_without_the_response() {
    let db = Database::shared("traces_rejected");
    let mut server = JoinSet::new();
    let (address, arrivals) = scripted(vec![Reply::text(401, "unknown token geheim")], &mut server).await;
    let config = with_collector(RelayConfig::new(&db.url()), address).with("log.level", "trace");
    let relay = config.with("route.0.stdout", "{}").start().await;

    insert(&db, 0..1, &sampled());
    until("the failure is logged", async || relay.logged("the collector returned 401") == 1).await;
    insert(&db, 1..2, &sampled());
    until("the recovery is logged", async || relay.logged("trace export has recovered") == 1).await;
    assert_eq!(relay.logged("geheim"), 0);
    assert_eq!(relay.stop().await, Some(0));

    let arrivals = arrivals.lock().unwrap();
    assert_ne!(arrivals[0].request.body(), arrivals[1].request.body());
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_header_variable_is_not_sent() {
    let db = Database::shared("traces_headers");
    let mut server = JoinSet::new();
    let (address, arrivals) = scripted(Vec::new(), &mut server).await;
    let config = RelayConfig::new(&db.url()).with("traces.endpoint", &format!("http://{address}"));
    let variables = [("OTEL_EXPORTER_OTLP_HEADERS", "authorization=geheim,malformed")];
    let relay = config.with("route.0.stdout", "{}").start_with(&variables).await;

    insert(&db, 0..1, &sampled());
    until("the span arrives", async || !arrivals.lock().unwrap().is_empty()).await;
    assert_eq!(relay.logged("OTEL_EXPORTER_OTLP_HEADERS is ignored"), 1);
    assert_eq!(relay.stop().await, Some(0));
    assert!(!arrivals.lock().unwrap()[0].request.headers().contains_key("authorization"));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_variable_replaces_the_system_ca_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let right = dir.path().join("right.pem").to_str().unwrap().to_owned();
    let wrong = dir.path().join("wrong.pem").to_str().unwrap().to_owned();
    std::fs::write(&right, authority.pem()).unwrap();
    std::fs::write(&wrong, Authority::new().pem()).unwrap();
    let identity = authority.issue("127.0.0.1", Validity::Valid);
    let collector = Collector::at((Ipv4Addr::LOCALHOST, 0).into(), Some(acceptor(&identity, None))).await;

    for (system, variable, is_trusted) in [(&right, &wrong, false), (&wrong, &right, true)] {
        let db = Database::shared(if is_trusted { "traces_trusted" } else { "traces_untrusted" });
        let config = with_collector(RelayConfig::new(&db.url()), collector.address).with("route.0.stdout", "{}");
        let config = config.with("traces.endpoint", &format!("https://{}", collector.address));
        let variables = [("SSL_CERT_FILE", system.as_str()), ("OTEL_EXPORTER_OTLP_CERTIFICATE", variable.as_str())];
        let relay = config.start_with(&variables).await;

        insert(&db, 0..1, &sampled());
        if is_trusted {
            until("the span arrives", async || !collector.spans().is_empty()).await;
        } else {
            until("the certificate is refused", async || relay.logged("invalid peer certificate") == 1).await;
        }
        assert_eq!(relay.stop().await, Some(0));
        assert_eq!(collector.spans().is_empty(), !is_trusted);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn otel_variables_configure_the_export() {
    let db = Database::shared("traces_otel");
    let config = RelayConfig::new(&db.url());
    let collector = Collector::at((Ipv4Addr::LOCALHOST, 0).into(), None).await;
    let endpoint = format!("http://{}", collector.address);
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()),
        // The collector requires this authorization.
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=shop,Authorization=Bearer%20geheim"),
        ("OTEL_SERVICE_NAME", "orders"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,team=shop,service.instance.id=pod-1"),
    ];
    let relay = config.with("route.0.stdout", "{}").with("relay.name", "pod-1").start_with(&variables).await;
    insert(&db, 0..1, &sampled());
    until("the span arrives", || async { collector.spans().len() == 1 }).await;
    assert_eq!(relay.logged("geheim"), 0);
    assert_eq!(relay.stop().await, Some(0));
    let received = collector.received.lock().unwrap();
    let resource = texts(&received[0].resource.as_ref().unwrap().attributes);
    let found = ["service.name", "service.instance.id", "team"].map(|key| resource[key]);
    assert_eq!(found, ["orders", "pod-1", "shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_exports_pending_spans() {
    // The final export has 2 s, which a stall can use up, but not every time.
    until("a final export does not time out", async || {
        let db = Database::shared("traces_flush");
        let collector = Collector::at((Ipv4Addr::LOCALHOST, 0).into(), None).await;
        let config = with_collector(RelayConfig::new(&db.url()), collector.address).with("route.0.stdout", "{}");
        let mut relay = config.start_with(&[]).await;
        insert(&db, 0..1, &sampled());
        until("the event is printed", async || !relay.output().is_empty()).await;

        relay.signal("TERM");
        assert_eq!(relay.exit_code().await, Some(0));
        if relay.logged("final trace export timed out") > 0 {
            return false;
        }

        assert_eq!(collector.spans().len(), 1);
        true
    })
    .await;
}
