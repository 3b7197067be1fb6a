//! `check`: is the configuration right, and with `--connect`, could a relay run?

use outbox_core::{Envelope, ErrorKind, NewEvent, Payload, Publisher, Routes};
use outbox_pg::check::{Facts, Finding, Severity, facts, is_same_database};
use outbox_pg::retention::{missing_rights, missing_rights_to_dead_letters};
use outbox_pg::{Doorbell, PgConfig};
use serde::Serialize;
use sqlx::PgConnection;

use super::args::Output;
use super::output::print;
use crate::brokers::State;
use crate::failure::{Failure, with_causes};
use crate::settings::{RouteSettings, Settings, Shown, Wakeup, joined};

/// Routes that one warning names.
const MOST_NAMES: usize = 5;

#[derive(Debug, Default, Serialize)]
struct Report {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Vec<Shown>>,
    findings: Vec<Item>,
}

#[derive(Debug, Serialize)]
struct Item {
    about: &'static str,
    severity: &'static str,
    text: String,
}

impl Item {
    const fn new(about: &'static str, severity: &'static str, text: String) -> Self {
        Self { about, severity, text }
    }
}

pub(crate) async fn check(settings: &Settings, connect: bool, show: bool, output: Output) -> Result<(), Failure> {
    let mut report = Report { config: show.then(|| settings.shown.clone()), findings: Vec::new() };
    // Made also without --connect: they check their own part of the configuration.
    let publishers = crate::brokers::connect(&settings.routes)?;
    report.findings.push(Item::new("config", "ok", "the configuration is valid".to_owned()));
    report.splits(settings);
    let warnings = crate::settings::warnings::of_routes(&settings.routes);
    report.findings.extend(warnings.into_iter().map(|text| Item::new("config", "warning", text)));
    report.findings.extend(
        settings
            .routes
            .iter()
            .zip(&publishers)
            .filter_map(|(route, publisher)| sample_topic(route, publisher.as_ref())),
    );
    if connect {
        report.database(settings).await;
        for (route, publisher) in settings.routes.iter().zip(&publishers) {
            report.broker(route, publisher.as_ref()).await;
        }
    }
    for publisher in publishers {
        publisher.close().await;
    }
    print(output, &report.text(), &report)?;
    let errors = report.findings.iter().filter(|item| item.severity == "error").count();
    match errors {
        0 => Ok(()),
        1 => Err(Failure::Failed("1 check failed".to_owned())),
        _ => Err(Failure::Failed(format!("{errors} checks failed"))),
    }
}

/// Renders a topic from values with dots, which makes escaping visible before the first event is sent.
fn sample_topic(route: &RouteSettings, publisher: &dyn Publisher) -> Option<Item> {
    let template = route.broker.text("topic")?;
    let headers = template.split("{header:").skip(1).filter_map(|rest| rest.split('}').next());
    let event = NewEvent::new("order", "42", "order.placed", Payload::raw_json("{}"));
    let event = headers.fold(event, |event, name| event.with_header(name.trim_end_matches(":tokens"), "header.value"));
    let event = Envelope::new(1, uuid::Uuid::nil().into(), event);
    let (name, topic) = (&route.config.name, publisher.topic(&event));
    Some(Item::new(
        "config",
        "ok",
        format!("route `{name}`: sample topic for event `order.placed` of order 42: `{topic}`"),
    ))
}

impl Report {
    /// Events of one aggregate that go to different routes are not ordered against each other.
    fn splits(&mut self, settings: &Settings) {
        let names = settings.routes.iter().map(|route| (&route.config.name, route.config.filter.clone()));
        let Ok(routes) = Routes::new(names) else { return }; // the configuration was checked before
        let name = |place: usize| routes.iter().nth(place).map(|(name, _)| name).unwrap_or_default();
        for same_first in routes.splits().chunk_by(|one, other| one.0 == other.0) {
            let Some((first, _)) = same_first.first() else { continue };
            let mut others: Vec<String> = same_first.iter().map(|(_, second)| format!("`{}`", name(*second))).collect();
            if others.len() > MOST_NAMES {
                let more = others.split_off(MOST_NAMES).len();
                others.push(format!("{more} more"));
            }
            let text = format!(
                "routes `{}` and {} may divide the events of one aggregate by their types: those are not ordered \
                 against each other; match by aggregate_type alone to keep them in order",
                name(*first),
                joined(&others)
            );
            self.findings.push(Item::new("config", "warning", text));
        }
    }

    async fn database(&mut self, settings: &Settings) {
        let mut connection = match super::database::connect(settings).await {
            Ok(connection) => connection,
            Err(Failure::Failed(text) | Failure::Usage(text)) => {
                return self.findings.push(Item::new("database", "error", text));
            }
            Err(Failure::Config(_)) => return, // the configuration was checked before
        };
        let schema = &settings.database.schema;
        let asked = async { Ok(facts(&mut connection, schema).await.map_err(|error| with_causes(&error))) };
        match super::database::answer(asked).await {
            Ok(Ok(facts)) => {
                self.facts(&facts);
                self.doorbell(settings, &facts);
                self.retention(settings, &mut connection).await;
                self.api(settings, &mut connection).await;
                self.listener(settings, &facts).await;
            }
            Ok(Err(text)) | Err(Failure::Failed(text) | Failure::Usage(text)) => {
                self.findings.push(Item::new("database", "error", text));
            }
            Err(Failure::Config(_)) => {} // no question ends so
        }
    }

