//! `status`: what the outbox holds, who works on it, and what holds events up.

use std::fmt::Write as _;
use std::time::Duration;

use outbox_core::{BreakerState, Condition};
use outbox_pg::SchemaName;
use outbox_pg::status::{Count, RouteOwner, Status};
use serde::Serialize;
use sqlx::PgConnection;

use super::args::Output;
use super::output::{Lines, harmless, print};
use crate::failure::Failure;
use crate::settings::Settings;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    schema: String,
    pending: CountReport,
    oldest_pending_age_seconds: Option<f64>,
    scheduled: CountReport,
    retrying: CountReport,
    blocked: CountReport,
    dead_letters: CountReport,
    /// Fingerprint of the routes in force.
    config_in_force: Option<String>,
    owners: Vec<OwnerReport>,
}

#[derive(Debug, Serialize)]
struct CountReport {
    rows: u64,
    /// `false`: beyond the limit up to which rows are counted; then an estimate or a lower bound.
    exact: bool,
}

#[derive(Debug, Serialize)]
struct OwnerReport {
    route: String,
    relay: Option<String>,
    relay_id: Option<String>,
    version: Option<String>,
    buckets: u64,
    lease_left_seconds: Option<f64>,
    deaths: u32,
    /// Fingerprint of its routes.
    config: Option<String>,
    /// Its routes are not those in force.
    standby: bool,
    told_seconds: Option<f64>,
    condition: Option<Condition>,
}

pub(crate) async fn status(settings: &Settings, output: Output) -> Result<(), Failure> {
    let mut connection = super::database::connect(settings).await?;
    let report = super::database::answer(Report::ask(&mut connection, &settings.database.schema)).await?;
    print(output, &report.text(), &report)
}

impl Report {
    pub(crate) async fn ask(connection: &mut PgConnection, schema: &SchemaName) -> Result<Self, Failure> {
        let status = outbox_pg::status::status(connection, schema).await.map_err(|error| Failure::failed(&error))?;
        Ok(Self::new(schema.as_str(), &status))
    }

    fn new(schema: &str, status: &Status) -> Self {
        Self {
            schema: schema.to_owned(),
            pending: status.pending.count.into(),
            oldest_pending_age_seconds: status.pending.oldest_age.as_ref().map(Duration::as_secs_f64),
            scheduled: status.scheduled.into(),
            retrying: status.retries.into(),
            blocked: status.blocked.into(),
            dead_letters: status.dead_letters.into(),
            config_in_force: status.in_force.clone(),
            owners: status.owners.iter().map(|owner| OwnerReport::new(owner, status.in_force.as_deref())).collect(),
        }
    }

    fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, value: String| {
            let _ = writeln!(text, "{name:<16}{}", harmless(&value, Lines::One)); // writing to a String can't fail
        };
        let oldest = self.oldest_pending_age_seconds.map(|age| format!(", oldest {age:.1} s")).unwrap_or_default();
        line("schema", self.schema.clone());
        line("pending", format!("{}{oldest}", self.pending.text()));
        line("scheduled", self.scheduled.text());
        line("retrying", self.retrying.text());
        line("blocked", self.blocked.text());
        line("dead letters", self.dead_letters.text());
        if let Some(config) = &self.config_in_force {
            line("config", format!("{} is in force", short(config)));
        }
        if self.owners.is_empty() {
            line("routes", "none has run yet".to_owned());
        }
        for owner in &self.owners {
            line("route", owner.text());
            for (name, value) in owner.details() {
                line(&format!("  {name}"), value);
            }
        }
        text
    }
}

impl CountReport {
    fn text(&self) -> String {
        if self.exact { self.rows.to_string() } else { format!("about {} or more", self.rows) }
    }
}

impl From<Count> for CountReport {
    fn from(count: Count) -> Self {
        Self { rows: count.rows, exact: count.exact }
    }
}

impl OwnerReport {
    fn new(owner: &RouteOwner, in_force: Option<&str>) -> Self {
        Self {
            route: owner.route.clone(),
            relay: owner.name.clone(),
            relay_id: owner.owner.map(|id| id.to_string()),
            version: owner.version.clone(),
            buckets: owner.buckets,
            lease_left_seconds: owner.lease_left.as_ref().map(Duration::as_secs_f64),
            deaths: owner.deaths,
            config: owner.fingerprint.clone(),
            standby: owner.fingerprint.is_some() && owner.fingerprint.as_deref() != in_force,
            told_seconds: owner.told_ago.as_ref().map(Duration::as_secs_f64),
            condition: owner.condition.clone(),
        }
    }

    fn text(&self) -> String {
        let Self { route, buckets, .. } = self;
        let Some(relay_id) = &self.relay_id else { return format!("{route}: {buckets} buckets without an owner") };
        let relay = self.relay.as_deref().unwrap_or("unknown relay");
        let lease = match self.lease_left_seconds {
            Some(left) if left > 0.0 => format!("lease ends in {left:.1} s"),
            Some(_) => "lease has ended".to_owned(),
            None => "its row is gone".to_owned(),
        };
        format!("{route}: {buckets} buckets owned by {relay} ({relay_id}), {lease}")
    }

    /// What else is known of the relay, each with a name: first what holds events up.
    fn details(&self) -> Vec<(&'static str, String)> {
        let (Some(version), Some(config)) = (&self.version, &self.config) else { return Vec::new() };
        let mut details = Vec::new();
        let condition = self.condition.clone().unwrap_or_default();
        if self.standby {
            let difference = condition.difference.map(|text| format!(": {text}")).unwrap_or_default();
            details.push(("stands by", format!("until relays with other routes have stopped{difference}")));
        } else if self.condition.is_some() {
            details.extend(condition.database_error.as_ref().map(|error| ("database", error.clone())));
            details.push(("destination", destination(&condition)));
            let (count, first) = (condition.paused_topics, condition.paused_topic);
            details.extend(first.map(|first| ("topics", format!("{count} paused, among them {first}"))));
            let wakeup = match condition.listener_up {
                Some(true) => "by the doorbell",
                Some(false) => "by polling: no session listens to the doorbell",
                None => "by polling",
            };
            details.push(("woken", wakeup.to_owned()));
        }
        let told =
            self.told_seconds.map_or_else(|| "tells nothing more".to_owned(), |ago| format!("told {ago:.1} s ago"));
        details.push(("relay", format!("version {version}, config {}, {told}", short(config))));
        details
    }
}

/// Enough of a fingerprint for people to compare.
fn short(config: &str) -> &str {
    config.get(..8).unwrap_or(config)
}

fn destination(condition: &Condition) -> String {
    let span = span(condition.destination_seconds);
    match (condition.breaker, &condition.destination_error) {
        (Some(breaker), Some(error)) => format!("has failed for {span}, breaker {}: {error}", breaker.as_str()),
        (Some(BreakerState::Closed), None) => format!("has worked for {span}"),
        (Some(breaker), None) => format!("is being checked, breaker {}", breaker.as_str()),
        (None, _) => "nothing told yet".to_owned(),
    }
}

/// Whole seconds as people say them.
fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
