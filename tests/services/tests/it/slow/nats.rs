//! Tests the NATS launcher with real servers.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use outbox_services::nats::{Nats, Options, Version};
use outbox_services::process::HANG_GUARD;
use outbox_services::require;

/// Sends `CONNECT` and `PING` and returns the first response line, or `None` on failure or timeout. `login` holds extra
/// `CONNECT` fields for a server that requires authentication.
fn ping(port: u16, login: &str, within: Duration) -> Option<String> {
    let request = || -> std::io::Result<String> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(within))?;
        let mut lines = BufReader::new(socket.try_clone()?).lines();
        let mut next = || lines.next().unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into()));
        next()?;
        (&socket).write_all(format!("CONNECT {{\"verbose\":false{login}}}\r\nPING\r\n").as_bytes())?;
        // Skip further `INFO` lines, which the server may send at any time.
        loop {
            let line = next()?;
            if !line.starts_with("INFO ") {
                return Ok(line);
            }
        }
    };
    request().ok()
}

#[test]
fn new_and_old_nats_support_pause_kill_and_reload_and_clean_up_on_drop() {
    for line in [Version::New, Version::Old] {
        let mut server = require("nats", Nats::start(line));
        let (port, pong) = (server.port(), Some("PONG".to_owned()));
        assert_eq!(ping(port, "", HANG_GUARD), pong);
        server.pause().unwrap();
        assert_eq!(ping(port, "", Duration::from_millis(300)), None);
        server.resume().unwrap();
        assert_eq!(ping(port, "", HANG_GUARD), pong);

        server.kill9().unwrap();
        assert_eq!(ping(port, "", Duration::from_millis(100)), None);
        assert!(server.pause().is_err(), "a killed server cannot be paused");
        server.start_again().unwrap();
        assert_eq!((server.port(), ping(port, "", HANG_GUARD)), (port, pong.clone()));

        server.reload("authorization { user: u, password: p }\n").unwrap();
        assert!(ping(port, "", HANG_GUARD).unwrap().contains("Authorization Violation"));
        assert_eq!(ping(port, ",\"user\":\"u\",\"pass\":\"p\"", HANG_GUARD), pong);
        assert!(server.reload("nonsense {").is_err(), "an invalid configuration must be rejected");

        let (process, dir) = (server.process().unwrap(), server.dir().to_owned());
        drop(server);
        assert!(!process.is_alive());
        assert!(!dir.exists());
    }
}

#[test]
fn invalid_configuration_is_reported_in_start_error() {
    let options = Options { extra: "no_such_key: 1\n".to_owned(), ..Options::default() };
    let started = Nats::start_with(Version::New, options);
    require("nats", outbox_services::nats::Binary::find(Version::New));
    let text = started.unwrap_err().to_string();
    assert!(text.contains("no_such_key"), "{text}");
}
