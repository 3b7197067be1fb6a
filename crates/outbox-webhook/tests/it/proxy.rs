//! Delivery through an HTTP proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_webhook::{PlainHttp, WebhookConfig, WebhookPublisher};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::fixture::receiver::{Receiver, Reply, SECRET};
use crate::fixture::{config, event, events, publish, publish_one};

/// `relay:p@ssw0rd` in base64.
const CREDENTIALS: &str = "cmVsYXk6cEBzc3cwcmQ=";
const ESTABLISHED: &str = "HTTP/1.1 200 Connection established\r\n\r\n";

/// A mock proxy that sends a fixed response to each `CONNECT`, then forwards to one loopback address.
struct Proxy {
    port: u16,
    heads: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    async fn start(response: &'static str, upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let heads = Arc::new(Mutex::new(Vec::new()));
        let (recorded, mut tasks) = (Arc::clone(&heads), JoinSet::new());
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(serve(client, response, upstream, Arc::clone(&recorded)));
            }
        });
        Self { port, heads, _tasks: tasks }
    }

    fn url(&self) -> String {
        format!("http://relay:p%40ssw0rd@127.0.0.1:{}", self.port)
    }

    fn heads(&self) -> Vec<String> {
        self.heads.lock().unwrap().clone()
    }
}

async fn serve(
    client: TcpStream,
    response: &'static str,
    upstream: SocketAddr,
    heads: Arc<Mutex<Vec<String>>>,
) -> std::io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    heads.lock().unwrap().push(head);
    client.write_all(response.as_bytes()).await?;
    copy_bidirectional(&mut client, &mut TcpStream::connect(upstream).await?).await.map(drop)
}

fn plain(receiver: &Receiver, proxy_url: String) -> WebhookConfig {
    config(receiver.url("/")).with_plain_http(PlainHttp::Anywhere).with_proxy_url(proxy_url)
}

/// Asserts that the health check and every event fail as `Unavailable`, with `cause` and without credentials in the
/// error.
async fn assert_outage(config: WebhookConfig, cause: &str) {
    let publisher = WebhookPublisher::connect(config).unwrap();
    let check = publisher.examine().await.unwrap_err();
    for error in publish(&publisher, &events(3)).await.into_iter().map(Result::unwrap_err).chain([check]) {
        let shown = format!("{} {error:?}", error.report());
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Unavailable, None), "{shown}");
        assert!(error.report().contains(cause), "{shown}");
        assert!(!shown.contains("ssw0rd") && !shown.contains(CREDENTIALS), "{shown}");
    }
}

#[tokio::test]
async fn https_is_tunnelled_with_proxy_credentials() {
    let (authority, ca) = (Authority::new(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&ca, authority.pem()).unwrap();
    let receiver = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    let proxy = Proxy::start(ESTABLISHED, receiver.addr).await;
    let config = config(receiver.url("/hooks")).with_proxy_url(proxy.url()).with_ca_file(ca.path());
    publish_one(&WebhookPublisher::connect(config).unwrap(), &event(1)).await.unwrap();

    let head = proxy.heads().remove(0);
    assert!(head.starts_with(&format!("CONNECT localhost:{} HTTP/1.1\r\n", receiver.addr.port())), "{head}");
    assert!(head.contains(&format!("proxy-authorization: Basic {CREDENTIALS}\r\n")), "{head}");
    let request = receiver.received().remove(0);
    assert!(request.is_signed_by(SECRET));
    assert!(!request.headers.contains_key("proxy-authorization"));
}

#[tokio::test]
async fn token_requests_use_the_proxy() {
    let receiver = Receiver::start().await;
    receiver.respond_to_all(Reply::text(200, r#"{"access_token":"t"}"#));
    let proxy = Proxy::start(ESTABLISHED, receiver.addr).await;
    let config = plain(&receiver, proxy.url()).with_oauth_client(receiver.url("/token"), "relay", "secret");
    publish_one(&WebhookPublisher::connect(config).unwrap(), &event(1)).await.unwrap();
    assert_eq!((proxy.heads().len(), receiver.connections()), (2, 2));
}

#[tokio::test]
async fn refused_proxy_tunnel_is_reported_as_unavailable_with_a_hint() {
    let receiver = Receiver::start().await;
    for (response, cause) in [
        ("HTTP/1.1 407 p@ssw0rd\r\n\r\n", "407 Proxy Authentication Required; check the user and password"),
        ("HTTP/1.1 403 Forbidden\r\ncontent-length: 8\r\n\r\np@ssw0rd", "403 Forbidden; allow CONNECT"),
        ("HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n", "it returned 502 Bad Gateway"),
        ("SSH-2.0-OpenSSH\r\n", "did not open a tunnel to localhost:"),
    ] {
        let proxy = Proxy::start(response, receiver.addr).await;
        assert_outage(plain(&receiver, proxy.url()), cause).await;
    }
    assert!(receiver.received().is_empty());
}

#[tokio::test]
async fn unresponsive_proxy_times_out_and_is_not_bypassed() {
    let receiver = Receiver::start().await;
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let cause = format!("no connection to localhost through the proxy {url} within 100ms");
    assert_outage(plain(&receiver, url).with_connect_timeout(Duration::from_millis(100)), &cause).await;
    assert_eq!(receiver.connections(), 0);
}

#[tokio::test]
async fn https_proxy_with_an_untrusted_certificate_is_refused() {
    let (authority, ca) = (Authority::new(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&ca, Authority::new().pem()).unwrap();
    let receiver = Receiver::start().await;
    let proxy = Receiver::start_tls(&authority.issue("localhost", Validity::Valid), None).await;
    let config = plain(&receiver, proxy.url("")).with_ca_file(ca.path());
    let error = WebhookPublisher::connect(config).unwrap().check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    for cause in ["can't reach the proxy https://localhost", "invalid peer certificate"] {
        assert!(error.report().contains(cause), "{}", error.report());
    }
}
