//! Loopback mocks of a managed Kafka service and its OAuth token endpoint.

use std::io;
use std::sync::{Arc, Mutex};

use krafka::testing::FakeBroker;
use outbox_kafka::KafkaConfig;
use outbox_testkit::certificates::{Authority, Validity};
use outbox_testkit::kafka_gateway::Gateway;
use tempfile::NamedTempFile;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::tls::acceptor;

const SASL_HANDSHAKE: i16 = 17;
const SASL_AUTHENTICATE: i16 = 36;
const DESCRIBE_CLUSTER: i16 = 60;

type Transcript = Arc<Mutex<String>>;

/// A fake broker behind a TLS listener that accepts every SASL login and denies `DescribeCluster`.
pub(crate) struct Managed {
    pub(crate) broker: FakeBroker,
    pub(crate) address: String,
    pub(crate) ca_file: NamedTempFile,
    tls: TlsAcceptor,
    transcript: Transcript,
    gateway: Gateway,
    tasks: JoinSet<()>,
}

impl Managed {
    pub(crate) async fn start() -> Self {
        let broker = FakeBroker::start().await.unwrap();
        assert!(broker.create_topic("orders", 1));
        let (authority, ca_file) = (Authority::new(), NamedTempFile::new().unwrap());
        std::fs::write(&ca_file, authority.pem()).unwrap();
        let tls = acceptor(&authority.issue("127.0.0.1", Validity::Valid), None);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let gateway = Gateway::start(&broker.bootstrap_servers(), &address).await.unwrap();
        let mut mock =
            Self { broker, address, ca_file, tls, transcript: Arc::default(), gateway, tasks: JoinSet::new() };
        let upstream = mock.gateway.address.clone();
        mock.listen(listener, move |client, transcript| serve_kafka(client, upstream.clone(), transcript));
        mock
    }

    pub(crate) fn config(&self) -> KafkaConfig {
        KafkaConfig::new(&self.address).with_topic("orders").with_ca_file(self.ca_file.path())
    }

    /// Starts a token endpoint with a fixed response and returns its URL.
    pub(crate) async fn token_endpoint(&mut self, status: u16, body: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/token", listener.local_addr().unwrap());
        self.listen(listener, move |client, transcript| serve_token(client, status, body, transcript));
        url
    }

    /// Asserts that each text occurred in a SASL or token request.
    pub(crate) fn assert_received(&self, expected: &[&str]) {
        let transcript = self.transcript.lock().unwrap().clone();
        for text in expected {
            assert!(transcript.contains(text), "{text:?} is not in {transcript:?}");
        }
    }

    fn listen<F>(
        &mut self,
        listener: TcpListener,
        serve: impl Fn(TlsStream<TcpStream>, Transcript) -> F + Send + 'static,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (tls, transcript) = (self.tls.clone(), Arc::clone(&self.transcript));
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                if let Ok(client) = tls.accept(socket).await {
                    connections.spawn(serve(client, Arc::clone(&transcript)));
                }
            }
        });
    }
}

async fn serve_kafka(mut client: TlsStream<TcpStream>, upstream: String, transcript: Transcript) -> io::Result<()> {
    let mut broker = TcpStream::connect(upstream).await?;
    loop {
        let request = read_frame(&mut client).await?;
        let body: &[u8] = match i16::from_be_bytes([request[0], request[1]]) {
            // Version 1: no error, no mechanism list.
            SASL_HANDSHAKE => &[0; 6],
            // Version 1: no error, empty message and challenge, unlimited session.
            SASL_AUTHENTICATE => &[0; 16],
            // Version 0: CLUSTER_AUTHORIZATION_FAILED (31), empty cluster ID and broker list.
            DESCRIBE_CLUSTER => &[0, 0, 0, 0, 0, 0, 31, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0],
            _ => {
                write_frame(&mut broker, &request).await?;
                write_frame(&mut client, &read_frame(&mut broker).await?).await?;
                continue;
            }
        };
        transcript.lock().unwrap().push_str(&String::from_utf8_lossy(&request));
        let correlation_id = &request[4..8];
        write_frame(&mut client, &[correlation_id, body].concat()).await?;
    }
}

async fn serve_token(
    mut client: TlsStream<TcpStream>,
    status: u16,
    body: &'static str,
    transcript: Transcript,
) -> io::Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(client.read_u8().await?));
    }
    let lowercase = head.to_ascii_lowercase();
    let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut form = vec![0_u8; length.parse().unwrap()];
    client.read_exact(&mut form).await?;
    transcript.lock().unwrap().push_str(&format!("{head}{}", String::from_utf8_lossy(&form)));
    let response = format!("HTTP/1.1 {status} Mock\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    client.write_all(response.as_bytes()).await?;
    client.shutdown().await
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut frame = vec![0; usize::try_from(length).unwrap()];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).unwrap().to_be_bytes();
    stream.write_all(&[length.as_slice(), frame].concat()).await?;
    stream.flush().await
}
