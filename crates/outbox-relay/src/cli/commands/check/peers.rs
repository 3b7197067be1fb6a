//! Compares the configured destinations with those of the relays that are running.

use outbox_core::unstable::{STDOUT_ADDRESS, address_difference, fan_out_address};

use crate::admin::AdminService;
use crate::admin::check::{Finding, Grade};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::brokers;
use crate::cli::settings::{Outbox, RouteSettings};

/// Warns about each route on which a relay with this configuration would stand by. That is no error, because a
/// deliberate change of address starts that way.
pub(super) async fn check(admin: &mut AdminService, outbox: &Outbox) -> Result<Vec<Finding>, CommandError> {
    // The outbox's own checks report a failure to read it.
    let routing = admin.read_routing().await.unwrap_or_default();

    let mut findings = Vec::new();
    for route in &outbox.routes {
        let name = &route.config.name;
        let owners = routing.members.iter().filter(|member| member.route == *name && !member.buckets.is_empty());
        let active: Vec<&str> = owners.filter_map(|member| member.address.as_deref()).collect();
        if active.is_empty() {
            continue;
        }

        if let Some(own) = address(outbox, route).await?
            && let Some(other) = active.into_iter().find(|address| *address != own)
        {
            let until = if own == STDOUT_ADDRESS { "" } else { " until they have stopped" };
            let text = format!(
                "the running relays have another destination, so this one would stand by{until}: {}; if both are the \
                 same destination, give the route the same `destination_id` on every relay",
                address_difference(name, &own, other)
            );
            findings.push(Finding::new("config", Grade::Warning, one_line(&text)));
        }
    }
    Ok(findings)
}

/// Returns the address that a relay would state for the route.
async fn address(outbox: &Outbox, route: &RouteSettings) -> Result<Option<String>, CommandError> {
    if let Some(id) = &route.config.destination_id {
        return Ok(Some(id.clone()));
    }

    // Only the route of its queue publishes to a queued destination.
    let direct = route.destinations.iter().filter(|destination| outbox.is_queue() || !destination.is_queued);
    let publishers = brokers::connect(direct)?;

    let mut addresses = Vec::new();
    for publisher in publishers {
        addresses.push(publisher.address());
        publisher.close().await;
    }
    Ok(fan_out_address(addresses))
}
