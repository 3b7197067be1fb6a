//! One relay is cut off from the broker and another flaps, beside a healthy one.

use std::path::PathBuf;
use std::time::Duration;

use outbox_testkit::proxy::Mode;
use outbox_testkit::services::nats::Version;
use tokio::time::Instant;

use super::{Member, Scenario};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::destination::{Destination as _, NatsStream};
use crate::fixtures::load;
use crate::fixtures::relay::binary;

const MINUTE: Duration = seconds(60);

/// A relay's wait to yield starts again whenever its healthy peer has not renewed for half of this.
const LEASE: &str = "9s";

async fn run(seed: u64, healthy: PathBuf, length: Duration) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let db = Database::shared(&format!("broken_replicas_{seed}"));
    let mut destination = NatsStream::own(Version::New).await.batching();
    destination.provision().await;
    load::prepare(&db).await;
    let mut members = Vec::new();
    for binary in [healthy, binary(), binary()] {
        members.push(Member::new(&db.url(), &destination, binary, LEASE).await);
    }
    let mut scenario = Scenario { db, destination, members };
    let Scenario { db, members, .. } = &scenario;
    let (cut_off, flapping) = (&members[1], &members[2]);
    let writer = load::trickle(&db.url(), Duration::from_millis(20), 60);
    scenario.wait_balanced().await;

    // A black hole delivers what it has held when it ends, long after the relay has yielded.
    cut_off.to_broker.set_mode(if seed % 2 == 1 { Mode::Blackhole } else { Mode::Closed });
    let end = Instant::now() + length;
    let flap = async {
        while Instant::now() < end {
            for mode in [rng.choice([Mode::Refuse, Mode::Blackhole]).unwrap(), Mode::Pass] {
                flapping.to_broker.set_mode(mode);
                pass(Duration::from_millis(rng.u64(500..9_000))).await;
            }
        }
    };
    let watch = async {
        let mut longest = Duration::ZERO;
        while Instant::now() < end {
            pass(Duration::from_millis(250)).await;
            let started = Instant::now();
            load::wait_delivered(db, "outbox").await;
            longest = longest.max(started.elapsed());
        }
        longest
    };
    let ((), longest) = tokio::join!(flap, watch);
    until("the relay has yielded", async || cut_off.relay().buckets().await == 0).await;

    cut_off.to_broker.set_mode(Mode::Pass);
    scenario.wait_balanced().await;
    until("enough events are written", async || db.number("SELECT count(*) FROM ledger").await > 100).await;
    writer.stop().await;
    scenario.all_delivered("the outbox is empty").await;
    let verdict = load::history(&scenario.db).await.judge(scenario.destination.arrived().await);
    println!("seed {seed}: longest wait {longest:.1?}, {verdict}");
    assert!(verdict.committed > 100 && verdict.holds(), "seed {seed}: {verdict}");
    assert_eq!(scenario.db.count("dead_letters").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn delivery_continues_and_order_holds_on_nats() {
    let (seeds, length) = if is_full() { (1..=4, MINUTE) } else { (1..=1, seconds(5)) };
    for seed in seeds {
        Box::pin(run(seed, binary(), length)).await;
    }
}

mod released {
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs the released binary; run `cargo xtask compat`"]
    async fn released_peer_takes_the_yielded_buckets_on_nats() {
        let released = std::env::var_os("OUTBOX_RELEASED_BIN").expect("`cargo xtask compat` sets OUTBOX_RELEASED_BIN");
        Box::pin(super::run(5, released.into(), super::MINUTE)).await;
    }
}
