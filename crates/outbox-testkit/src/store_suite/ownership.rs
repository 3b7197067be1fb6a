//! Checks of leases, fencing tokens, takeover and release.

use std::collections::BTreeMap;
use std::sync::Arc;

use outbox_core::{
    Acquisition, Buckets, Change, Claimed, Condition, Ownership, ReadRequest, Renewal, RouteReport, Selection,
    Standing, Store, WriteBack, WriteBackStatus,
};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::{
    LEASE, ROUTE, StoreHarness, acquire, event, event_ids, forward, open, read, read_all, reader, settle, try_acquire,
};

/// Eight relays rebalance concurrently. No bucket ever has two owners, every bucket ends up owned, and tokens increase
/// with each change of owner.
pub async fn concurrent_rebalance_keeps_one_owner_per_bucket(harness: &dyn StoreHarness) {
    let barrier = Arc::new(Barrier::new(8));
    let mut joining = JoinSet::new();
    for _ in 0..8 {
        let (relay, barrier) = (harness.relay().await, Arc::clone(&barrier));
        joining.spawn(async move {
            barrier.wait().await;
            let ownership = join(&*relay).await;
            (relay, ownership)
        });
    }
    let mut members = joining.join_all().await;
    assert_disjoint(&members);
    harness.age_relays(ROUTE).await;
    let mut tokens: BTreeMap<u16, (Uuid, i64)> = BTreeMap::new();
    for _ in 0..10 {
        let mut rebalancing = JoinSet::new();
        for (relay, ownership) in members {
            rebalancing.spawn(async move {
                let ownership = rebalance(&*relay, ownership).await;
                (relay, ownership)
            });
        }
        members = rebalancing.join_all().await;
        assert_disjoint(&members);
        for (_, Ownership { owner, tokens: held, .. }) in &members {
            for (bucket, token) in held {
                let (before, last) = tokens.insert(*bucket, (*owner, *token)).unwrap_or((*owner, *token));
                assert!(*token > last || (*token == last && *owner == before), "bucket {bucket}: {last}, then {token}");
            }
        }
    }
    let shares: Vec<usize> = members.iter().map(|(_, ownership)| ownership.tokens.len()).collect();
    assert_eq!(shares, [8; 8], "64 buckets and 8 relays");
}

fn assert_disjoint(members: &[(Arc<dyn Store>, Ownership)]) {
    let owned: usize = members.iter().map(|(_, ownership)| ownership.tokens.len()).sum();
    let all = members.iter().fold(Buckets::NONE, |all, (_, ownership)| all.union(ownership.buckets()));
    assert_eq!(owned, all.len(), "a bucket has two owners: {members:?}");
}

/// Joins the route. The returned ownership may have no buckets.
async fn join(store: &dyn Store) -> Ownership {
    match store.acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default()).await.expect("acquire failed") {
        Acquisition::Owned(ownership) => ownership,
        other => panic!("the relay did not join: {other:?}"),
    }
}

async fn standing(store: &dyn Store, ownership: &Ownership) -> Standing {
    match store.renew(ownership, &Condition::default(), &RouteReport::default()).await.expect("renew failed") {
        Renewal::Held { standing, .. } => standing,
        Renewal::Lost => panic!("lease lost: {ownership:?}"),
    }
}

/// Rebalances like an idle engine: releases buckets above the relay's share, or acquires buckets up to it.
async fn rebalance(store: &dyn Store, ownership: Ownership) -> Ownership {
    let Standing { share, .. } = standing(store, &ownership).await;
    let surplus: Buckets = ownership.buckets().iter().skip(share).collect();
    if !surplus.is_empty() {
        store.give_back(&ownership, surplus).await.expect("give_back failed");
        return ownership.only(ownership.buckets().difference(surplus));
    }
    match store.take_more(&ownership).await.expect("take_more failed") {
        Acquisition::Owned(now) => now,
        other => panic!("{other:?}"),
    }
}

