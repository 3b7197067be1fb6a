//! Throughput to an HTTP handler that refuses the requests for which it has no worker.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use outbox_relay::Ordering;
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::relay::Drain;
use crate::report::{Contestant, EVENTS_PER_SECOND, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
A relay with default settings drains a backlog into an HTTP handler. Each request occupies a worker for 100 ms, and the handler
answers 429 while all workers are busy. Its capacity is therefore 10 events/s per worker.";

const WORK: Duration = Duration::from_millis(100);
const EVENTS_PER_WORKER: i64 = 150;

const SHARE: Measure = Measure::new("share_of_capacity", "share of capacity");
const REFUSALS: Measure = Measure::new("refusals_per_event", "refusals per event");

/// Each name is the number of workers.
const CONTESTANTS: [Contestant; 3] =
    [Contestant::new("1", "1 worker"), Contestant::new("4", "4 workers"), Contestant::new("16", "16 workers")];

struct Handler {
    workers: Semaphore,
    refusals: AtomicU32,
}

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Load shedding", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let run_one = async |name: &'static str| {
        let workers: u8 = name.parse()?;
        let handler = Arc::new(Handler { workers: Semaphore::new(workers.into()), refusals: AtomicU32::new(0) });
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let config = WebhookConfig::new(format!("http://{}/", listener.local_addr()?), "").unsigned();
        let server = tokio::spawn(serve(listener, Arc::clone(&handler)));
        let backlog = Backlog { events: EVENTS_PER_WORKER * i64::from(workers), aggregates: 1_000, payload: 100 };
        let drain = Drain { servers, settings, backlog, ordering: Ordering::Aggregate };
        let figures = Box::pin(drain.run(Arc::new(WebhookPublisher::connect(config)?), None)).await?;
        server.abort();
        let (_, rate) = figures.into_iter().find(|(measure, _)| *measure == EVENTS_PER_SECOND).ok_or("no rate")?;
        Ok(vec![
            (SHARE, rate * WORK.as_secs_f64() / f64::from(workers)),
            (EVENTS_PER_SECOND, rate),
            (REFUSALS, f64::from(handler.refusals.load(Relaxed)) / backlog.events as f64),
        ])
    };
    report.run_rounds(&settings.with_default_rounds(1), CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn serve(listener: TcpListener, handler: Arc<Handler>) {
    while let Ok((connection, _)) = listener.accept().await {
        let handler = Arc::clone(&handler);
        let service = service_fn(move |request| respond(request, Arc::clone(&handler)));
        // Connection errors are ignored here, because the relay reports them.
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

async fn respond(request: Request<Incoming>, handler: Arc<Handler>) -> hyper::Result<Response<Empty<Bytes>>> {
    request.into_body().collect().await?;
    let mut response = Response::new(Empty::new());
    if let Ok(_worker) = handler.workers.try_acquire() {
        // tidy: simulates the handler's work.
        tokio::time::sleep(WORK).await;
    } else {
        handler.refusals.fetch_add(1, Relaxed);
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    }
    Ok(response)
}
