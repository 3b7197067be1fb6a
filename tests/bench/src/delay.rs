//! A TCP proxy that adds round-trip time. The testkit's proxy is unsuitable because it delays chunks sequentially,
//! which also limits bandwidth.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use outbox_testkit::kafka_gateway::Gateway;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const CHUNK_BYTES: usize = 64 * 1024;
const MAX_DELAYED_CHUNKS: usize = 1024;

/// Listens on a loopback port until dropped.
#[derive(Debug)]
pub(crate) struct DelayProxy {
    address: SocketAddr,
    _task: JoinSet<()>,
    _gateway: Option<Gateway>,
}

impl DelayProxy {
    pub(crate) async fn start(upstream: SocketAddr, delay: Duration) -> io::Result<Self> {
        Self::serve(TcpListener::bind("127.0.0.1:0").await?, upstream, delay, None)
    }

    /// Starts a proxy for a Kafka broker. It also replaces the broker's advertised address with its own; otherwise
    /// clients would bypass it.
    pub(crate) async fn start_for_kafka(broker: &str, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let gateway = Gateway::start(broker, &listener.local_addr()?.to_string()).await?;
        let upstream = gateway.address.parse::<SocketAddr>().map_err(io::Error::other)?;
        Self::serve(listener, upstream, delay, Some(gateway))
    }

    fn serve(
        listener: TcpListener,
        upstream: SocketAddr,
        delay: Duration,
        gateway: Option<Gateway>,
    ) -> io::Result<Self> {
        let (address, mut task) = (listener.local_addr()?, JoinSet::new());
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, upstream, delay));
            }
        });
        Ok(Self { address, _task: task, _gateway: gateway })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Forwards requests immediately and responses after `delay`, until either side disconnects.
async fn forward(mut client: TcpStream, upstream: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let (queue, mut delayed) = mpsc::channel(MAX_DELAYED_CHUNKS);
    let receive = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from_server.read(&mut buffer).await? {
            queue.send((Instant::now() + delay, buffer[..length].to_vec())).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let deliver = async {
        while let Some((due, chunk)) = delayed.recv().await {
            sleep_until(due).await;
            to_client.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = copy(&mut from_client, &mut to_server) => result.map(drop),
        result = receive => result,
        result = deliver => result,
    }
}
