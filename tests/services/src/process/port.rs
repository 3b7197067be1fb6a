//! Allocates and probes loopback ports.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::{Result, ServiceError};

/// The ports for servers. They are below the ephemeral range (from 32768 or 49152), so that an outgoing connection
/// cannot take the port of a killed server before it restarts.
const PORTS: Range<u16> = 12_000..32_000;

/// Port reservations, held until this process exits.
static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

/// Returns a free loopback port and reserves it until this process exits.
///
/// Other callers of this function, in any process, do not get the port even while nothing listens on it. A server can
/// take seconds to bind its port, and reuses it after a restart.
///
/// # Errors
/// Fails if 100 randomly chosen ports are all in use.
pub fn free_port() -> Result<u16> {
    let random = RandomState::new();
    let mut last = None;
    for attempt in 0..100 {
        let step = random.hash_one(attempt) % u64::from(PORTS.end - PORTS.start);
        let port = PORTS.start + u16::try_from(step).unwrap_or(0);
        // Reserve the port before binding it to check that it is free. Otherwise that brief bind could collide with
        // another caller's check of the same port.
        let reserved = reserve(port).and_then(|name| TcpListener::bind(("127.0.0.1", port)).map(|_| name));
        match reserved {
            // A child that another thread is spawning holds a copy of the listener until it executes its program.
            Ok(_) if is_listening(port) => {}
            Ok(name) => {
                RESERVED.lock().unwrap_or_else(PoisonError::into_inner).push(name);
                return Ok(port);
            }
            Err(error) => last = Some(error),
        }
    }
    let last = last.unwrap_or_else(|| std::io::ErrorKind::AddrInUse.into());
    Err(ServiceError::with_context("no free port on 127.0.0.1", last))
}

/// Reserves a TCP port by binding the UDP port of the same number, which the kernel releases when the process exits.
fn reserve(port: u16) -> std::io::Result<UdpSocket> {
    UdpSocket::bind(("127.0.0.1", port))
}

/// Whether this loopback port accepts TCP connections.
#[must_use]
pub fn is_listening(port: u16) -> bool {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    TcpStream::connect_timeout(&address, Duration::from_millis(500)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_port_stays_reserved_while_nothing_listens_on_it() {
        let port = free_port().unwrap();
        assert!(!is_listening(port));
        assert_eq!(reserve(port).unwrap_err().kind(), std::io::ErrorKind::AddrInUse);
    }
}