/// Buckets are rebalanced when a relay joins or leaves, and each relay learns the member count and its share.
pub async fn buckets_are_balanced_across_relays(harness: &dyn StoreHarness) {
    let (first, second, third) = (harness.relay().await, harness.relay().await, harness.relay().await);
    let mut a = join(&*first).await;
    assert_eq!(standing(&*first, &a).await, Standing { relays: 1, share: 64, free: 0 });
    assert_eq!(a.buckets(), Buckets::ALL);
    let mut b = join(&*second).await;
    let mut c = join(&*third).await;
    assert!(b.tokens.is_empty() && c.tokens.is_empty());
    harness.age_relays(ROUTE).await;
    assert_eq!(
        standing(&*first, &a).await,
        Standing { relays: 3, share: 22, free: 0 },
        "the oldest gets the remainder"
    );
    assert_eq!(standing(&*third, &c).await, Standing { relays: 3, share: 21, free: 0 });
    a = rebalance(&*first, a).await;
    assert_eq!(standing(&*second, &b).await, Standing { relays: 3, share: 21, free: 42 });
    (b, c) = (rebalance(&*second, b).await, rebalance(&*third, c).await);
    assert_eq!([&a, &b, &c].map(|ownership| ownership.tokens.len()), [22, 21, 21]);
    second.release(&b).await.expect("release failed");
    assert_eq!(standing(&*first, &a).await, Standing { relays: 2, share: 32, free: 21 });
    (a, c) = (rebalance(&*first, a).await, rebalance(&*third, c).await);
    assert_eq!([&a, &c].map(|ownership| ownership.tokens.len()), [32, 32]);
    assert_eq!(a.buckets().union(c.buckets()), Buckets::ALL);
}

/// A relay that has just joined gets no buckets and does not reduce the other relays' shares, unless it is the only
/// relay. A relay in a crash loop therefore cannot take buckets from healthy ones.
pub async fn new_relay_takes_no_buckets_from_established_relay(harness: &dyn StoreHarness) {
    let (first, second) = (harness.relay().await, harness.relay().await);
    let mut a = join(&*first).await;
    harness.age_relays(ROUTE).await;
    for relays in 2..6 {
        let short_lived = join(&*harness.relay().await).await;
        assert!(short_lived.tokens.is_empty());
        assert_eq!(standing(&*first, &a).await, Standing { relays, share: 64, free: 0 });
    }
    let some: Buckets = (0..10).collect();
    first.give_back(&a, some).await.expect("give_back failed");
    a = a.only(Buckets::ALL.difference(some));
    let b = join(&*second).await;
    assert!(b.tokens.is_empty(), "free buckets are reserved for the established relay");
    assert_eq!(standing(&*second, &b).await, Standing { relays: 6, share: 0, free: 10 });
    a = rebalance(&*first, a).await;
    assert_eq!(a.buckets(), Buckets::ALL);
    first.release(&a).await.expect("release failed");
    let b = rebalance(&*second, b).await;
    assert_eq!(b.buckets(), Buckets::ALL, "the only relay must own every bucket");
    join(&*first).await;
    assert_eq!(standing(&*second, &b).await.share, 64);
}

/// Another relay can acquire a released bucket, with a newer fencing token. The former owner's writes are then rejected
/// for that bucket only. A delayed repeat of its release has no effect, even after it reacquires the bucket.
pub async fn released_buckets_are_acquirable_and_fence_former_owner(harness: &dyn StoreHarness) {
    harness.insert((0..200).map(|number| event(&number.to_string(), 1)).collect()).await;
    let (first, before, mut lane) = reader(harness).await;
    let events = read_all(&mut *lane).await;
    let second = harness.relay().await;
    let joined = join(&*second).await;
    let given: Buckets = (0..32).collect();
    first.give_back(&before, given).await.expect("give_back failed");
    let kept = before.only(Buckets::ALL.difference(given));
    let Acquisition::Owned(now) = second.take_more(&joined).await.expect("take_more failed") else { panic!() };
    assert_eq!(now.buckets(), given);
    assert!(now.tokens.iter().all(|(bucket, token)| token > &before.tokens[bucket]), "{before:?}, then {now:?}");

    first.give_back(&before, given).await.expect("a delayed release must not fail");
    assert_eq!(standing(&*second, &now).await.free, 0);
    second.give_back(&now, given).await.expect("give_back failed");
    let Acquisition::Owned(again) = second.take_more(&joined).await.expect("take_more failed") else { panic!() };
    second.give_back(&now, given).await.expect("a delayed release must not fail");
    assert_eq!(standing(&*second, &again).await.free, 0, "a stale release must not free reacquired buckets");

    let (theirs, ours): (Vec<_>, Vec<_>) = events.iter().partition(|event| given.contains(event.bucket));
    let changes = [change(theirs[0], Change::Dead), change(ours[0], Change::Dead)];
    let (done, fenced) = (WriteBackStatus::Done, WriteBackStatus::Fenced);
    assert_eq!(first.write_back(&before, &changes).await.expect("write_back failed"), [fenced, done]);
    let changes = [change(theirs[1], Change::Dead), change(ours[1], Change::Dead)];
    assert_eq!(first.write_back(&kept, &changes).await.expect("write_back failed"), [fenced, done]);
    assert_eq!(second.write_back(&again, &changes[..1]).await.expect("write_back failed"), [done]);
}

