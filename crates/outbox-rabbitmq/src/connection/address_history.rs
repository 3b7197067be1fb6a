//! Chooses the order in which to try the addresses of a broker's host.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// Remembers which of a host's addresses have failed, to decide which one to try first.
///
/// A hostname may resolve to several nodes. A node that accepts TCP connections but fails the handshake, because it
/// hangs or its certificate has expired, must not prevent failover to the others. An address therefore counts as
/// unverified from the moment it is tried, until [`Self::record_handshake`] is called for it.
#[derive(Debug, Default)]
pub(super) struct AddressHistory {
    /// The unverified addresses, in the order in which to try them again.
    unverified: Vec<SocketAddr>,
}

impl AddressHistory {
    /// Connects to the first address that accepts. The unverified addresses come last, starting with the oldest
    /// failure. Each gets an equal share of `timeout`, so an unreachable address cannot use up the time of the others.
    pub(super) async fn connect_first<T, F: Future<Output = io::Result<T>>>(
        &mut self,
        mut addresses: Vec<SocketAddr>,
        timeout: Duration,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        // Forget the addresses to which the hostname no longer resolves.
        self.unverified.retain(|unverified| addresses.contains(unverified));
        // An address that is not in the list has the position `None`, which sorts first.
        addresses.sort_by_key(|address| self.unverified.iter().position(|unverified| unverified == address));

        let address_count = u32::try_from(addresses.len()).unwrap_or(u32::MAX);
        let share = timeout / address_count.max(1);
        let mut failures_in_attempt = 0;
        let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the hostname resolved to no addresses");

        for address in addresses {
            // Both outcomes below add the address again, at its new position.
            self.unverified.retain(|unverified| *unverified != address);

            let attempt = tokio::time::timeout(share, connect(address)).await;
            match attempt.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => {
                    self.record_reached(address, failures_in_attempt);
                    return Ok(stream);
                }
                Err(error) => {
                    self.unverified.push(address);
                    failures_in_attempt += 1;
                    last_error = error;
                }
            }
        }

        Err(last_error)
    }

    /// Records the address that accepted a TCP connection. It goes in front of those that failed in the same attempt,
    /// which are at the end of the list, because each was appended when it failed.
    ///
    /// Suppose that A times out, and B then connects but has too little time left for its handshake. The next attempt
    /// tries B before A, so that B's handshake gets the whole timeout.
    fn record_reached(&mut self, address: SocketAddr, failures_in_attempt: usize) {
        let from_earlier_attempts = self.unverified.len().saturating_sub(failures_in_attempt);
        self.unverified.insert(from_earlier_attempts, address);
    }

    pub(super) fn record_handshake(&mut self, address: SocketAddr) {
        self.unverified.retain(|unverified| *unverified != address);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    fn addresses() -> Vec<SocketAddr> {
        ["192.0.2.1:5672", "192.0.2.2:5672", "192.0.2.3:5672"].map(|a| a.parse().unwrap()).into()
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_does_not_use_up_the_whole_connect_timeout() {
        let addresses = addresses();
        let connect = |address: SocketAddr| async move {
            if address.ip().to_string().ends_with('3') { Ok(address) } else { std::future::pending().await }
        };
        let mut history = AddressHistory::default();
        let reached = tokio::time::timeout(LIMIT, history.connect_first(addresses.clone(), LIMIT, connect)).await;
        assert_eq!(reached.unwrap().unwrap(), addresses[2]);
        assert!(history.connect_first(addresses[..2].into(), LIMIT, connect).await.is_err());
        assert!(history.connect_first(vec![], LIMIT, connect).await.is_err());
    }

    /// Rotation must not depend on the order of the DNS records, which many resolvers rotate in each response.
    #[tokio::test(start_paused = true)]
    async fn failed_handshake_rotates_to_the_next_address() {
        let [first, second, third] = addresses().try_into().unwrap();
        let mut history = AddressHistory::default();
        let mut next = async |resolved: &[SocketAddr], handshake_succeeds: bool| {
            let reached =
                history.connect_first(resolved.into(), LIMIT, |address| async move { Ok(address) }).await.unwrap();
            if handshake_succeeds {
                history.record_handshake(reached);
            }
            reached
        };
        assert_eq!(next(&[first, second], true).await, first);
        assert_eq!(next(&[first, second], false).await, first, "the last working address is preferred");
        assert_eq!(next(&[second, first], false).await, second);
        assert_eq!(next(&[second, first], false).await, first, "rotation restarts after all were tried");
        assert_eq!(next(&[first, second, third], true).await, third, "an untried address is preferred");
        assert_eq!(next(&[first, second, third], true).await, third, "a working address is kept");
        assert_eq!(next(&[first, second], false).await, second);
        assert_eq!(next(&[first], false).await, first, "the only address is retried");
    }

    #[tokio::test(start_paused = true)]
    async fn address_that_connected_after_another_timed_out_is_tried_first_next_time() {
        let [unreachable, slow, _] = addresses().try_into().unwrap();
        let mut history = AddressHistory::default();
        for first in [unreachable, slow, unreachable] {
            let attempted = RefCell::new(Vec::new());
            let reached = history.connect_first(vec![unreachable, slow], LIMIT, |address| {
                attempted.borrow_mut().push(address);
                async move { if address == slow { Ok(()) } else { std::future::pending().await } }
            });
            reached.await.unwrap();
            assert_eq!(attempted.borrow()[0], first);
        }
    }
}
