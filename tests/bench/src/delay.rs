//! A TCP proxy that adds round-trip time. The testkit's proxy is unsuitable because it delays chunks sequentially,
//! which also limits bandwidth.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use outbox_testkit::kafka_gateway::Gateway;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::remote;

const CHUNK_BYTES: usize = 64 * 1024;
const MAX_DELAYED_CHUNKS: usize = 1024;

/// Byte strings to replace in responses, each with its replacement.
type Replacements = Vec<(Vec<u8>, Vec<u8>)>;

/// Listens on a loopback port until dropped.
#[derive(Debug)]
pub(crate) struct DelayProxy {
    address: SocketAddr,
    _task: JoinSet<()>,
    _gateway: Option<Gateway>,
}

impl DelayProxy {
    pub(crate) async fn start(upstream: SocketAddr, delay: Duration) -> io::Result<Self> {
        Self::serve(TcpListener::bind("127.0.0.1:0").await?, upstream, delay, None, Arc::default())
    }

    /// Starts a proxy for a Kafka broker. It also replaces the broker's advertised address with its own; otherwise
    /// clients would bypass it.
    pub(crate) async fn start_for_kafka(broker: &str, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let gateway = Gateway::start(broker, &listener.local_addr()?.to_string()).await?;
        let upstream = gateway.address.parse::<SocketAddr>().map_err(io::Error::other)?;
        Self::serve(listener, upstream, delay, Some(gateway), Arc::default())
    }

    /// Starts a proxy for each node of a cluster on loopback. `advertised` encodes a port as the nodes announce it, so
    /// that clients learn of the proxies instead.
    pub(crate) async fn start_for_cluster(
        ports: &[u16],
        advertised: fn(u16) -> Vec<u8>,
        delay: Duration,
    ) -> io::Result<Vec<Self>> {
        let (mut listeners, mut replacements) = (Vec::new(), Vec::new());
        for port in ports {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            replacements.push((advertised(*port), advertised(listener.local_addr()?.port())));
            listeners.push((listener, SocketAddr::from(([127, 0, 0, 1], *port))));
        }
        let replacements = Arc::new(replacements);
        let serve = |(listener, upstream)| Self::serve(listener, upstream, delay, None, Arc::clone(&replacements));
        listeners.into_iter().map(serve).collect()
    }

    fn serve(
        listener: TcpListener,
        upstream: SocketAddr,
        delay: Duration,
        gateway: Option<Gateway>,
        replacements: Arc<Replacements>,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let task = remote::spawn(listener, |listener| async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, upstream, delay, Arc::clone(&replacements)));
            }
        })?;
        Ok(Self { address, _task: task, _gateway: gateway })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Forwards requests immediately and responses after `delay`, until either side disconnects.
async fn forward(
    mut client: TcpStream,
    upstream: SocketAddr,
    delay: Duration,
    replacements: Arc<Replacements>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let (queue, mut delayed) = mpsc::channel(MAX_DELAYED_CHUNKS);
    let receive = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from_server.read(&mut buffer).await? {
            queue
                .send((Instant::now() + delay, replaced(&buffer[..length], &replacements)))
                .await
                .map_err(io::Error::other)?;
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

fn replaced(chunk: &[u8], replacements: &Replacements) -> Vec<u8> {
    let mut chunk = chunk.to_vec();
    for (from, to) in replacements {
        while let Some(at) = chunk.windows(from.len()).position(|bytes| bytes == from) {
            chunk.splice(at..at + from.len(), to.iter().copied());
        }
    }
    chunk
}
