//! The addresses through which the publishers reach a cluster.

use std::time::Duration;

use crate::Outcome;
use crate::delay::DelayProxy;

/// Each node's port and its proxy. The default has none, so publishers connect directly.
#[derive(Debug, Default)]
pub(super) struct Front(Vec<(u16, DelayProxy)>);

impl Front {
    pub(super) async fn distant(ports: Vec<u16>, advertised: fn(u16) -> Vec<u8>, delay: Duration) -> Outcome<Self> {
        let proxies = DelayProxy::start_for_cluster(&ports, advertised, delay).await?;
        Ok(Self(ports.into_iter().zip(proxies).collect()))
    }

    /// Replaces the nodes' ports in URLs or addresses with those of their proxies.
    pub(super) fn of(&self, addresses: &str) -> String {
        let mut addresses = addresses.to_owned();
        for (port, proxy) in &self.0 {
            addresses = addresses.replace(&format!(":{port}"), &format!(":{}", proxy.address().port()));
        }
        addresses
    }
}
