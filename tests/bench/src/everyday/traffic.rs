//! Producers that commit numbered events at random times, and the sink that records when each is delivered.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::ChildStdout;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::Outcome;
use crate::latency::timeline::Timeline;

pub(super) const PAYLOAD_BYTES: usize = 300;
const CONNECTIONS: usize = 4;
pub(super) const AGGREGATES: u32 = 10_000;
const AGGREGATE_TYPES: u32 = 4;

const INSERT: &str = "INSERT INTO {schema}.events (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ($1, $2, 'updated', $3::json)";

const SCHEDULE: &str = "INSERT INTO {schema}.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                        VALUES ($1, $2, 'updated', $3::json, now())";

/// Where events are written.
#[derive(Debug, Clone, Copy)]
pub(super) enum Tenants {
    One,
    Schemas(usize),
    Databases(usize),
}

impl Tenants {
    pub(super) fn name(tenant: usize) -> String {
        format!("tenant_{tenant}")
    }

    pub(super) fn count(self) -> usize {
        match self {
            Self::One => 1,
            Self::Schemas(count) | Self::Databases(count) => count,
        }
    }
}

pub(super) struct Producers<'a> {
    connections: Vec<PgConnection>,
    tenants: Tenants,
    statement: &'static str,
    timeline: &'a Timeline,
    /// Events per second.
    rate: i64,
    /// Has a fixed seed, so that every contestant gets the same schedule.
    random: fastrand::Rng,
}

impl<'a> Producers<'a> {
    pub(super) async fn connect(url: &str, timeline: &'a Timeline, rate: i64) -> Outcome<Self> {
        Self::connect_tenants(|_| url.to_owned(), Tenants::One, timeline, rate).await
    }

    /// `url_of` returns the URL of a database.
    pub(super) async fn connect_tenants(
        url_of: impl Fn(&str) -> String,
        tenants: Tenants,
        timeline: &'a Timeline,
        rate: i64,
    ) -> Outcome<Self> {
        let urls: Vec<String> = match tenants {
            Tenants::Databases(count) => (0..count).map(|tenant| url_of(&Tenants::name(tenant))).collect(),
            Tenants::One | Tenants::Schemas(_) => vec![url_of("postgres"); CONNECTIONS],
        };
        let connections = try_join_all(urls.iter().map(|url| PgConnection::connect(url))).await?;
        Ok(Self { connections, tenants, statement: INSERT, timeline, rate, random: fastrand::Rng::with_seed(1) })
    }

    /// Writes scheduled events, which are due at once.
    pub(super) const fn schedule_for_now(&mut self) {
        self.statement = SCHEDULE;
    }

    fn window(&self, events: usize) -> Duration {
        Duration::from_secs_f64(events as f64 / self.rate as f64)
    }

    /// Writes nothing for as long as these events would take.
    pub(super) async fn skip(&self, events: usize) {
        sleep_until(Instant::now() + self.window(events)).await;
    }

    /// Commits the given events at independent random times, which is a Poisson process with an exact mean rate.
    pub(super) async fn write(&mut self, numbers: Range<usize>) -> Outcome {
        let window = self.window(numbers.len());
        let mut draws: Vec<(Duration, u32)> =
            numbers.clone().map(|_| (window.mul_f64(self.random.f64()), self.random.u32(..AGGREGATES))).collect();
        draws.sort_unstable();
        let (timeline, tenants, started) = (self.timeline, self.tenants, Instant::now());
        // The first events go to each tenant in turn, and later ones to a random tenant.
        let tenant_of = move |number: usize, aggregate: u32| {
            if number < tenants.count() { number } else { aggregate as usize % tenants.count() }
        };
        let statement = self.statement;
        let count = self.connections.len();
        let writers = self.connections.iter_mut().enumerate().map(|(writer, connection)| {
            let schedule = numbers.clone().zip(draws.iter().copied()).filter(move |(number, (_, aggregate))| {
                writer == if tenants.count() == 1 { *number } else { tenant_of(*number, *aggregate) } % count
            });
            async move {
                for (number, (offset, aggregate)) in schedule {
                    let schema = match tenants {
                        Tenants::Schemas(_) => Tenants::name(tenant_of(number, aggregate)),
                        Tenants::One | Tenants::Databases(_) => "outbox".to_owned(),
                    };
                    let insert = sqlx::query(AssertSqlSafe(statement.replace("{schema}", &schema)))
                        .bind(format!("type_{}", aggregate % AGGREGATE_TYPES))
                        .bind(aggregate.to_string())
                        .bind(payload(number));
                    sleep_until(started + offset).await;
                    timeline.record_start(number);
                    insert.execute(&mut *connection).await?;
                }
                Outcome::Ok(())
            }
        });
        try_join_all(writers).await?;
        sleep_until(started + window).await;
        Ok(())
    }
}

/// Receives events from pipes and webhook requests until it is dropped.
pub(super) struct Sink {
    timeline: Arc<Timeline>,
    tasks: JoinSet<()>,
}

impl Sink {
    pub(super) fn new(timeline: &Arc<Timeline>) -> Self {
        Self { timeline: Arc::clone(timeline), tasks: JoinSet::new() }
    }

    /// Reads one event per line in the background.
    pub(super) fn read_lines(&mut self, output: ChildStdout) {
        let (mut lines, timeline) = (BufReader::new(output).lines(), Arc::clone(&self.timeline));
        self.tasks.spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                if !line.is_empty() {
                    record(&timeline, &line);
                }
            }
        });
    }

    /// Accepts webhook requests in the background, and returns their URL.
    pub(super) async fn serve_webhooks(&mut self) -> Outcome<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (url, timeline) = (format!("http://{}/", listener.local_addr()?), Arc::clone(&self.timeline));
        self.tasks.spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let timeline = Arc::clone(&timeline);
                let service = service_fn(move |request: Request<Incoming>| respond(request, Arc::clone(&timeline)));
                // The task ends when the relay closes the connection.
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
            }
        });
        Ok(url)
    }
}

async fn respond(request: Request<Incoming>, timeline: Arc<Timeline>) -> hyper::Result<Response<Empty<Bytes>>> {
    let body = request.into_body().collect().await?.to_bytes();
    record(&timeline, &String::from_utf8_lossy(&body));
    Ok(Response::new(Empty::new()))
}

fn record(timeline: &Timeline, text: &str) {
    if let Some(number) = number_in(text) {
        timeline.record_arrival(number);
    }
}

pub(super) fn payload(number: usize) -> String {
    let head = format!("{{\"number\":{number},\"note\":\"");
    format!("{head}{}\"}}", "x".repeat(PAYLOAD_BYTES - head.len() - 2))
}

/// Finds the event number in any text that contains a [`payload`].
fn number_in(text: &str) -> Option<usize> {
    text.split_once("\"number\":")?.1.split_once(',')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_number_is_found_in_a_line_around_the_payload() {
        let text = payload(1234);
        assert_eq!(text.len(), PAYLOAD_BYTES);
        assert_eq!(number_in(&format!("{{\"headers\":{{}},\"payload\":{text}}}")), Some(1234));
        assert_eq!(number_in("{}"), None);
    }
}
