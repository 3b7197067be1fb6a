//! A consuming process that prints the number of each event that it handles.

use std::process::Stdio;

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig, Service, shutdown_signal};
use outbox_fixtures::subscription::Subscription;
use outbox_services::process::Identity;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::{TIMEOUT, native};
use crate::Outcome;
use crate::consumer::child::Placed;

/// The first argument with which the benchmark runs itself as a replica.
pub(crate) const CHILD: &str = "--replica";

/// Killed when dropped.
pub(super) struct Replica(Child);

impl Replica {
    pub(super) fn start(
        kind: &str,
        subscription: &Subscription,
        database: &str,
        arrivals: mpsc::Sender<i64>,
    ) -> Outcome<Self> {
        let Subscription { broker, url, name } = subscription;
        let [_, subscriber_url] = subscription.urls();
        let mut command = Command::new(std::env::current_exe()?);
        command.args([CHILD, kind, broker, url, name, &subscriber_url, database]);
        command.envs([("AWS_ACCESS_KEY_ID", "bench"), ("AWS_SECRET_ACCESS_KEY", "bench")]);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("the replica has no output")?).lines();
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                arrivals.send(line.parse().ok()?).await.ok()?;
            }
            Some(())
        });
        Ok(Self(child))
    }

    pub(super) fn signal(&self, signal: &str) -> Outcome {
        Ok(self.0.id().and_then(Identity::of).ok_or("the replica has exited")?.signal(signal)?)
    }

    pub(super) async fn stop(mut self) -> Outcome {
        self.signal("TERM")?;
        self.0.wait().await?;
        Ok(())
    }
}

/// Consumes until the process is told to stop.
pub(crate) async fn consume() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let [kind, broker, url, name, subscriber_url, database] = arguments.try_into().map_err(|_| "wrong arguments")?;
    if kind == "native" {
        return Box::pin(native::consume(&Subscription { broker, url, name })).await;
    }
    // Each subscription needs a queue of its own in the shared database.
    let unique: String = name.chars().rev().filter(char::is_ascii_alphanumeric).take(20).collect();
    let subscriber = outbox_relay::url::subscriber(&subscriber_url)?;
    let consumer = Consumer::builder(format!("takeover_{unique}"), PgConfig::new(database), subscriber)
        .with_route(|route| route.with_lease(TIMEOUT))
        .with_concurrency(2)
        .handle(print);
    Ok(Service::builder().consumer(consumer).build()?.run(shutdown_signal()).await?)
}

async fn print(event: Placed, _: &mut Context) -> HandlerResult {
    println!("{}", event.order);
    Ok(())
}
