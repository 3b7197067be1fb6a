//! Compares Debezium with the relay, which either captures Debezium's table or reads `outbox.events`. Each writes the
//! same backlog to a pipe.

use std::process::ChildStdout;
use std::time::Duration;

use outbox_pg::{SchemaName, migrate};
use outbox_services::debezium::{self, Connector, Debezium};
use outbox_services::postgres::Postgres;
use outbox_services::process::Identity;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use crate::Outcome;
use crate::backlog::{Backlog, reset_database};
use crate::machine::{CPU_CLIENT, CPU_POSTGRES, Meter};
use crate::relay_process::{self, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::postgres_options;
use crate::settings::Settings;

const CPU: Measure = Measure::new("process_cpu_us_per_event", "process CPU, µs/event");
const PEAK_MEMORY: Measure = Measure::new("peak_resident_mb", "peak memory, MB");
const MEMORY_RATIO: Measure = Measure::new("memory_percent_of_debezium", "memory, % of `debezium`");

const EVENTS_PER_TRANSACTION: i64 = 20;
const TIMEOUT: Duration = Duration::from_secs(300);

const ABOUT: &str = "\
Each variant reads an identical backlog from a new server with `wal_level = logical`, and writes a line per event to a pipe.
The relay uses default settings and is timed from launch. Debezium is timed after a warm-up of 30% more events.
Timing ends at the last line; under continuous load, capture also has to skip the WAL of its own writes.";

const CONTESTANTS: [Contestant; 3] = [
    Contestant::new(
        "debezium",
        "embedded engine and outbox event router, no converter, batches of 4,096, 384 MiB heap",
    ),
    Contestant::new("capture", "the relay captures Debezium's outbox table").against(&["debezium"]),
    Contestant::new("direct", "producers insert into `outbox.events`").against(&["debezium"]),
];

const CREATE_SOURCE: &str = "CREATE TABLE outboxevent (
    id uuid NOT NULL DEFAULT gen_random_uuid(), aggregatetype text NOT NULL, aggregateid text NOT NULL,
    type text NOT NULL, payload json)";
const SOURCE: &str = "outboxevent (aggregatetype, aggregateid, type, payload)";
const EVENTS: &str = "outbox.events (aggregate_type, aggregate_id, event_type, payload)";

const ROUTE: &str = "[[route]]\nname = 'bench'\n[route.stdout]\n";
const CAPTURE: &str = "[capture]\nslot = 'bench'\n[[capture.table]]\nname = 'public.outboxevent'\n";

pub(crate) async fn run(settings: &Settings) -> Outcome<Report> {
    let mut report = Report::new("Change data capture against Debezium", ABOUT);
    let backlog = Backlog { events: settings.events(1_000_000), aggregates: 50, payload: settings.payload(300) };
    let (mut version, mut debezium_memory) = (String::new(), None);
    let run_one = async |name: &'static str| {
        let server = Postgres::start(postgres_options()?.with_setting("wal_level", "logical"))?;
        version = server.psql("SHOW server_version")?;
        server.psql(CREATE_SOURCE)?;
        let (mut figures, memory) = match name {
            "debezium" => {
                run_debezium(&server, backlog).await.inspect(|(_, memory)| debezium_memory = Some(*memory))?
            }
            _ => run_relay(&server, backlog, name == "capture").await?,
        };
        figures.push((PEAK_MEMORY, memory));
        figures.extend(debezium_memory.map(|baseline| (MEMORY_RATIO, 100.0 * memory / baseline)));
        Ok(figures)
    };
    report.run_rounds(&settings.with_default_rounds(1), CONTESTANTS.to_vec(), run_one).await?;
    backlog.record_settings(&mut report);
    report.record_setting("events per transaction", EVENTS_PER_TRANSACTION);
    report.record_setting("PostgreSQL", version.trim());
    report.record_setting("Debezium", debezium::VERSION);
    Ok(report)
}

