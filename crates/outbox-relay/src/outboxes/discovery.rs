//! Finds the outboxes that a process serves.
//!
//! A [`Discovery`] lists outboxes by name, with a set of schema patterns, a query or a callback. The relay turns that
//! into a [`Lister`], which has database connections and lists its outboxes periodically. [`merge`] then combines the
//! lists of all discoveries.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use outbox_core::{ConfigError, MAX_NAME_BYTES, Pattern};
use outbox_pg::outboxes::{Budget, Database, MAX_OUTBOXES, Row};
use outbox_pg::{PgConfig, SchemaName};
use tokio::time::Instant;

use crate::telemetry::LogLimit;

/// How often the warning about a discovery without outboxes is repeated.
const EMPTY_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The connection budget of [`Discovery::list`], which uses one discovery at a time.
const LIST_CONNECTIONS: u32 = 20;

const CALLBACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before retrying a failed discovery, if the interval is longer.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// An outbox's settings, or the reason why it cannot be served.
pub(super) type SettingsResult = Result<PgConfig, String>;

/// The outboxes that one discovery has listed, or the reason why it failed.
pub(super) type ListResult = Result<Vec<ListedOutbox>, String>;

/// The result of `Database::key`: the URL, the URL for `LISTEN` and the database name. It is equal for configurations
/// that connect to a database in the same way. It contains their connection strings, so it must not be logged.
pub(super) type DatabaseKey = [Option<String>; 3];

type Callback = Arc<dyn Fn() -> BoxFuture<'static, ListResult> + Send + Sync>;

/// A way to find named outboxes, which is used again while the relay runs.
///
/// A name has 1 to 255 bytes and no control characters. An outbox with an invalid or ambiguous name is reported and not
/// served. So is a second name for the same connection string and schema.
#[derive(Debug, Clone)]
pub struct Discovery(Kind<PgConfig>);

impl Discovery {
    /// The schemas of one database that match a pattern. Each outbox is named after its schema.
    pub fn schemas(database: PgConfig, patterns: impl IntoIterator<Item = Pattern>) -> Self {
        Self(Kind::Schemas(database, patterns.into_iter().collect()))
    }

    /// The rows of a read-only query on `database`. It returns the column `name`, and any of `schema`, `dbname` and
    /// `url`. Each of those, unless null, replaces that part of `database` for the row's outbox.
    pub fn query(database: PgConfig, sql: impl Into<String>) -> Self {
        Self(Kind::Query(database, sql.into()))
    }

    /// The names and settings that a callback returns within 30 s. Its errors are shown to operators, so they must not
    /// contain secrets. Outboxes with the same connection strings share connections. Those are opened with the settings
    /// of the first such outbox.
    pub fn callback<F, Fut, I, N, E>(callback: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<I, E>> + Send + 'static,
        I: IntoIterator<Item = (N, PgConfig)>,
        N: Into<String>,
        E: fmt::Display,
    {
        let callback: Callback = Arc::new(move || {
            let listed = callback().map(|result| match result {
                Ok(outboxes) => {
                    Ok(outboxes.into_iter().map(|(name, config)| ListedOutbox::valid(name, config)).collect())
                }
                Err(error) => Err(error.to_string()),
            });
            listed.boxed()
        });

        Self(Kind::Callback(callback))
    }

    /// Lists the outboxes of each discovery once, for example to migrate every outbox.
    pub async fn list(discoveries: &[Self]) -> Listing {
        let mut listed = Vec::new();
        let mut errors = Vec::new();
        let mut warnings = Vec::new();

        for discovery in discoveries {
            match discovery.list_once().await {
                Ok(outboxes) if outboxes.is_empty() => warnings.push(discovery.0.empty_reason()),
                Ok(outboxes) => listed.extend(outboxes),
                Err(error) => errors.push(error),
            }
        }

        let is_served = |_: &str| false;
        Listing { outboxes: merge(&listed, is_served), errors, warnings }
    }

    /// Lists the outboxes once, with a connection limit (`Budget`) of its own.
    async fn list_once(&self) -> ListResult {
        let lister = Budget::new(LIST_CONNECTIONS)
            .and_then(|budget| self.to_lister(&budget))
            .map_err(|error| error.to_string())?;

        // No other database shares this budget, so a slow connection attempt delays none.
        let has_long_timeout = true;
        lister.list(has_long_timeout).await
    }

    /// Prepares the discovery for use. Its connections count against `budget`.
    pub(super) fn to_lister(&self, budget: &Budget) -> Result<Lister, ConfigError> {
        let kind = match &self.0 {
            Kind::Schemas(config, patterns) => Kind::Schemas(Catalog::new(config, budget)?, patterns.clone()),
            Kind::Query(config, sql) => Kind::Query(Catalog::new(config, budget)?, sql.clone()),
            Kind::Callback(callback) => Kind::Callback(Arc::clone(callback)),
        };

        Ok(Lister(kind))
    }
}

/// The result of [`Discovery::list`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// Each outbox's settings, or the reason why it cannot be served.
    pub outboxes: BTreeMap<String, Result<PgConfig, String>>,
    /// The errors of the discoveries that failed. Their outboxes are missing.
    pub errors: Vec<String>,
    /// A message for each discovery that found no outbox.
    pub warnings: Vec<String>,
}

