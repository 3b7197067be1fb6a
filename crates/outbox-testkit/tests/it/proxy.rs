//! Tests of the fault proxy against an echo server.

use std::io::{self, ErrorKind};
use std::time::Duration;

use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::process::HANG_GUARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long to wait before concluding that no response is coming.
const QUIET_PERIOD: Duration = Duration::from_millis(150);

/// Starts an echo server. Returns its address and a channel that yields each chunk it receives.
async fn echo() -> io::Result<(String, mpsc::UnboundedReceiver<Vec<u8>>)> {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
    let addr = listener.local_addr()?.to_string();
    let (report, reports) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let report = report.clone();
            tokio::spawn(async move {
                let mut buffer = vec![0; 65_536];
                while let Ok(read @ 1..) = socket.read(&mut buffer).await {
                    let _ = report.send(buffer[..read].to_vec());
                    if socket.write_all(&buffer[..read]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    Ok((addr, reports))
}

async fn round_trip(client: &mut TcpStream, text: &[u8]) -> io::Result<()> {
    client.write_all(text).await?;
    let mut response = vec![0; text.len()];
    client.read_exact(&mut response).await?;
    assert_eq!(response, text);
    Ok(())
}

/// Asserts that the connection is reset rather than closed gracefully.
async fn assert_reset(client: &mut TcpStream) {
    let mut rest = Vec::new();
    let ended = timeout(HANG_GUARD, client.read_to_end(&mut rest)).await.expect("the connection is still open");
    let error = ended.expect_err("expected a reset, got EOF");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

async fn assert_silent(client: &mut TcpStream) {
    let mut byte = [0];
    assert!(timeout(QUIET_PERIOD, client.read(&mut byte)).await.is_err(), "expected no response");
}

#[tokio::test]
async fn pass_mode_forwards_large_streams_and_eof() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    let sent: Vec<u8> = (0..4_000_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    let (mut reads, mut writes) = client.split();
    let send = async {
        writes.write_all(&sent).await?;
        writes.shutdown().await
    };
    let mut got = Vec::new();
    timeout(HANG_GUARD, async { tokio::try_join!(send, reads.read_to_end(&mut got)) }).await.unwrap().unwrap();
    assert!(got == sent);
    assert_eq!(proxy.accepted(), 1);
}

#[tokio::test]
async fn refuse_mode_resets_open_and_new_connections() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut old = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut old, b"before").await.unwrap();
    proxy.set_mode(Mode::Refuse);
    assert_reset(&mut old).await;
    let refused = match TcpStream::connect(proxy.addr()).await {
        Ok(mut new) => round_trip(&mut new, b"x").await,
        Err(error) => Err(error),
    };
    refused.unwrap_err();
    proxy.set_mode(Mode::Pass);
    let mut new = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut new, b"after").await.unwrap();
}

#[tokio::test]
async fn closed_mode_resets_connections_and_closes_the_port() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    for _ in 0..3 {
        let mut old = TcpStream::connect(proxy.addr()).await.unwrap();
        round_trip(&mut old, b"before").await.unwrap();
        proxy.apply(Mode::Closed).await;
        assert_reset(&mut old).await;
        let error = TcpStream::connect(proxy.addr()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
        proxy.apply(Mode::Pass).await;
    }
    let mut new = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut new, b"after").await.unwrap();
}

#[tokio::test]
async fn reset_after_forwards_no_more_than_its_byte_limit() {
    let (addr, mut reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut client, b"not counted").await.unwrap();
    assert_eq!(reports.recv().await.unwrap(), b"not counted");
    proxy.set_mode(Mode::ResetAfter(4));
    client.write_all(b"abcdefgh").await.unwrap();
    assert_reset(&mut client).await;
    // The reset may discard data that the server has not read yet, but the server never receives more than the limit.
    let mut seen = Vec::new();
    while let Ok(Some(chunk)) = timeout(QUIET_PERIOD, reports.recv()).await {
        seen.extend(chunk);
    }
    assert!(seen.is_empty() || seen == b"abcd", "{seen:?}");
}

#[tokio::test]
async fn reset_after_zero_bytes_resets_idle_connection() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut client, b"x").await.unwrap();
    proxy.set_mode(Mode::ResetAfter(0));
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn blackhole_mode_buffers_traffic_until_cleared() {
    let (addr, mut reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut client, b"before").await.unwrap();
    reports.recv().await.unwrap();
    proxy.set_mode(Mode::Blackhole);
    client.write_all(b"held").await.unwrap();
    assert_silent(&mut client).await;
    assert!(reports.try_recv().is_err());
    let mut new = timeout(HANG_GUARD, TcpStream::connect(proxy.addr())).await.unwrap().unwrap();
    new.write_all(b"new").await.unwrap();
    assert_silent(&mut new).await;
    proxy.set_mode(Mode::Pass);
    let mut response = [0; 4];
    timeout(HANG_GUARD, client.read_exact(&mut response)).await.unwrap().unwrap();
    assert_eq!(&response, b"held");
}

