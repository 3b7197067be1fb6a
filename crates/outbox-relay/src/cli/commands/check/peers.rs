//! Compares the configured destinations with those of the relays that are running.

use outbox_core::Routes;
use outbox_core::unstable::fan_out_address;

use crate::admin::AdminService;
use crate::admin::check::{Finding, Grade};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::brokers;
use crate::cli::settings::{Outbox, RouteSettings};

/// Warns about each route on which a relay with this configuration would stand by. That is no error, because a
/// deliberate change of address starts that way.
pub(super) async fn check(admin: &mut AdminService, outbox: &Outbox) -> Vec<Finding> {
    // The outbox's own checks report a failure to read it, and configuration loading reports invalid routes.
    let Ok(destinations) = admin.read_destinations().await else { return Vec::new() };
    let filters = outbox.routes.iter().map(|route| (&route.config.name, route.config.filter.clone()));
    let Ok(routes) = Routes::new(filters) else { return Vec::new() };

    let mut findings = Vec::new();
    for route in &outbox.routes {
        let Some(selection) = routes.selection(&route.config.name) else { continue };
        // The checks of the brokers report a publisher that cannot be built.
        let Ok(own) = address(outbox, route).await else { continue };

        let text = if let Some(reason) = destinations.why_barred(&selection, own.as_deref()) {
            format!("this relay would stand by: {reason}")
        } else if let Some(difference) = destinations.difference(selection.name(), own.as_deref()) {
            format!(
                "the running relays have another destination, so this one would stand by until they have stopped: \
                 {difference}; if both are the same destination, give the route the same `destination_id` on every relay"
            )
        } else {
            continue;
        };
        findings.push(Finding::new("config", Grade::Warning, one_line(&text)));
    }
    findings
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
