//! Finds the single outbox that `--outbox`, a route or a dead letter refers to.
//!
//! A search that returns `None` singles out no outbox. The command then runs as it does without `--outbox`, which for
//! most commands means on the default outbox. That is the main outbox, if there is one.

use outbox_core::EventId;

use super::discover::{self, Discovered};
use super::selection::{NO_OTHER_OUTBOXES, Selection};
use crate::admin::ErrorCode;
use crate::admin::escape::{excerpt, one_line};
use crate::admin::failure::CommandError;
use crate::admin::failure::problem::nearest;
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};

/// The target of this module's logs. Users can filter by it, so it does not follow the module's path.
const LOG_TARGET: &str = "outbox_relay::cli::selection";

/// Finds the outbox that `--outbox` names. The first match wins:
///
/// 1. a configured outbox with this name, which is found without connecting;
/// 2. a tenant or recorded queue with this name;
/// 3. a configured consumer with this name;
/// 4. any other consumer, by its schema.
pub(super) async fn by_name(settings: &Settings, name: &str) -> Result<Outbox, CommandError> {
    if let Some(outbox) = configured(settings).find(|outbox| outbox.name == name) {
        return Ok(outbox.clone());
    }

    let all = Selection::unrestricted(settings);
    let discovered = all.discover().await;
    if let Some(outbox) = find_discovered(&discovered, name)? {
        return Ok(outbox.clone());
    }

    if let Some(outbox) = configured(settings).find(|outbox| has_consumer_named(outbox, name)) {
        return Ok(outbox.clone());
    }

    let recorded = discover::recorded_consumers(settings).await.unwrap_or_else(|error| {
        tracing::warn!(target: LOG_TARGET, "cannot look for a Rust consumer: {error}");
        Vec::new()
    });
    match find_consumer_by_schema(settings, &recorded, name) {
        Some(outbox) => Ok(outbox.clone()),
        None if all.is_all_tenants() => Err(unknown_tenant(name, &discovered, &recorded)),
        None => Err(unknown_outbox(name, &discovered, &recorded)),
    }
}

/// The configured outboxes that can be selected. The template from which the tenants take their routes cannot.
fn configured(settings: &Settings) -> impl Iterator<Item = &Outbox> {
    settings.outboxes.iter().filter(|outbox| !outbox.is_tenant())
}

/// Fails if the name is that of a tenant with invalid settings.
fn find_discovered<'a>(discovered: &'a Discovered, name: &str) -> Result<Option<&'a Outbox>, CommandError> {
    if let Some(outbox) = discovered.outboxes.iter().find(|outbox| outbox.name == name) {
        return Ok(Some(outbox));
    }

    match discovered.invalid.iter().find(|tenant| tenant.name == name) {
        Some(tenant) => Err(CommandError::Failed(format!("outbox `{}`: {}", excerpt(name), tenant.problem))),
        None => Ok(None),
    }
}

fn has_consumer_named(outbox: &Outbox, name: &str) -> bool {
    outbox.consumer().is_some_and(|consumer| consumer.name == name)
}

/// Finds a consumer's outbox, which is named after its schema. Both `billing` and `consumer_billing` find the schema
/// `consumer_billing`.
fn find_consumer_by_schema<'a>(settings: &'a Settings, recorded: &'a [Outbox], name: &str) -> Option<&'a Outbox> {
    let schema = format!("consumer_{name}");

    // An operator can point `database.schema` at a consumer's schema, so search the configured outboxes too.
    configured(settings).chain(recorded).find(|outbox| outbox.name == name || outbox.name == schema)
}

/// The error for an unknown name if there are tenants, which can be too many to list.
fn unknown_tenant(name: &str, discovered: &Discovered, recorded: &[Outbox]) -> CommandError {
    // The tenant may be missing only because discovery failed.
    if let Some(error) = discovered.errors.first() {
        return CommandError::Failed(format!("discovery failed: {error}"));
    }

    match nearest(name, names(discovered, recorded)) {
        Some(similar) => no_such_outbox(name, &format!("did you mean `{}`?", one_line(similar))),
        None => no_such_outbox(name, "`outbox-relay status` lists them"),
    }
}