/// One entry in the list of a discovery.
#[derive(Clone)]
pub(super) struct ListedOutbox {
    name: String,
    settings: SettingsResult,
}

impl ListedOutbox {
    fn valid(name: impl Into<String>, config: PgConfig) -> Self {
        Self { name: name.into(), settings: Ok(config) }
    }
}

/// How a discovery lists outboxes. `D` is the database that it queries: a `PgConfig` in a [`Discovery`], and a
/// [`Catalog`] in a [`Lister`].
#[derive(Clone)]
enum Kind<D> {
    Schemas(D, Vec<Pattern>),
    Query(D, String),
    Callback(Callback),
}

impl<D> Kind<D> {
    /// Explains why the discovery may have listed no outbox.
    fn empty_reason(&self) -> String {
        match self {
            Self::Schemas(_, patterns) => format!("no schema matches {patterns:?}"),
            Self::Query(..) => "the discovery query returned no rows; row security may hide them".to_owned(),
            Self::Callback(_) => "the list of databases is empty".to_owned(),
        }
    }
}

impl<D> fmt::Debug for Kind<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Schemas(_, patterns) => f.debug_tuple("Schemas").field(patterns).finish(),
            Self::Query(..) => f.write_str("Query"),
            Self::Callback(_) => f.write_str("Callback"),
        }
    }
}

/// A discovery that is ready for use.
#[derive(Debug)]
pub(super) struct Lister(Kind<Catalog>);

impl Lister {
    /// Explains why the discovery may have listed no outbox.
    pub(super) fn empty_reason(&self) -> String {
        self.0.empty_reason()
    }

    /// Lists the outboxes every `interval`, and passes each result to `report`. Runs until it is dropped.
    pub(super) async fn run(self, interval: Duration, report: impl Fn(ListResult)) {
        let mut has_failed = false;
        let mut empty_log = LogLimit::once_per(EMPTY_WARNING_INTERVAL);

        loop {
            let result = self.list(has_failed).await;
            has_failed = result.is_err();

            let is_empty = result.as_ref().is_ok_and(Vec::is_empty);
            if is_empty && empty_log.permit(Instant::now()) {
                tracing::warn!(reason = self.empty_reason(), "discovery finds no outboxes");
            }
            report(result);

            let pause = if has_failed { interval.min(RETRY_DELAY) } else { interval };
            tokio::time::sleep(pause).await;
        }
    }

    /// The timeout for connecting is usually short, so that a database that is down does not delay the others. It is
    /// long after a failure, and if the connection budget is not shared.
    async fn list(&self, has_long_timeout: bool) -> ListResult {
        // `Row`'s constructors run the queries. Their futures are large, so they are boxed.
        match &self.0 {
            Kind::Schemas(catalog, patterns) => {
                let rows = Box::pin(Row::schemas(&catalog.database, patterns, has_long_timeout)).await;
                Ok(catalog.outboxes_of(rows.map_err(|error| error.to_string())?))
            }
            Kind::Query(catalog, sql) => {
                let rows = Box::pin(Row::query(&catalog.database, sql, has_long_timeout)).await;
                Ok(catalog.outboxes_of(rows.map_err(|error| error.to_string())?))
            }
            Kind::Callback(callback) => list_by_callback(callback).await,
        }
    }
}

/// Calls the user's callback, which may hang, panic or return too many outboxes.
async fn list_by_callback(callback: &Callback) -> ListResult {
    // The call is inside the `async` block so that a panic is caught even before the callback has returned its future.
    let call = AssertUnwindSafe(async { callback().await }).catch_unwind();
    let listed = match tokio::time::timeout(CALLBACK_TIMEOUT, call).await {
        Ok(Ok(result)) => result?,
        Ok(Err(_panic)) => return Err("the discovery callback panicked".to_owned()),
        Err(_elapsed) => return Err(format!("the discovery callback did not return within {CALLBACK_TIMEOUT:?}")),
    };

    if listed.len() > MAX_OUTBOXES {
        return Err(format!("more than {MAX_OUTBOXES} outboxes"));
    }

    Ok(listed)
}