/// A lane returns only the events of its buckets. After gaining buckets, it reads them from the lowest ID, in order,
/// without repeating events that the relay still holds.
pub async fn acquired_bucket_is_read_from_the_start(harness: &dyn StoreHarness) {
    let inserted = harness.insert((0..300).map(|number| event(&(number % 100).to_string(), number)).collect()).await;
    let store = harness.relay().await;
    let ownership = acquire(&*store).await;
    let all = read_all(&mut *open(&*store, &ownership).await).await;
    assert_eq!(event_ids(&all), inserted);
    let some: Buckets = (0..40).collect();
    let mut lane = open(&*store, &ownership.only(some)).await;
    let of = |buckets: Buckets| {
        event_ids(&all).into_iter().zip(&all).filter(move |(_, event)| buckets.contains(event.bucket))
    };
    let ids = |buckets: Buckets| of(buckets).map(|(id, _)| id).collect::<Vec<_>>();
    assert_eq!(event_ids(&read_all(&mut *lane).await), ids(some));
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
    // Release ten buckets, settle some of their events as another owner would, then acquire all buckets.
    let (lost, kept): (Buckets, Buckets) = ((0..10).collect(), (10..40).collect());
    let forget = of(lost).map(|(_, event)| event.envelope.id).collect();
    lane.set_buckets(kept, Buckets::NONE);
    assert!(read(&mut *lane, ReadRequest { forget, ..forward(1000) }).await.events.is_empty());
    let settled: Vec<_> = of(lost).map(|(_, event)| event.clone()).take(5).collect();
    settle(&*store, &settled).await;
    let later = harness.insert((300..400).map(|number| event(&(number % 100).to_string(), number)).collect()).await;
    lane.set_buckets(Buckets::ALL, Buckets::ALL.difference(kept));
    let mut expected = ids(Buckets::ALL.difference(kept));
    expected.retain(|id| !event_ids(&settled).contains(id));
    expected.extend(later);
    let mut events = Vec::new();
    while events.len() < expected.len() {
        let batch = read(&mut *lane, forward(17)).await;
        assert!(!batch.events.is_empty(), "{} of {}", events.len(), expected.len());
        events.extend(batch.events);
    }
    assert_eq!(event_ids(&events), expected);
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty(), "an event was read twice");
    }
}

/// If the response to an acquisition is lost, the same relay gets those buckets on its next attempt, and no other relay
/// can take them meanwhile.
pub async fn buckets_are_reacquired_after_lost_response(harness: &dyn StoreHarness) {
    let (first, second) = (harness.relay().await, harness.relay().await);
    let a = join(&*first).await;
    let b = join(&*second).await;
    harness.age_relays(ROUTE).await;
    first.give_back(&a, (0..32).collect()).await.expect("give_back failed");
    let Acquisition::Owned(lost) = second.take_more(&b).await.expect("take_more failed") else { panic!() };
    assert_eq!(standing(&*second, &b).await, Standing { relays: 2, share: 32, free: 32 });
    assert_eq!(standing(&*first, &a.only((32..64).collect())).await.free, 0);
    let Acquisition::Owned(now) = second.take_more(&b).await.expect("take_more failed") else { panic!() };
    assert_eq!(now.buckets(), lost.buckets());
    assert_newer(&now, &lost);

    // The relay gets all of these buckets even if its share has shrunk since. Otherwise it would own the surplus
    // without knowing it, and their events would never be published.
    let third = harness.relay().await;
    join(&*third).await;
    harness.age_relays(ROUTE).await;
    assert_eq!(standing(&*second, &b).await, Standing { relays: 3, share: 21, free: 32 });
    let Acquisition::Owned(now) = second.take_more(&b).await.expect("take_more failed") else { panic!() };
    assert_eq!(now.buckets(), lost.buckets());
}

