//! The health check against a broker that refuses `exchange.declare`.

use outbox_core::Publisher as _;
use outbox_rabbitmq::RabbitMqPublisher;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{new_config, shared_url};

/// Forwards one connection and clears the `passive` flag of each `exchange.declare`.
async fn forward(listener: TcpListener, broker: String) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
    let (mut from_broker, mut to_broker) = TcpStream::connect(broker).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_broker, &mut to_client).await });
    to_broker.write_u64(from_client.read_u64().await?).await?;
    loop {
        let mut frame = vec![0; 7];
        from_client.read_exact(&mut frame).await?;
        frame.resize(8 + u32::from_be_bytes(frame[3..].try_into().unwrap()) as usize, 0);
        from_client.read_exact(&mut frame[7..]).await?;
        if let Some(at) = frame.windows(7).position(|bytes| bytes == b"\x05topic\x01") {
            frame[at + 6] = 0;
        }
        to_broker.write_all(&frame).await?;
    }
}

/// Every RabbitMQ version responds to a non-passive declare of a new `amq.` exchange with `ACCESS_REFUSED`.
#[tokio::test(flavor = "multi_thread")]
async fn health_check_succeeds_when_the_broker_denies_permission_to_declare_the_exchange() {
    let url = shared_url();
    let broker = url.split('/').nth(2).unwrap().rsplit('@').next().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = new_config(url.replace(broker, &listener.local_addr().unwrap().to_string()), "amq.reserved");
    tokio::spawn(forward(listener, broker.to_owned()));
    let publisher = RabbitMqPublisher::connect(config).unwrap();
    for _ in 0..2 {
        publisher.check().await.unwrap();
    }
}
