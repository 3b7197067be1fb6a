//! Lets a test put its own proxy in front of a Kafka broker.
//!
//! After bootstrapping, a Kafka client connects to the address that the broker advertises, bypassing any proxy. The
//! gateway sits between the proxy and the broker and replaces that address in responses with the proxy's.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// A TCP forwarder to one broker. It stops accepting connections when dropped.
#[derive(Debug)]
pub struct Gateway {
    /// The listen address, as `host:port`.
    pub address: String,
    rewriter: Arc<Rewriter>,
    accepting: JoinHandle<()>,
}

impl Gateway {
    /// Forwards to `broker`, which then appears to advertise `advertised`. Both are `host:port`.
    ///
    /// # Errors
    /// An address is invalid, or no loopback port is free.
    pub async fn start(broker: &str, advertised: &str) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let rewriter = Arc::new(Rewriter {
            broker: broker.to_owned(),
            from: endpoint(broker)?,
            to: endpoint(advertised)?,
            largest_request: AtomicU32::new(0),
        });
        let shared = Arc::clone(&rewriter);
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let rewriter = Arc::clone(&shared);
                tokio::spawn(async move { rewriter.serve(client).await });
            }
        });
        Ok(Self { address, rewriter, accepting })
    }

    /// The size of the largest request so far, in bytes.
    #[must_use]
    pub fn largest_request(&self) -> u32 {
        self.rewriter.largest_request.load(Ordering::Relaxed)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

#[derive(Debug)]
struct Rewriter {
    broker: String,
    from: Vec<u8>,
    to: Vec<u8>,
    largest_request: AtomicU32,
}

impl Rewriter {
    async fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let mut broker = TcpStream::connect(&self.broker).await?;
        client.set_nodelay(true)?;
        broker.set_nodelay(true)?;
        let (mut from_client, to_client) = client.split();
        let (from_broker, mut to_broker) = broker.split();
        let requests = async {
            while let Ok(length) = from_client.read_u32().await {
                self.largest_request.fetch_max(length, Ordering::Relaxed);
                let mut frame = length.to_be_bytes().to_vec();
                (&mut from_client).take(length.into()).read_to_end(&mut frame).await?;
                to_broker.write_all(&frame).await?;
            }
            to_broker.shutdown().await
        };
        tokio::try_join!(requests, self.forward_responses(from_broker, to_client)).map(drop)
    }

    /// Runs until either connection closes.
    async fn forward_responses(&self, mut broker: ReadHalf<'_>, mut client: WriteHalf<'_>) -> io::Result<()> {
        loop {
            let length = broker.read_u32().await?;
            let mut response = vec![0_u8; length as usize];
            broker.read_exact(&mut response).await?;
            if let Some(at) = response.windows(self.from.len()).position(|bytes| bytes == self.from.as_slice()) {
                response = [&response[..at], self.to.as_slice(), &response[at + self.from.len()..]].concat();
            }
            let length = u32::try_from(response.len()).map_err(io::Error::other)?.to_be_bytes();
            let frame = [length.as_slice(), response.as_slice()].concat();
            client.write_all(&frame).await?;
        }
    }
}

/// Encodes `host:port` as Kafka responses do: the host prefixed with its length plus one, then a 32-bit port.
fn endpoint(address: &str) -> io::Result<Vec<u8>> {
    let (host, port) = address.rsplit_once(':').ok_or_else(|| io::Error::other("the address has no port"))?;
    // The length prefix is a varint. Only values up to 127, which take one byte, are supported here.
    let mut bytes = i8::try_from(host.len() + 1).map_err(io::Error::other)?.to_be_bytes().to_vec();
    bytes.extend_from_slice(host.as_bytes());
    bytes.extend(port.parse::<i32>().map_err(io::Error::other)?.to_be_bytes());
    Ok(bytes)
}