#[tokio::test]
async fn cut_replies_mode_forwards_requests_and_drops_responses() {
    let (addr, mut reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut client, b"before").await.unwrap();
    reports.recv().await.unwrap();
    proxy.set_mode(Mode::CutReplies);
    client.write_all(b"lost").await.unwrap();
    assert_eq!(timeout(HANG_GUARD, reports.recv()).await.unwrap().unwrap(), b"lost");

    // The server closes the connection after its response, so the end of the stream shows that the response is gone.
    client.shutdown().await.unwrap();
    let mut responses = Vec::new();
    timeout(HANG_GUARD, client.read_to_end(&mut responses)).await.unwrap().unwrap();
    assert_eq!(responses, b"");

    proxy.set_mode(Mode::Pass);
    let mut new = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut new, b"after").await.unwrap();
}

#[tokio::test]
async fn held_replies_arrive_in_order_after_release() {
    let (addr, mut reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    proxy.hold_replies();
    for request in [b"one", b"two"] {
        client.write_all(request).await.unwrap();
        assert_eq!(timeout(HANG_GUARD, reports.recv()).await.unwrap().unwrap(), request);
    }
    assert_silent(&mut client).await;
    proxy.release_replies();
    let mut replies = [0; 6];
    timeout(HANG_GUARD, client.read_exact(&mut replies)).await.unwrap().unwrap();
    assert_eq!(&replies, b"onetwo");
}

#[tokio::test]
async fn latency_mode_delays_both_directions() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    proxy.set_mode(Mode::Latency(Duration::from_millis(60)));
    let started = std::time::Instant::now();
    round_trip(&mut client, b"x").await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(120), "{:?}", started.elapsed());
}

#[tokio::test]
async fn cut_resets_open_connections_but_accepts_new_ones() {
    let (addr, _reports) = echo().await.unwrap();
    let proxy = FaultProxy::start(addr).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut client, b"x").await.unwrap();
    proxy.cut();
    assert_reset(&mut client).await;
    let mut new = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut new, b"y").await.unwrap();
    timeout(HANG_GUARD, proxy.wait_accepted(2)).await.unwrap();
}

#[tokio::test]
async fn proxy_resets_clients_if_the_upstream_is_unreachable_and_closes_its_port_when_stopped() {
    // A socket that never listens keeps other tests from taking the port.
    let unreachable = TcpSocket::new_v4().unwrap();
    unreachable.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let proxy = FaultProxy::start(unreachable.local_addr().unwrap().to_string()).await.unwrap();
    let mut client = TcpStream::connect(proxy.addr()).await.unwrap();
    assert_reset(&mut client).await;
    let addr = proxy.addr();
    proxy.stop().await;
    TcpStream::connect(addr).await.unwrap_err();
}

#[tokio::test]
async fn url_for_replaces_only_host_and_port() {
    let proxy = FaultProxy::start("127.0.0.1:1").await.unwrap();
    let at = proxy.addr();
    assert_eq!(proxy.url_for("amqp://u:p@h:1/%2f?x=1"), format!("amqp://u:p@{at}/%2f?x=1"));
    assert_eq!(proxy.url_for("postgres://h?x=1"), format!("postgres://{at}?x=1"));
}

#[tokio::test]
async fn set_upstream_affects_only_new_connections() {
    let ((first, mut at_first), (second, mut at_second)) = (echo().await.unwrap(), echo().await.unwrap());
    let proxy = FaultProxy::start(first).await.unwrap();
    let mut old = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut old, b"one").await.unwrap();
    proxy.set_upstream(second);
    round_trip(&mut old, b"two").await.unwrap();
    let mut new = TcpStream::connect(proxy.addr()).await.unwrap();
    round_trip(&mut new, b"three").await.unwrap();
    assert_eq!((at_first.recv().await, at_first.recv().await), (Some(b"one".to_vec()), Some(b"two".to_vec())));
    assert_eq!(at_second.recv().await, Some(b"three".to_vec()));
}
