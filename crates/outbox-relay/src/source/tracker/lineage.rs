//! Finds a subscription's stored positions, including those under its former names. No I/O.
//!
//! A watermark is kept under the subscription's name. That changes if the address is spelt differently or the group
//! gets other topics, although the broker keeps the same subscription. Watermarks are therefore matched by their group.
//!
//! A log's identity tells a new spelling of an address from another broker. Without one, as on Redis, the group
//! decides when the consumer first arrives: on the same server, it exists and has read up to the watermark. The first
//! watermark under the new name records the answer. It copies the former watermark's `log`, or has its own name there.
//!
//! A renamed group is a new subscription at the broker, with watermarks of its own. It starts at the former group's.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::unstable::SubscriptionAddress;
use outbox_core::{Cursor, Log};
use outbox_pg::unstable::{Watermark, Watermarks};

/// The name of a subscription, and those of all the consumer's current ones.
#[derive(Debug)]
pub(in crate::source) struct SubscriptionNames {
    pub(in crate::source) own: String,
    pub(in crate::source) configured: Vec<String>,
}

/// Returns the watermarks of the subscription `names.own`, under its current and former names.
pub(super) fn watermarks_under_all_names<'a>(
    names: &SubscriptionNames,
    watermarks: &'a Watermarks,
    logs: &BTreeMap<String, Log>,
) -> Vec<&'a Watermark> {
    let own = SubscriptionAddress::parse(&names.own);

    // A name with the same group is still another subscription's if the consumer is configured with it too, or if both
    // its address and its log differ.
    let mut other_subscriptions: BTreeSet<&String> =
        names.configured.iter().filter(|name| **name != names.own).collect();
    for watermark in &watermarks.rows {
        let is_elsewhere = !SubscriptionAddress::parse(&watermark.subscription).shares_a_server_with(&own);
        if is_elsewhere && is_of_other_log(watermark, &names.own, watermarks, logs) {
            other_subscriptions.insert(&watermark.subscription);
        }
    }

    watermarks
        .rows
        .iter()
        .filter(|watermark| {
            SubscriptionAddress::parse(&watermark.subscription).has_name_of(&own)
                && !other_subscriptions.contains(&watermark.subscription)
        })
        .collect()
}

/// Returns the subscription's furthest watermark in each partition. A partition can have several, because during a
/// deploy, old replicas advance the watermark under the old name and new replicas that under the new name.
pub(super) fn furthest_watermarks<'a>(
    names: &SubscriptionNames,
    watermarks: &'a Watermarks,
    logs: &BTreeMap<String, Log>,
) -> BTreeMap<&'a str, &'a Watermark> {
    // At the same position, the watermark under the current name wins.
    let rank = |watermark: &Watermark| (watermark.stored_until, watermark.subscription == names.own);

    let mut furthest: BTreeMap<&str, &Watermark> = BTreeMap::new();
    for watermark in watermarks_under_all_names(names, watermarks, logs) {
        if furthest.get(watermark.partition.as_str()).is_none_or(|other| rank(other) < rank(watermark)) {
            furthest.insert(&watermark.partition, watermark);
        }
    }
    furthest
}

/// Returns the furthest watermark in `log` of a subscription that the consumer is not configured with.
pub(super) fn watermark_of_former_group<'a>(
    names: &SubscriptionNames,
    watermarks: &'a Watermarks,
    log: &Log,
) -> Option<&'a Watermark> {
    let own = SubscriptionAddress::parse(&names.own);
    let is_in_log = |watermark: &Watermark| match (&watermark.log, &log.identity) {
        (Some(stored), Some(reported)) => stored == reported,
        _ => SubscriptionAddress::parse(&watermark.subscription).has_source_of(&own),
    };

    let former = watermarks.rows.iter().filter(|row| !names.configured.contains(&row.subscription));
    former.filter(|row| row.partition == log.partition && is_in_log(row)).max_by_key(|row| row.stored_until)
}

/// Whether a group with the name of `own` has watermarks at another address.
pub(super) fn has_watermarks_elsewhere(own: &str, watermarks: &Watermarks) -> bool {
    let own = SubscriptionAddress::parse(own);
    watermarks.rows.iter().any(|watermark| {
        let other = SubscriptionAddress::parse(&watermark.subscription);
        other.has_name_of(&own) && !other.shares_a_server_with(&own)
    })
}

/// Whether the subscription `current` receives what `former` has left unread. It does if it is the same group on the
/// same broker, or another group of the same stream or topics.
pub(in crate::source) fn continues(current: &str, former: &str, watermarks: &[Watermark]) -> bool {
    let current_watermarks: Vec<&Watermark> = watermarks.iter().filter(|row| row.subscription == current).collect();
    let former_watermarks: Vec<&Watermark> = watermarks.iter().filter(|row| row.subscription == former).collect();

    let current = SubscriptionAddress::parse(current);
    let former = SubscriptionAddress::parse(former);
    let is_same_group = current.has_name_of(&former);
    if current.has_source_of(&former) || (is_same_group && current.shares_a_server_with(&former)) {
        return true;
    }

    // Only the watermarks can show that two addresses lead to one broker, so wait for the first one at the new address.
    if current_watermarks.is_empty() {
        return is_same_group && !former_watermarks.is_empty();
    }
    former_watermarks.iter().any(|old| {
        let new = current_watermarks.iter().find(|new| new.partition == old.partition);
        new.is_some_and(|new| new.log == old.log && (old.log.is_some() || is_same_group))
    })
}

/// Whether a watermark from another address is for another log than the one that the subscription `own` reads.
fn is_of_other_log(watermark: &Watermark, own: &str, watermarks: &Watermarks, logs: &BTreeMap<String, Log>) -> bool {
    let Some(log) = logs.get(&watermark.partition) else { return false };
    if let (Some(stored), Some(reported)) = (&watermark.log, &log.identity) {
        return stored != reported;
    }

    match (watermark_under(own, &watermark.partition, watermarks), log.cursor) {
        (Some(own_watermark), _) => own_watermark.log != watermark.log,
        (None, Cursor::Missing(_)) => true,
        (None, Cursor::At(next)) => next < watermark.stored_until,
        // The group is in the middle of a batch, so it was in use before the consumer came to this address.
        (None, Cursor::Unknown) => false,
    }
}

/// Whether `watermark` may be from another server although the group of `own` has reached it. A database that is
/// restored from before a move has lost the watermarks that would show it.
pub(super) fn may_predate_move(watermark: &Watermark, own: &str, watermarks: &Watermarks, log: &Log) -> bool {
    let has_identities = watermark.log.is_some() && log.identity.is_some();
    let is_elsewhere =
        !SubscriptionAddress::parse(&watermark.subscription).shares_a_server_with(&SubscriptionAddress::parse(own));
    let is_undecided =
        is_elsewhere && !has_identities && watermark_under(own, &watermark.partition, watermarks).is_none();

    is_undecided && watermark.server != watermarks.server && log.cursor != Cursor::At(watermark.stored_until)
}

fn watermark_under<'a>(name: &str, partition: &str, watermarks: &'a Watermarks) -> Option<&'a Watermark> {
    watermarks.rows.iter().find(|row| row.subscription == name && row.partition == partition)
}

/// Returns the identity of a partition's log, if the subscriber has reported one.
pub(super) fn identity<'a>(logs: &'a BTreeMap<String, Log>, partition: &str) -> Option<&'a str> {
    logs.get(partition)?.identity.as_deref()
}