fn unknown_outbox(name: &str, discovered: &Discovered, recorded: &[Outbox]) -> CommandError {
    let known = names(discovered, recorded);

    // With a single outbox there is nothing to choose from, so say that instead of listing it.
    if known.len() == 1 {
        return CommandError::Usage(format!("--outbox: {NO_OTHER_OUTBOXES}, and no consumer was found"));
    }
    no_such_outbox(name, &format!("the outboxes are {}", known.join(", ")))
}

fn names<'a>(discovered: &'a Discovered, recorded: &'a [Outbox]) -> Vec<&'a str> {
    discovered.outboxes.iter().chain(recorded).map(|outbox| outbox.name.as_str()).collect()
}

fn no_such_outbox(name: &str, hint: &str) -> CommandError {
    CommandError::Usage(format!("--outbox: there is no outbox `{}`; {hint}", excerpt(name)))
}

/// Finds the configured outbox that has this route. If none has it, the command itself reports the unknown route.
pub(super) fn by_route(settings: &Settings, route: &str) -> Result<Option<Outbox>, CommandError> {
    // All tenants have the same routes.
    if settings.tenant_discovery.is_some() {
        return Ok(None);
    }

    let owners: Vec<&Outbox> = settings.outboxes.iter().filter(|outbox| outbox.has_route(route)).collect();
    match owners[..] {
        [] => Ok(None),
        [owner] => Ok(Some(owner.clone())),
        // The command acts on the main outbox by default, so it means the same as in a file without consumers.
        [first, ..] if matches!(first.kind, OutboxKind::Main) => Ok(None),
        _ => {
            let names = owners.iter().map(|outbox| outbox.name.as_str()).collect::<Vec<_>>().join(", ");
            Err(CommandError::Usage(format!("--outbox NAME is required, because these have the route: {names}")))
        }
    }
}

/// Like [`by_route`], but also finds the route of a recorded queue.
///
/// If a destination no longer has `queue = true`, its former queue may still be paused, so `resume` must find it.
/// `pause` must not, because pausing that queue would not stop the destination.
pub(super) async fn by_route_to_resume(settings: &Settings, route: &str) -> Result<Option<Outbox>, CommandError> {
    if !may_be_former_queue(settings, route) {
        return by_route(settings, route);
    }

    // After any error the list may lack the queue.
    let Discovered { outboxes, errors, .. } = Selection::unrestricted(settings).discover().await;
    if let Some(error) = errors.last() {
        return Err(CommandError::Failed(error.clone()));
    }

    Ok(outboxes.into_iter().find(|outbox| outbox.has_route(route)))
}

/// A queue's route has the name of its destination. So a name that only a destination has may be that of its former
/// queue. Tenants have no queues.
fn may_be_former_queue(settings: &Settings, name: &str) -> bool {
    let is_route = settings.outboxes.iter().any(|outbox| outbox.has_route(name));
    let is_destination = settings.outboxes_except_queues().any(|outbox| outbox.destination(name).is_some());
    settings.tenant_discovery.is_none() && is_destination && !is_route
}

/// Finds the first outbox that has this dead letter. Tenants are not searched, and an outbox that cannot be read counts
/// as not having it.
pub(super) async fn by_dead_letter(settings: &Settings, id: EventId) -> Option<Outbox> {
    let all = Selection::unrestricted(settings);
    if all.is_all_tenants() {
        return None;
    }

    let outboxes = all.discover_readable().await.outboxes;

    // Without a dead letter, select the outbox in which the event is blocked, so that the error leads there.
    let mut blocked_in = None;
    for outbox in outboxes {
        let mut admin = for_admin::admin_for_operator(&outbox);
        // `Box::pin` keeps the large future off the stack.
        let Err(error) = Box::pin(admin.read_whole_dead_letter(id)).await else { return Some(outbox) };
        if error.code == ErrorCode::NotFound && Box::pin(admin.is_blocked(id)).await.unwrap_or(false) {
            blocked_in = blocked_in.or(Some(outbox));
        }
    }
    blocked_in
}
