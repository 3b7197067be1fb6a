//! Tests the RabbitMQ launcher with a real broker.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use outbox_services::process::{HANG_GUARD, wait_until};
use outbox_services::rabbitmq::RabbitMq;
use outbox_services::require;

/// Whether the broker responds to the AMQP protocol header in time.
fn responds(port: u16, within: Duration) -> bool {
    let send = || -> std::io::Result<()> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(within))?;
        socket.write_all(b"AMQP\x00\x00\x09\x01")?;
        socket.read_exact(&mut [0])
    };
    send().is_ok()
}

/// Calls the management API and returns the response. `rabbitmqctl` would use seconds of CPU time per call.
fn api(broker: &RabbitMq, request: &str) -> String {
    let url = broker.management_url();
    let address = url.split_once('@').map_or(&*url, |(_, address)| address);
    let send = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect(address)?;
        write!(socket, "{request} HTTP/1.0\r\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\nContent-Length: 0\r\n\r\n")?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        Ok(response)
    };
    // After a start, the management plugin responds with 500 until it has collected its first statistics.
    let mut response = String::new();
    let ready = wait_until(HANG_GUARD, || {
        response = send().unwrap_or_default();
        response.get(8..10) == Some(" 2")
    });
    assert!(ready, "{response}");
    response
}

#[test]
#[ignore = "runs with --full"]
fn node_supports_pause_memory_alarm_and_kill_and_cleans_up_on_drop() {
    let mut broker = require("amqp", RabbitMq::start());
    let port = broker.port();
    assert!(responds(port, HANG_GUARD));
    broker.pause().unwrap();
    assert!(!responds(port, Duration::from_millis(300)));
    broker.resume().unwrap();
    assert!(responds(port, HANG_GUARD));

    let alarmed = |broker: &RabbitMq| api(broker, "GET /api/nodes").contains("\"mem_alarm\":true");
    assert!(!alarmed(&broker));
    broker.block_memory().unwrap();
    assert!(wait_until(HANG_GUARD, || alarmed(&broker)));
    broker.unblock_memory().unwrap();
    assert!(wait_until(HANG_GUARD, || !alarmed(&broker)));

    api(&broker, "PUT /api/vhosts/kept");
    broker.kill9().unwrap();
    assert!(!responds(port, Duration::from_millis(100)));
    assert!(broker.pause().is_err(), "a killed node cannot be paused");
    broker.start_again().unwrap();
    assert!(responds(port, HANG_GUARD));
    assert!(api(&broker, "GET /api/vhosts").contains("\"kept\""));

    let process = broker.process().unwrap();
    let log = broker.log();
    drop(broker);
    assert!(!process.is_alive());
    assert!(!log.exists());
}
