//! The servers shared by scenarios. Each starts on first use and stops when the benchmark exits.

use std::cell::OnceCell;

use outbox_services::kafka::{self, Kafka};
use outbox_services::nats::{self, Binary, Nats, Version};
use outbox_services::postgres::{Binaries, Options, Postgres};
use outbox_services::process::Identity;
use outbox_services::rabbitmq::RabbitMq;
use outbox_services::redis::{self, Redis};
use outbox_services::{ServiceError, install};
use sqlx::{Connection as _, PgConnection};

use crate::Outcome;
use crate::machine::CPU_POSTGRES;
use crate::report::{Measure, Report};

/// The environment variable that selects an existing PostgreSQL server. The benchmark does not configure that server.
const POSTGRES_URL: &str = "OUTBOX_BENCH_PG_URL";

/// Lazily started servers.
#[derive(Debug, Default)]
pub(crate) struct Servers {
    statement_statistics: bool,
    postgres: OnceCell<Postgres>,
    rabbitmq: OnceCell<RabbitMq>,
    nats: OnceCell<Nats>,
    kafka: OnceCell<Kafka>,
    redis: OnceCell<Redis>,
    redis_everysec: OnceCell<Redis>,
}

impl Servers {
    /// Creates a separate set of servers whose PostgreSQL loads `pg_stat_statements`, so that other scenarios do not
    /// pay that extension's overhead.
    pub(crate) fn with_statement_statistics() -> Self {
        Self { statement_statistics: true, ..Self::default() }
    }

    /// Returns the URL of the external PostgreSQL server, or else starts one with durable settings.
    pub(crate) fn postgres(&self) -> Outcome<String> {
        if let Ok(url) = std::env::var(POSTGRES_URL) {
            return Ok(url);
        }
        let start = || {
            let mut options = postgres_options()?;
            if self.statement_statistics {
                options = options.with_setting("shared_preload_libraries", "pg_stat_statements");
            }
            Postgres::start(options)
        };
        Ok(get_or_start(&self.postgres, start)?.url())
    }

    /// Returns the PostgreSQL process to measure, which is `None` for an external server.
    pub(crate) fn postgres_process(&self) -> (Measure, Option<Identity>) {
        (CPU_POSTGRES, self.postgres.get().and_then(Postgres::process))
    }

    pub(crate) fn rabbitmq(&self) -> Outcome<&RabbitMq> {
        get_or_start(&self.rabbitmq, || {
            install::rabbitmq(&progress)?;
            RabbitMq::start()
        })
    }

    pub(crate) fn nats(&self) -> Outcome<&Nats> {
        get_or_start(&self.nats, || {
            nats_binary()?;
            Nats::start(Version::New)
        })
    }

    pub(crate) fn kafka(&self) -> Outcome<&Kafka> {
        get_or_start(&self.kafka, || {
            install::kafka(&progress)?;
            Kafka::start(kafka::Options::default().for_benchmarks())
        })
    }

    pub(crate) fn redis(&self) -> Outcome<&Redis> {
        get_or_start(&self.redis, || {
            redis::download(&progress)?;
            Redis::start()
        })
    }

    /// Returns Redis 8 itself, which syncs its append-only file once per second.
    pub(crate) fn redis_everysec(&self) -> Outcome<&Redis> {
        get_or_start(&self.redis_everysec, || {
            let arguments = vec!["--appendfsync".to_owned(), "everysec".to_owned()];
            Redis::start_from(redis::download_redis(&progress)?, redis::Options { tls: None, arguments })
        })
    }
}

/// Returns options for a PostgreSQL server with durable commits. Downloads PostgreSQL if it is not installed.
pub(crate) fn postgres_options() -> Result<Options, ServiceError> {
    let options = match Binaries::find(None) {
        Ok(binaries) => Options::default().with_major(binaries.major),
        Err(_) => {
            let newest = *install::POSTGRES_MAJORS.end();
            install::postgres(newest, &progress)?;
            Options::default().with_major(newest)
        }
    };
    Ok(options.durable().with_setting("shared_buffers", "256MB"))
}

fn get_or_start<T>(server: &OnceCell<T>, start: impl FnOnce() -> Result<T, ServiceError>) -> Outcome<&T> {
    if server.get().is_none() {
        // Start-up takes up to a minute and must not block the scenario's other tasks.
        let running = tokio::task::block_in_place(start)?;
        return Ok(server.get_or_init(|| running));
    }
    server.get().ok_or_else(|| "the server was not started".into())
}

/// Returns the current NATS server. Downloads it if it is not installed.
pub(crate) fn nats_binary() -> Result<Binary, ServiceError> {
    if Binary::find(Version::New).is_err() {
        nats::download(Version::New, &progress)?;
    }
    Binary::find(Version::New)
}

pub(crate) fn progress(line: &str) {
    eprintln!("{line}");
}

/// Adds the PostgreSQL version to the report.
pub(crate) async fn record_postgres_version(report: &mut Report, url: &str) -> Outcome {
    let mut connection = PgConnection::connect(url).await?;
    let version: String = sqlx::query_scalar("SHOW server_version").fetch_one(&mut connection).await?;
    report.record_setting("PostgreSQL", version);
    Ok(())
}