/// Measures Debezium, and returns the run's results and the process's peak memory.
async fn run_debezium(server: &Postgres, backlog: Backlog) -> Outcome<(Figures, f64)> {
    let connector = Connector::create(server, "debezium", "public.outboxevent")?
        .with("max.batch.size", "4096")
        .with("max.queue.size", "16384")
        .with("extended.headers.enabled", "false");
    let warm_up = backlog.events * 3 / 10;
    write(server, SOURCE, Backlog { events: warm_up + backlog.events, ..backlog })?;
    let (debezium, output) = Debezium::start_embedded(connector)?;
    let (mut lines, with_log) = (Lines::new(output)?, |error| format!("{error}\n{}", debezium.log()));
    lines.skip(warm_up).await.map_err(with_log)?;
    let figures = measure(server, debezium.process().clone(), &mut lines, backlog).await.map_err(with_log)?;
    Ok((figures, relay_process::peak_megabytes(debezium.process())?))
}

/// Measures the relay, with or without capture, and returns the run's results and the process's peak memory.
async fn run_relay(server: &Postgres, backlog: Backlog, capture: bool) -> Outcome<(Figures, f64)> {
    let (url, mut config) = (server.url(), ROUTE.to_owned());
    migrate::up(&mut reset_database(&url).await?, &SchemaName::default()).await?;
    if capture {
        config.push_str(CAPTURE);
        server.psql(&relay_process::call(&url, &config, &["wal", "sql"])?)?;
        relay_process::call(&url, &config, &["wal", "init"])?;
    }
    write(server, if capture { SOURCE } else { EVENTS }, backlog)?;
    let (relay, output) = RelayProcess::start_piped(&url, &config)?;
    let (mut lines, with_log) = (Lines::new(output)?, |error| format!("{error}\n{}", relay.log()));
    let figures = measure(server, relay.identity(), &mut lines, backlog).await.map_err(with_log)?;
    let memory = relay.peak_megabytes()?;
    relay.stop()?;
    if lines.skip(1).await.is_ok() {
        return Err("the relay wrote more lines than there are events".into());
    }
    Ok((figures, memory))
}

async fn measure(server: &Postgres, process: Identity, lines: &mut Lines, backlog: Backlog) -> Outcome<Figures> {
    let meter = Meter::start([(CPU, Some(process)), (CPU_POSTGRES, server.process())]);
    lines.skip(backlog.events).await?;
    Ok(meter.stop(backlog.events).into_iter().filter(|(measure, _)| *measure != CPU_CLIENT).collect())
}

/// Commits the backlog in small transactions. `target` is a table with its columns.
fn write(server: &Postgres, target: &str, backlog: Backlog) -> Outcome {
    let Backlog { events, aggregates, payload } = backlog;
    server.psql(&format!(
        r#"DO $$ BEGIN
             SET synchronous_commit = off;
             FOR low IN 1..{events} BY {EVENTS_PER_TRANSACTION} LOOP
               INSERT INTO {target}
               SELECT 'order', (n % {aggregates})::text, 'order.placed',
                      format('{{"order":%s,"note":"%s"}}', n, repeat('x', {payload} - 20 - length(n::text)))::json
                 FROM generate_series(low, least(low + {EVENTS_PER_TRANSACTION} - 1, {events})) AS n;
               COMMIT;
             END LOOP;
           END $$"#
    ))?;
    server.psql(&format!("VACUUM ANALYZE {target}"))?;
    server.psql("CHECKPOINT")?;
    Ok(())
}

/// A line reader for a child process's standard output.
struct Lines(BufReader<tokio::process::ChildStdout>);

impl Lines {
    fn new(output: ChildStdout) -> Outcome<Self> {
        Ok(Self(BufReader::with_capacity(64 * 1024, tokio::process::ChildStdout::from_std(output)?)))
    }

    async fn skip(&mut self, count: i64) -> Outcome {
        let read = async {
            let mut line = Vec::new();
            let mut done = 0;
            while done < count {
                line.clear();
                if self.0.read_until(b'\n', &mut line).await? == 0 {
                    return Err(format!("the output ended after {done} of {count} events").into());
                }
                // The output starts with an empty line.
                done += i64::from(line != b"\n");
            }
            Ok(())
        };
        timeout(TIMEOUT, read).await.map_err(|_| format!("{count} events did not arrive within {TIMEOUT:?}"))?
    }
}
