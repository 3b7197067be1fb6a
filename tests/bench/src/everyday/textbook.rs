//! The textbook relay: a trigger notifies for each row, and a loop locks, prints and deletes the oldest rows.

use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use futures_util::FutureExt as _;
use sqlx::postgres::{PgConnectOptions, PgListener};
use sqlx::{Connection as _, PgConnection};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::Outcome;

/// The first argument with which the benchmark runs itself as the textbook relay.
pub(crate) const CHILD: &str = "--textbook-relay";

/// The table has the same name as the relay's, so that producers run the same `INSERT`.
pub(super) const SCHEMA: &str = "
    CREATE SCHEMA outbox;
    CREATE TABLE outbox.events (
      id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
      aggregate_type text NOT NULL, aggregate_id text NOT NULL, event_type text NOT NULL, payload json NOT NULL);
    CREATE FUNCTION outbox.notify_each() RETURNS trigger LANGUAGE plpgsql AS
      $$ BEGIN PERFORM pg_notify('textbook', ''); RETURN NULL; END $$;
    CREATE TRIGGER notify_each AFTER INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION outbox.notify_each();";

const CLAIM: &str = "SELECT id, payload::text FROM outbox.events ORDER BY id LIMIT 200 FOR UPDATE SKIP LOCKED";

/// The `LIMIT` of [`CLAIM`]. As a parameter, it would make PostgreSQL plan every execution.
const BATCH: usize = 200;

const DELETE: &str = "DELETE FROM outbox.events WHERE id = ANY ($1)";

/// The longest wait for a notification.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the relay as a child process. `url` is taken to be a pooler's if it differs from `listen_url`.
pub(super) fn spawn(url: &str, listen_url: &str) -> Outcome<(Child, ChildStdout)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([CHILD, url, listen_url]).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let output = child.stdout.take().ok_or("the textbook relay has no output pipe")?;
    Ok((child, output))
}

/// Writes each event's payload to standard output until the process is killed.
pub(crate) async fn relay() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let [url, listen_url] = &arguments[..] else { return Err("expected URL LISTEN_URL".into()) };
    let is_direct = url == listen_url;
    // PgBouncer rejects `extra_float_digits` as a startup parameter.
    let options = url.parse::<PgConnectOptions>()?.extra_float_digits(None);
    let mut connection = PgConnection::connect_with(&options).await?;
    let mut listener = Box::pin(PgListener::connect(listen_url)).await?;
    Box::pin(listener.listen("textbook")).await?;
    loop {
        let mut transaction = connection.begin().await?;
        let rows: Vec<(i64, String)> = sqlx::query_as(CLAIM).persistent(is_direct).fetch_all(&mut *transaction).await?;
        if !rows.is_empty() {
            let lines: String = rows.iter().flat_map(|(_, payload)| [payload.as_str(), "\n"]).collect();
            std::io::stdout().write_all(lines.as_bytes())?;
            let ids: Vec<i64> = rows.iter().map(|(id, _)| *id).collect();
            sqlx::query(DELETE).persistent(is_direct).bind(ids).execute(&mut *transaction).await?;
        }
        transaction.commit().await?;
        if rows.len() < BATCH {
            timeout(POLL_INTERVAL, Box::pin(listener.recv())).await.ok().transpose()?;
            // The next read covers every notification that has already arrived.
            while listener.recv().now_or_never().transpose()?.is_some() {}
        }
    }
}