/// A database that lists outboxes. They inherit its settings.
struct Catalog {
    database: Database,
    schema: SchemaName,
}

impl Catalog {
    fn new(config: &PgConfig, budget: &Budget) -> Result<Self, ConfigError> {
        Ok(Self { database: Database::new(config, budget)?, schema: config.schema.clone() })
    }

    fn outboxes_of(&self, rows: Vec<Row>) -> Vec<ListedOutbox> {
        rows.into_iter().map(|row| ListedOutbox { name: row.name.clone(), settings: self.settings_of(row) }).collect()
    }

    /// Applies a row's columns to this database's settings.
    fn settings_of(&self, row: Row) -> SettingsResult {
        let mut config = self.database.config(&self.schema);

        // A URL replaces the whole address.
        if let Some(url) = row.url {
            config.url = url;
            config.url_source = None;
            config.dbname = None;
            config.listen_url = None;
            config.listen_url_source = None;
        }

        if let Some(dbname) = row.dbname {
            config.dbname = Some(dbname);
        }
        if let Some(schema) = row.schema {
            config.schema = SchemaName::new(schema).map_err(|error| error.to_string())?;
        }

        Ok(config)
    }
}

/// Combines the discoveries' lists. An outbox with an invalid or ambiguous name gets an error in place of its settings.
///
/// If one outbox has two names, it keeps the name under which it `is_served` already.
pub(super) fn merge<'a>(
    listed: impl IntoIterator<Item = &'a ListedOutbox>,
    is_served: impl Fn(&str) -> bool,
) -> BTreeMap<String, SettingsResult> {
    let mut merged: BTreeMap<String, SettingsResult> = BTreeMap::new();

    for ListedOutbox { name, settings } in listed {
        if !is_valid_name(name) {
            let problem = format!("a name needs 1 to {MAX_NAME_BYTES} bytes, no control characters and more than dots");
            merged.insert(printable_name(name), Err(problem));
            continue;
        }

        let Some(earlier) = merged.get_mut(name) else {
            merged.insert(name.clone(), settings.clone());
            continue;
        };

        // Two discoveries may list the same outbox under the same name. Only different outboxes are a conflict.
        if !is_same_outbox(earlier, settings) {
            *earlier = Err("different outboxes have this name".to_owned());
        }
    }

    reject_second_names(&mut merged, is_served);
    merged
}

/// Shortens an invalid name, and quotes it with its control characters escaped.
fn printable_name(name: &str) -> String {
    let shortened = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
    format!("{shortened:?}")
}

fn is_same_outbox(one: &SettingsResult, other: &SettingsResult) -> bool {
    match (one, other) {
        (Ok(one), Ok(other)) => location(one) == location(other),
        (Err(one), Err(other)) => one == other,
        _ => false,
    }
}

/// A name is sent in a message header and is a segment of the console's URLs, so it must be valid in both.
fn is_valid_name(name: &str) -> bool {
    let is_blank = name.trim_matches(['.', ' ']).is_empty();
    !is_blank && name.len() <= MAX_NAME_BYTES && !name.contains(char::is_control)
}

/// Gives an error to each name whose outbox already has another name, so that no outbox is served twice. The names that
/// are being served are considered first, and so are kept.
fn reject_second_names(outboxes: &mut BTreeMap<String, SettingsResult>, is_served: impl Fn(&str) -> bool) {
    let (served, new): (Vec<_>, Vec<_>) = outboxes.iter_mut().partition(|(name, _)| is_served(name));
    let mut first_names = HashMap::new();

    for (name, result) in served.into_iter().chain(new) {
        let Ok(config) = result else { continue };

        let first = *first_names.entry(location(config)).or_insert(name);
        if first != name {
            *result = Err(format!("it is the same outbox as `{first}`"));
        }
    }
}

/// Identifies an outbox, whatever its name.
fn location(config: &PgConfig) -> (DatabaseKey, SchemaName) {
    (Database::key(config), config.schema.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_ambiguous_names_are_reported_without_affecting_others() {
        let at = |name: &str, host: &str| ListedOutbox::valid(name, PgConfig::new(format!("postgres://{host}/app")));
        let found =
            [at("a", "1"), at("a", "1"), at("b", "2"), at("b", "3"), at("c", "4"), at("d", "4"), at("e\n", "5")];
        let merged = merge(&found, |name| name == "d");
        let problems: Vec<_> = merged
            .iter()
            .map(|(name, result)| (&**name, result.as_ref().err().map_or("", |text| &text[..16])))
            .collect();
        let expected = [
            (r#""e\n""#, "a name needs 1 t"),
            ("a", ""),
            ("b", "different outbox"),
            ("c", "it is the same o"),
            ("d", ""),
        ];
        assert_eq!(problems, expected);
    }
}
