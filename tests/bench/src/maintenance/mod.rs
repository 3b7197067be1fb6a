//! The longest wait of the relay and of an independent client while a three-node cluster is disrupted.

mod front;
pub(crate) mod kafka;
mod load;
pub(crate) mod nats;
pub(crate) mod rabbitmq;

use std::time::{Duration, Instant};

use outbox_pg::{SchemaName, migrate};
use outbox_services::ServiceError;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::front::Front;
use self::load::{AGGREGATES, BACKLOG, Backlogs, Load, RATE};
use crate::Outcome;
use crate::backlog::reset_database;
use crate::outboxes::wait_for;
use crate::relay_process::RelayProcess;
use crate::report::{Case, Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
The binary, with default settings, and an independent client write to one destination on a three-node cluster at the
same time. Each figure is the longest wait for an acknowledgement, from a disruption until the cluster has recovered.

In the distant case, a backlog is committed just before each disruption. The relay's wait includes delivering all of it,
whereas the client has only its steady messages.";

const NEARBY: Case = Case { name: "nearby", about: "on loopback" };
const DISTANT: Case = Case { name: "distant", about: "a backlog, and 10 ms to the broker" };
const ROUND_TRIP: Duration = Duration::from_millis(10);

const NODES: usize = 3;
/// The name of the topic, stream or queue.
const NAME: &str = "orders";
/// Longer than every default timeout of a publish.
const FREEZE: Duration = Duration::from_secs(20);
/// How long a recovered cluster is observed for late effects.
const AFTERMATH: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(90);
/// If the relay waits this much longer than the client, its log is printed.
const TOLERANCE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
enum Action {
    Kill,
    Stop,
    Start,
    Freeze,
    Thaw,
}

/// Three nodes and a destination that is replicated to all of them.
trait Cluster: Sized {
    const TITLE: &str;
    const CLIENT: &str;

    /// The number of aggregates in a backlog. One is enough for a broker with ordered batches.
    const BUSY_AGGREGATES: u32;

    async fn start() -> Outcome<Self>;

    /// The ports on which the nodes accept clients.
    fn ports(&self) -> Vec<u16>;

    /// Encodes a node's address as the cluster announces it to clients.
    fn advertised(port: u16) -> Vec<u8> {
        format!("127.0.0.1:{port}\"").into_bytes()
    }

    /// Returns route settings with which the relay first connects to `node`.
    fn route(&self, node: usize) -> Vec<(&'static str, String)>;

    /// Starts the independent client, which first connects to `node`.
    async fn client(&self, node: usize, front: &Front) -> Outcome<Load>;

    /// Blocks until the action has taken effect.
    fn apply(&mut self, action: Action, node: usize) -> Result<(), ServiceError>;

    /// Returns the destination's leader. Fails unless both other nodes follow it.
    async fn leader(&self) -> Outcome<usize>;

    async fn step_down(&self, leader: usize) -> Outcome;

    /// Moves the destination to these nodes, leader first. Brokers that acknowledge with a majority do not need this.
    async fn replicate_to(&self, _nodes: &[usize]) -> Outcome {
        Ok(())
    }

    /// Reads all payloads in consumer order.
    async fn stored(&self) -> Outcome<Vec<Vec<u8>>>;
}

async fn run<C: Cluster>(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let (mut report, url) = (Report::new(C::TITLE, ABOUT), servers.postgres()?);
    let rounds = settings.with_default_rounds(1).rounds();
    let freeze = if settings.quick { AFTERMATH } else { FREEZE };
    record_postgres_version(&mut report, &url).await?;
    report.record_setting("events/s", RATE);
    report.record_setting("aggregates", AGGREGATES);
    report.record_setting("freeze seconds", freeze.as_secs());
    report.record_setting("rounds", rounds);
    report.record_setting("backlog", format!("{BACKLOG} events of {} aggregates", C::BUSY_AGGREGATES));
    for case in [NEARBY, DISTANT] {
        let [relay, client] = [("relay", "this relay"), ("client", C::CLIENT)]
            .map(|(name, about)| Contestant { case: Some(case), ..Contestant::new(name, about) });
        if relay.is_selected(settings) {
            let mut runs = (Vec::new(), Vec::new());
            for _ in 0..rounds {
                runs.extend([Box::pin(round::<C>(&url, freeze, case == DISTANT)).await?]);
            }
            report.results.extend([(relay, runs.0), (client, runs.1)]);
        }
    }
    Ok(report)
}

/// Returns the figures of the relay and of the client.
async fn round<C: Cluster>(url: &str, freeze: Duration, is_distant: bool) -> Outcome<(Figures, Figures)> {
    let mut connection = reset_database(url).await?;
    migrate::up(&mut connection, &SchemaName::default()).await?;
    let cluster = C::start().await?;
    let front =
        if is_distant { Front::distant(cluster.ports(), C::advertised, ROUND_TRIP).await? } else { Front::default() };
    let (relay, client) = connect_to_leader(&cluster, &front, url).await?;
    let mut testbed = Testbed {
        cluster,
        front,
        url: url.to_owned(),
        relay,
        writer: Load::outbox(url).await?,
        backlogs: Backlogs::new(url, if is_distant { BACKLOG } else { 0 }, C::BUSY_AGGREGATES).await?,
        client,
        logged: 0,
        figures: Default::default(),
    };
    testbed.disrupt(freeze).await?;

    let Testbed { cluster, front: _front, relay, writer, backlogs, client, figures, .. } = testbed;
    client.stop().await?;
    let written = writer.stop().await?;
    wait_for(&mut connection, "SELECT count(*) FROM outbox.events", 0).await?;
    relay.stop()?;
    let verdict = load::judge(written, &backlogs, &timeout(TIMEOUT, cluster.stored()).await??);
    eprintln!("{verdict}");
    if verdict.holds() { Ok(figures) } else { Err("events were lost or reordered".into()) }
}

/// Starts the relay and the client.
async fn connect_to_leader(cluster: &impl Cluster, front: &Front, url: &str) -> Outcome<(RelayProcess, Load)> {
    let leader = retry(async || cluster.leader().await).await?;
    let route: Vec<_> = cluster.route(leader).into_iter().map(|(key, value)| (key, front.of(&value))).collect();
    Ok((RelayProcess::start(url, &route)?, cluster.client(leader, front).await?))
}

struct Testbed<C> {
    cluster: C,
    front: Front,
    url: String,
    relay: RelayProcess,
    writer: Load,
    backlogs: Backlogs,
    client: Load,
    /// The length of the relay's log before the current disruption.
    logged: usize,
    figures: (Figures, Figures),
}

impl<C: Cluster> Testbed<C> {
    /// The order matters: until the kill, both publishers are connected to the leader and not to the bystander.
    async fn disrupt(&mut self, freeze: Duration) -> Outcome {
        let [leader, follower, bystander] = starting_at(self.leader().await?);
        // Discard the waits during startup.
        self.take_waits().await?;

        self.cluster.replicate_to(&[leader, follower]).await?;
        self.observe(AFTERMATH).await?;
        self.freeze(bystander, freeze).await?;
        self.observe(AFTERMATH).await?;
        retry(async || self.cluster.replicate_to(&[leader, follower, bystander]).await).await?;
        let leader = self.record(Measure::new("frozen_bystander_s", "frozen bystander, s")).await?;

        self.restart(Action::Kill, leader).await?;
        self.record(Measure::new("leader_kill_s", "leader kill, s")).await?;

        let leader = self.reconnect().await?;
        self.freeze(leader, freeze).await?;
        let leader = self.record(Measure::new("frozen_leader_s", "frozen leader, s")).await?;

        self.backlogs.commit().await?;
        self.cluster.step_down(leader).await?;
        if self.record(Measure::new("step_down_s", "step-down, s")).await? == leader {
            return Err("the leader did not change".into());
        }

        for node in 0..NODES {
            self.restart(Action::Stop, node).await?;
        }
        self.record(Measure::new("rolling_restart_s", "rolling restart, s")).await.map(drop)
    }

    /// Replaces both publishers with ones that are connected to the leader, and returns it.
    async fn reconnect(&mut self) -> Outcome<usize> {
        let (relay, client) = connect_to_leader(&self.cluster, &self.front, &self.url).await?;
        std::mem::replace(&mut self.relay, relay).stop()?;
        std::mem::replace(&mut self.client, client).stop().await?;
        self.logged = 0;
        self.take_waits().await?;
        self.leader().await
    }

    async fn freeze(&mut self, node: usize, length: Duration) -> Outcome {
        self.backlogs.commit().await?;
        self.apply(Action::Freeze, node)?;
        // tidy: the length of the disruption
        sleep(length).await;
        self.apply(Action::Thaw, node)
    }

    /// The node stays down until both publishers have resumed without it.
    async fn restart(&mut self, action: Action, node: usize) -> Outcome {
        self.backlogs.commit().await?;
        self.apply(action, node)?;
        self.observe(Duration::ZERO).await?;
        self.apply(Action::Start, node)?;
        self.leader().await.map(drop)
    }

    fn apply(&mut self, action: Action, node: usize) -> Outcome {
        eprintln!("{}: {action:?} node {node}", outbox_core::rfc3339_micros(std::time::SystemTime::now()));
        Ok(block_in_place(|| self.cluster.apply(action, node))?)
    }

    async fn leader(&self) -> Outcome<usize> {
        retry(async || self.cluster.leader().await).await
    }

    /// Waits until both publishers have delivered the messages of the coming `period`.
    async fn observe(&mut self, period: Duration) -> Outcome {
        let end = Instant::now() + period;
        self.client.reach(end).await.map_err(|error| format!("the client stalled: {error}"))?;
        Ok(self.writer.reach(end).await.map_err(|error| format!("the relay stalled: {error}\n{}", self.relay.log()))?)
    }

    async fn take_waits(&mut self) -> Outcome<(Duration, Duration)> {
        self.observe(AFTERMATH).await?;
        Ok((self.writer.take_longest_wait(), self.client.take_longest_wait()))
    }

    /// Records the waits since the previous disruption, and returns the current leader.
    async fn record(&mut self, measure: Measure) -> Outcome<usize> {
        let (relay, client) = self.take_waits().await?;
        eprintln!("{}: relay {relay:.2?}, client {client:.2?}", measure.key);
        let log = self.relay.log();
        if relay > client + TOLERANCE {
            eprint!("{}", log.get(self.logged..).unwrap_or_default());
        }
        self.logged = log.len();
        self.figures.extend([((measure, relay.as_secs_f64()), (measure, client.as_secs_f64()))]);
        self.leader().await
    }
}

/// Lists all nodes, with `node` first.
fn starting_at(node: usize) -> [usize; NODES] {
    std::array::from_fn(|offset| (node + offset) % NODES)
}

/// Repeats an operation that fails while the cluster elects a leader.
async fn retry<T>(operation: impl AsyncFn() -> Outcome<T>) -> Outcome<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match operation().await {
            // tidy: the polling interval
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(200)).await,
            result => return result,
        }
    }
}