    fn facts(&mut self, facts: &Facts) {
        let Facts { server_major, database, schema, role, .. } = facts;
        let text = format!("PostgreSQL {server_major}, database {database}, schema {schema}, role {role}");
        self.findings.push(Item::new("database", "ok", text));
        for Finding { severity, text, .. } in facts.findings() {
            let severity = match severity {
                Severity::Warning => "warning",
                Severity::Error => "error",
            };
            self.findings.push(Item::new("database", severity, text));
        }
    }

    /// The trigger and the configuration must agree.
    fn doorbell(&mut self, settings: &Settings, facts: &Facts) {
        let Some(table) = &facts.table else { return }; // told already
        let text = match (settings.wakeup, table.has_doorbell) {
            (Wakeup::Doorbell { .. }, false) => {
                "relay.wakeup is \"doorbell\", but the trigger that rings is missing or disabled, so an idle relay polls: \
                 run `migrate up --doorbell`, or set relay.wakeup = \"poll\""
            }
            (Wakeup::Poll, true) => {
                "relay.wakeup is \"poll\", but producers still run the trigger that rings: run `migrate up \
                 --no-doorbell` if no other relay wants it"
            }
            _ => return,
        };
        self.findings.push(Item::new("database", "warning", text.to_owned()));
    }

    /// Without partitions published events are kept all the same, and deleted one by one.
    async fn retention(&mut self, settings: &Settings, connection: &mut PgConnection) {
        let schema = &settings.database.schema;
        let asked = async {
            let mut found = Vec::new();
            if settings.history.is_some() {
                let missing = missing_rights(connection, schema).await.map_err(|error| Failure::failed(&error))?;
                found.extend(
                    missing.into_iter().map(|statement| ("keep the partitions of the history in order", statement)),
                );
            }
            if settings.dead_letters.is_some() {
                let missing = missing_rights_to_dead_letters(connection, schema).await;
                let missing = missing.map_err(|error| Failure::failed(&error))?;
                found.extend(missing.into_iter().map(|statement| ("delete dead letters that are old", statement)));
            }
            Ok(found)
        };
        match super::database::answer(asked).await {
            Ok(missing) => self.findings.extend(missing.into_iter().map(|(what, statement)| {
                Item::new("database", "warning", format!("this role can't {what}: {statement}"))
            })),
            Err(Failure::Failed(text) | Failure::Usage(text)) => {
                self.findings.push(Item::new("database", "error", text));
            }
            Err(Failure::Config(_)) => {} // no question ends so
        }
    }

    /// A login of the API's own must lead to the same database: what operators do there is for these events.
    async fn api(&mut self, settings: &Settings, connection: &mut PgConnection) {
        let (Some(_), Some(own), Some(pg)) = (settings.admin.listen, &settings.admin.pg, &settings.database.pg) else {
            return;
        };
        if own.url == pg.url {
            return;
        }
        let asked = async {
            let mut other = super::database::connect_to(own).await?;
            is_same_database(connection, &mut other).await.map_err(|error| Failure::failed(&error))
        };
        let text = match super::database::answer(asked).await {
            Ok(true) | Err(Failure::Config(_)) => return, // no question ends so
            Ok(false) => {
                "leads to another database than database.url: the API would show and change its events".to_owned()
            }
            Err(Failure::Failed(text) | Failure::Usage(text)) => text,
        };
        self.findings.push(Item::new("database", "error", format!("admin.database_url: {text}")));
    }

    /// The doorbell must be heard, where it has an address of its own over that: a relay works without, but polls.
    async fn listener(&mut self, settings: &Settings, facts: &Facts) {
        let (Some(config), Wakeup::Doorbell { fallback }) = (&settings.database.pg, settings.wakeup) else { return };
        let key = if config.listen_url.is_some() { "database.listen_url" } else { "database.url" };
        let mut listening = PgConfig::new(config.listen_url.as_ref().unwrap_or(&config.url));
        listening.ca_file.clone_from(&config.ca_file);
        let text = if let Err(Failure::Failed(text)) = super::database::connect_to(&listening).await {
            format!("{key}: {text}; until it can be reached an idle relay polls")
        } else if facts.table.as_ref().is_some_and(|table| table.has_doorbell)
            && let Ok(doorbell) = Doorbell::new(config, fallback)
            && let Err(why) = doorbell.check().await
        {
            format!("{key}: {why}; until then an idle relay polls")
        } else {
            return;
        };
        self.findings.push(Item::new("database", "warning", text));
    }

    async fn broker(&mut self, settings: &RouteSettings, publisher: &dyn Publisher) {
        let route = &settings.config.name;
        let checked = match (publisher.check().await, settings.broker.state()) {
            (Ok(()), State::Here { examine: Some(examine), .. }) => examine(&settings.broker, settings).await,
            (checked, _) => checked.map(|()| Vec::new()),
        };
        self.findings.extend(
            checked.iter().flatten().map(|text| Item::new("broker", "warning", format!("route `{route}`: {text}"))),
        );
        let item = match checked {
            Ok(_) => Item::new("broker", "ok", format!("route `{route}`: the destination can be reached")),
            Err(error) if error.kind() == ErrorKind::Throttled => {
                Item::new("broker", "warning", format!("route `{route}`: {}", error.report()))
            }
            Err(error) => {
                Item::new("broker", "error", format!("route `{route}`: {}: {}", error.kind(), error.report()))
            }
        };
        self.findings.push(item);
    }

    fn text(&self) -> String {
        let shown = self.config.iter().flatten();
        let shown = shown.map(|Shown { key, value, origin }| format!("{key} = {value}  # {origin}\n"));
        let findings = self.findings.iter().map(|item| format!("{}: {}: {}\n", item.about, item.severity, item.text));
        shown.chain(findings).collect()
    }
}
