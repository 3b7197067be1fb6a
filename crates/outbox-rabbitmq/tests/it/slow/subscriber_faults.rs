//! The permissions that the subscriber needs, and its cancellation.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use futures_util::FutureExt;
use lapin::types::AMQPValue;
use lapin::uri::AMQPUri;
use outbox_core::{Delivery, Envelope, Subscriber};
use outbox_fixtures::wait::guarded;
use outbox_rabbitmq::RabbitMqSubscriber;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::rabbitmq::RabbitMq;

use crate::fixture::{Broker, Kind, events, publish, shared_url, subscriber_config};

/// Forwards one connection and clears the passive flag of `queue.declare`. Any version of the broker then requires the
/// `configure` permission, as 4.2.6 and 4.3.0 do.
fn forward_without_passive_flag(listener: &TcpListener, port: u16) -> io::Result<()> {
    let (mut client, mut server) = (listener.accept()?.0, TcpStream::connect(("127.0.0.1", port))?);
    let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
    thread::spawn(move || io::copy(&mut from, &mut to));
    let mut protocol = [0; 8];
    client.read_exact(&mut protocol)?;
    server.write_all(&protocol)?;
    loop {
        let mut frame = vec![0_u8; 7];
        client.read_exact(&mut frame)?;
        let size = u32::from_be_bytes(frame[3..].try_into().unwrap());
        frame.resize(8 + usize::try_from(size).unwrap(), 0);
        client.read_exact(&mut frame[7..])?;
        if frame[7..].starts_with(&[0, 50, 0, 10]) {
            let flags = 14 + usize::from(frame[13]);
            frame[flags] &= !1;
        }
        server.write_all(&frame)?;
    }
}

/// Needs the user `reader`, which has only read permission.
pub(super) async fn subscriber_needs_only_read_permission(node: &RabbitMq) {
    for kind in Kind::ALL {
        let broker = Broker::bare(&node.url()).await;
        broker.declare_exchange(&[]).await;
        broker.declare_queue(kind, &[("x-single-active-consumer", AMQPValue::Boolean(true))]).await;
        broker.bind("#").await;
        assert!(publish(&broker.publisher(), &events(2)).await.iter().all(Result::is_ok));
        let subscriber = || {
            let (listener, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), node.port());
            let url = format!("amqp://reader:hunter2@{}", listener.local_addr().unwrap());
            thread::spawn(move || forward_without_passive_flag(&listener, port));
            RabbitMqSubscriber::connect(subscriber_config(url, &broker.queue).with_prefetch(1)).unwrap()
        };
        let (mut active, mut standby) = (subscriber(), subscriber());
        let first = next_batch(&mut active, 9).await;
        assert!(standby.receive(9).await.unwrap().is_empty());
        active.close().await;
        assert_eq!(next_batch(&mut standby, 9).await, first, "the takeover leaves no gap");
        standby.acknowledge().await.unwrap();
        assert_ne!(next_batch(&mut standby, 9).await, first);
        standby.close().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_receive_skips_no_message_and_leaves_the_connection_to_close() {
    let (broker, sent) = (Broker::bound(&shared_url(), Kind::Classic).await, events(2));
    assert!(publish(&broker.publisher(), &sent).await.iter().all(Result::is_ok));
    let address = broker.url.parse::<AMQPUri>().unwrap().authority;
    let proxy = FaultProxy::start(format!("{}:{}", address.host, address.port)).await.unwrap();
    let config = subscriber_config(proxy.url_for(&broker.url), &broker.queue);
    let mut subscriber = RabbitMqSubscriber::connect(config).unwrap();
    expect_next(&mut subscriber, &sent[0]).await;

    // This call reads the prefetched message, then waits for the broker.
    proxy.hold_replies();
    assert!(subscriber.receive(1).now_or_never().is_none());
    proxy.release_replies();
    expect_next(&mut subscriber, &sent[1]).await;

    proxy.hold_replies();
    assert!(subscriber.receive(1).now_or_never().is_none());
    assert!(subscriber.close().now_or_never().is_none(), "`close` waits for the broker's reply");
    broker.close().await;
}

/// Receives and acknowledges one message, which must be `expected`.
async fn expect_next(subscriber: &mut RabbitMqSubscriber, expected: &Envelope) {
    let batch = next_batch(subscriber, 1).await;
    assert!(matches!(&batch[..], [Delivery::Event(event)] if event.event_id == expected.event_id), "{batch:?}");
    subscriber.acknowledge().await.unwrap();
}

async fn next_batch(subscriber: &mut RabbitMqSubscriber, max: usize) -> Vec<Delivery> {
    let mut batch = Vec::new();
    let receiving = async {
        while batch.is_empty() {
            batch = subscriber.receive(max).await.unwrap();
        }
    };
    guarded("a message arrives", receiving).await;
    batch
}