fn assert_newer(now: &Ownership, before: &Ownership) {
    assert_eq!(now.tokens.len(), before.tokens.len());
    let grown = now.tokens.iter().zip(before.tokens.iter()).all(|(now, before)| now.0 == before.0 && now.1 > before.1);
    assert!(grown, "every token must increase when the owner changes: {before:?}, then {now:?}");
}

/// A second relay waits for the lease to expire, takes over, and reads all unsettled events from ID zero.
pub async fn expired_lease_allows_takeover(harness: &dyn StoreHarness) {
    let inserted = harness.insert((0..10).map(|number| event("a", number)).collect()).await;
    let (first, before, mut lane) = reader(harness).await;
    let events = read_all(&mut *lane).await;
    settle(&*first, &events[..3]).await;

    let second = harness.relay().await;
    assert!(try_acquire(&*second).await.is_none());
    harness.end_leases(ROUTE).await;
    let now = acquire(&*second).await;
    assert_newer(&now, &before);
    assert_ne!(now.owner, before.owner);
    let mut lane = open(&*second, &now).await;
    let events = read_all(&mut *lane).await;
    assert_eq!(event_ids(&events), inserted[3..]);
    assert!(events.iter().all(|event| event.retrying.is_none()), "a takeover must not use attempts");
    assert!(
        !first.renew(&before, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held(),
        "a lost lease must not be renewed"
    );
    assert!(second.renew(&now, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held());
}

/// Renewing an expired lease atomically either restores the ownership or reports it as lost.
pub async fn renewal_extends_lease_or_reports_loss(harness: &dyn StoreHarness) {
    let (first, second) = (harness.relay().await, harness.relay().await);
    let ownership = acquire(&*first).await;
    assert!(
        first.renew(&ownership, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held()
    );
    harness.end_leases(ROUTE).await;
    let extended =
        first.renew(&ownership, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held();
    let taken = try_acquire(&*second).await;
    assert_ne!(extended, taken.is_some(), "the renewal returned {extended}, the other relay got {taken:?}");

    harness.end_leases(ROUTE).await;
    let third = harness.relay().await;
    acquire(&*third).await;
    for _ in 0..2 {
        assert!(
            !first
                .renew(&ownership, &Condition::default(), &RouteReport::default())
                .await
                .expect("renew failed")
                .is_held()
        );
    }
}

/// After a release, another relay takes over immediately and finds every event, with no attempts counted.
pub async fn release_allows_immediate_takeover_without_using_attempts(harness: &dyn StoreHarness) {
    let inserted = harness.insert(vec![event("a", 1), event("b", 1), event("a", 2)]).await;
    let (first, before, mut lane) = reader(harness).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), inserted);
    first.release(&before).await.expect("release failed");

    let second = harness.relay().await;
    let now = acquire(&*second).await;
    assert_newer(&now, &before);
    let mut lane = open(&*second, &now).await;
    let events = read_all(&mut *lane).await;
    assert_eq!(event_ids(&events), inserted);
    assert!(events.iter().all(|event| event.retrying.is_none()));
    assert_eq!(harness.retries().await, []);
    assert!(
        !first.renew(&before, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held(),
        "a released lease must not be renewed"
    );
}

/// A former owner's write-backs are fenced: they create no retry row or dead letter, and the event remains.
pub async fn write_with_stale_fencing_token_is_rejected(harness: &dyn StoreHarness) {
    harness.insert(vec![event("a", 1), event("b", 1)]).await;
    let (first, stale, mut lane) = reader(harness).await;
    let events = read_all(&mut *lane).await;
    harness.end_leases(ROUTE).await;
    let second = harness.relay().await;
    let now = acquire(&*second).await;

    let changes = [change(&events[0], Change::Retry { delay: LEASE }), change(&events[1], Change::Dead)];
    let statuses = first.write_back(&stale, &changes).await.expect("write_back failed");
    assert_eq!(statuses, [WriteBackStatus::Fenced; 2]);
    assert_eq!(harness.retries().await, []);
    assert_eq!(harness.dead_letters().await, []);
    assert_eq!(harness.remaining().await.len(), 2);

    let statuses = second.write_back(&now, &changes).await.expect("write_back failed");
    assert_eq!(statuses, [WriteBackStatus::Done; 2]);
}

/// A former owner can still delete an acknowledged event after a takeover, because the event was delivered.
pub async fn former_owner_can_delete_acknowledged_events(harness: &dyn StoreHarness) {
    let inserted = harness.insert(vec![event("a", 1), event("a", 2)]).await;
    let (first, _, mut lane) = reader(harness).await;
    let events = read_all(&mut *lane).await;
    harness.end_leases(ROUTE).await;
    let second = harness.relay().await;
    let now = acquire(&*second).await;
    settle(&*first, &events[..1]).await;
    let mut lane = open(&*second, &now).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), inserted[1..]);
}

/// A release after a takeover does not affect the new owner.
pub async fn former_owner_cannot_release_route(harness: &dyn StoreHarness) {
    let first = harness.relay().await;
    let stale = acquire(&*first).await;
    harness.end_leases(ROUTE).await;
    let second = harness.relay().await;
    let now = acquire(&*second).await;
    first.release(&stale).await.expect("releasing a lost lease must not fail");
    assert!(try_acquire(&*first).await.is_none());
    assert!(second.renew(&now, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held());
}

/// Each bucket counts the consecutive owners that stopped without releasing it. The count is reset when an owner
/// releases the route, or calls `forget_deaths` after publishing the events that it took over.
pub async fn unclean_exits_are_counted_until_release_or_reset(harness: &dyn StoreHarness) {
    let relay = harness.relay().await;
    let mut owned = acquire(&*relay).await;
    assert!(relay.renew(&owned, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held());
    for expected in 0..3 {
        assert_eq!(deaths(&owned), [expected; Buckets::COUNT]);
        harness.end_leases(ROUTE).await;
        owned = acquire(&*harness.relay().await).await;
    }
    let relay = harness.relay().await;
    relay.release(&owned).await.expect("release failed");
    let owned = acquire(&*relay).await;
    assert_eq!(deaths(&owned), [0; Buckets::COUNT], "a release must reset the count");

    harness.end_leases(ROUTE).await;
    let relay = harness.relay().await;
    let owned = acquire(&*relay).await;
    for buckets in [(0..32).collect(), (0..32).collect(), Buckets::NONE] {
        relay.forget_deaths(&owned, buckets).await.expect("forget_deaths failed");
    }
    // Giving a bucket back in a rebalance keeps its count of unclean exits, because that does not prove that its
    // pending events can be published without a crash.
    let last: Buckets = [63].into_iter().collect();
    relay.give_back(&owned, last).await.expect("give_back failed");
    harness.end_leases(ROUTE).await;
    let owned = acquire(&*harness.relay().await).await;
    let expected = |bucket: usize| if bucket < 32 || bucket == 63 { 1 } else { 2 };
    assert_eq!(deaths(&owned), (0..Buckets::COUNT).map(expected).collect::<Vec<_>>());
    assert_eq!(owned.only(last).deaths.len(), 1);
}

/// Returns each bucket's count of unclean exits, in bucket order.
fn deaths(ownership: &Ownership) -> Vec<u32> {
    assert_eq!(ownership.tokens.len(), Buckets::COUNT, "the relay must own every bucket");
    ownership.tokens.keys().map(|bucket| ownership.deaths.get(bucket).copied().unwrap_or(0)).collect()
}

/// A former owner cannot reset the current owner's count of unclean exits.
pub async fn former_owner_cannot_reset_unclean_exit_count(harness: &dyn StoreHarness) {
    let first = harness.relay().await;
    let stale = acquire(&*first).await;
    harness.end_leases(ROUTE).await;
    acquire(&*harness.relay().await).await;
    first.forget_deaths(&stale, Buckets::ALL).await.expect("a stale call must not fail");
    harness.end_leases(ROUTE).await;
    let now = acquire(&*harness.relay().await).await;
    assert_eq!(deaths(&now), [2; Buckets::COUNT]);
}

fn change(event: &Claimed, change: Change) -> WriteBack {
    WriteBack {
        id: event.envelope.id,
        event_id: event.envelope.event_id,
        bucket: event.bucket,
        attempts: 1,
        crashes: 0,
        kind: "failed",
        error: "refused".to_owned(),
        change,
    }
}
