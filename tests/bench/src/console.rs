//! Console response times on a large outbox, and the cost of open consoles to delivery.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination as _;
use crate::brokers::nats::Stream;
use crate::relay_process::{RelayProcess, get, metric};
use crate::report::{Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const PUBLISHED: &str = "outbox_events_published_total";

const ABOUT: &str = "\
A relay process with default settings publishes a backlog to NATS JetStream. Each page is requested once while delivery is
running; the search matches nothing, which is its worst case. Throughput is then measured for 8 seconds. An open console is
an HTTP client that reloads its page at the interval that the page specifies, so browser rendering is not included.";

const CONTESTANTS: [Contestant; 2] = [
    Contestant::new("closed", "no console is open"),
    Contestant::new("five-open", "five consoles are open, one on each section").against(&["closed"]),
];

/// The pages to time. The first five are the sections that the open consoles reload.
const PAGES: [(Measure, &str); 9] = [
    (Measure::new("overview_ms", "overview, ms"), "/ui/"),
    (Measure::new("events_ms", "events, ms"), "/ui/events?state=pending"),
    (Measure::new("dead_letters_ms", "dead letters, ms"), "/ui/dead-letters"),
    (Measure::new("routes_ms", "routes, ms"), "/ui/routes"),
    (Measure::new("audit_ms", "audit, ms"), "/ui/audit"),
    (Measure::new("route_ms", "route, ms"), "/ui/route?route=default"),
    (Measure::new("preview_ms", "redrive preview, ms"), "/ui/change?action=redrive"),
    (Measure::new("event_ms", "event, ms"), "/ui/event?event_id=00000000-0000-0000-0000-000000000001"),
    (Measure::new("search_ms", "search, ms"), "/ui/events?aggregate_id=absent"),
];

/// Inserts `$1` dead letters whose aggregate IDs do not occur in the backlog. This is the worst case for the console's
/// page of a dead letter, which searches the backlog for other events of the same aggregate and finds none.
const DEAD_LETTERS: &str = "
    INSERT INTO outbox.dead_letters
    SELECT n, lpad(to_hex(n), 32, '0')::uuid, 'order', 'dead-' || n, 'order.placed', to_json(repeat('x', 98)), NULL, NULL,
           NULL, now(), 10, 'failed', 'the endpoint refused the event with validation error ' || n % 20
      FROM generate_series(1, $1::bigint) AS n";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let (mut report, url) = (Report::new("Console", ABOUT), servers.postgres()?);
    record_postgres_version(&mut report, &url).await?;
    // The backlog has 200,000 extra events, so that about 2,000,000 remain while the relay delivers during the
    // measurement.
    let backlog = Backlog { events: settings.events(2_200_000), aggregates: 10_000, payload: 100 };
    let dead_letters = (backlog.events / 22).max(1);
    backlog.record_settings(&mut report);
    report.record_setting("dead letters", dead_letters);
    let mut connection = backlog.write(&url).await?;
    sqlx::query(DEAD_LETTERS).bind(dead_letters).execute(&mut connection).await?;
    sqlx::raw_sql("VACUUM ANALYZE outbox.dead_letters").execute(&mut connection).await?;
    let (window, mut delivered) = (Duration::from_secs(if settings.quick { 1 } else { 8 }), 0);
    let run_one = async |name: &'static str| {
        Backlog { events: delivered, ..backlog }.fill(&mut connection, "outbox.events").await?;
        let stream = Stream::create(servers.nats()?).await?;
        let relay = RelayProcess::start(&url, &stream.route())?;
        let figures = measure(relay.port, if name == "closed" { 0 } else { 5 }, window).await?;
        relay.stop()?;
        let left: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(&mut connection).await?;
        if left == 0 && !settings.quick {
            return Err("the backlog ran out during the measurement; raise --events".into());
        }
        delivered = backlog.events - left;
        stream.finish(delivered).await?;
        Ok(figures)
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn measure(port: u16, consoles: usize, window: Duration) -> Outcome<Figures> {
    let mut figures = Figures::new();
    for (measure, path) in PAGES {
        let started = Instant::now();
        get(port, path).await?;
        figures.push((measure, started.elapsed().as_secs_f64() * 1e3));
    }
    let (before, started) = (metric(port, PUBLISHED).await?, Instant::now());
    let open = try_join_all(PAGES[..consoles].iter().map(|(_, path)| keep_open(port, path)));
    timeout(window, open).await.ok().transpose()?;
    // tidy: the measurement window
    sleep(window.saturating_sub(started.elapsed())).await;
    figures.insert(0, (EVENTS_PER_SECOND, (metric(port, PUBLISHED).await? - before) / started.elapsed().as_secs_f64()));
    Ok(figures)
}

/// Reloads a page at its refresh interval. Returns only on failure.
async fn keep_open(port: u16, path: &str) -> Outcome {
    loop {
        let page = get(port, path).await?;
        let interval = page.split_once("data-refresh=\"").and_then(|(_, rest)| rest.split('"').next());
        // tidy: the refresh interval of a browser
        sleep(Duration::from_millis(interval.ok_or("the page does not refresh")?.parse()?)).await;
    }
}
