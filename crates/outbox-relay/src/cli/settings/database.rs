//! The `[database]` section.
//!
//! Some commands, such as `migrate sql`, need no database, and `outboxes.databases` has its own URLs. So `database.url`
//! is optional here, and `model` calls [`require_url`] if it is needed.

use std::sync::Arc;

use outbox_core::{ConfigError, Routes};
use outbox_pg::{PasswordSource, PgConfig, SchemaName};

use super::Database;
use super::keys::Value;
use super::lookup::Lookup;
use super::section::Section;
use crate::admin::failure::problem::InvalidInput;
use crate::cli::credentials;

/// Stands in for a missing URL, so that the other settings can be validated.
pub(super) const PLACEHOLDER_URL: &str = "postgres://localhost";

/// Reads the section, and checks that its connection limit suffices for `routes`. Returns `None` if the schema is
/// invalid.
pub(super) fn read(
    lookup: &Lookup<'_>,
    routes: Option<&Routes>,
    problems: &mut Vec<InvalidInput>,
) -> Option<DatabaseSection> {
    let section = Section::new(lookup, "database");
    let schema = section.ok_or_report("schema", SchemaName::new(section.text("schema")?), problems);

    let max_connections = section.number("max_connections").map(|number| u32::try_from(number).unwrap_or(u32::MAX));
    if let Err(error) = check_max_connections(max_connections, routes) {
        problems.push(section.invalid_field(error));
    }

    let url = section.text("url");
    let mut pg = with_urls(&section, url.as_deref().unwrap_or(PLACEHOLDER_URL), problems);
    pg.password_source = password_source(&section, problems);
    pg.max_connections = max_connections;
    pg = pg.with_schema(schema?);
    if let Some(file) = section.text("ca_file") {
        pg = pg.with_ca_file(file);
    }

    Some(DatabaseSection { pg, has_url: url.is_some() })
}

/// Reports a missing `database.url`.
pub(super) fn require_url(lookup: &Lookup<'_>, problems: &mut Vec<InvalidInput>) {
    let section = Section::new(lookup, "database");
    if !section.is_set("url") {
        problems.push(section.missing("url", "postgres://relay@localhost/app"));
    }
}

/// The connection settings of the section.
pub(super) struct DatabaseSection {
    /// Without `database.url`, this has [`PLACEHOLDER_URL`]. The other settings still apply to the URLs of
    /// `outboxes.databases`.
    pub(super) pg: PgConfig,
    has_url: bool,
}

impl DatabaseSection {
    /// How the relay logs in, if `database.url` is set.
    pub(super) fn login(&self) -> Option<&PgConfig> {
        self.has_url.then_some(&self.pg)
    }

    pub(super) fn into_database(self, operator_login: Option<Arc<PgConfig>>) -> Database {
        Database { schema: self.pg.schema.clone(), pg: self.has_url.then_some(self.pg), operator_login }
    }
}

/// Validates the connection limit with a placeholder URL, so that it is checked even if the real URL is missing or
/// invalid.
fn check_max_connections(max_connections: Option<u32>, routes: Option<&Routes>) -> Result<(), ConfigError> {
    let mut pg = PgConfig::new(PLACEHOLDER_URL);
    pg.max_connections = max_connections;

    pg.connect_options()?;
    match routes {
        Some(routes) => pg.check_routes(routes),
        None => Ok(()),
    }
}

/// Returns settings that have only `url` and `listen_url`, and validates both.
fn with_urls(section: &Section<'_>, url: &str, problems: &mut Vec<InvalidInput>) -> PgConfig {
    let mut pg = PgConfig::new(url);
    pg.url_source = section.source("url");
    pg.listen_url = section.text("listen_url");
    pg.listen_url_source = section.source("listen_url");

    if let Err(error) = pg.connect_options() {
        problems.push(section.invalid_field(error));
    }
    if pg.listen_url.is_some()
        && let Err(error) = pg.listen_options()
    {
        problems.push(section.invalid_field(error));
    }
    pg
}

fn password_source(section: &Section<'_>, problems: &mut Vec<InvalidInput>) -> Option<PasswordSource> {
    match (section.value("password_command"), section.text("rds_iam_region")) {
        (Some(Value::List(words)), None) => Some(credentials::password_command(words)),
        (None, Some(region)) => section.ok_or_report("rds_iam_region", credentials::rds_iam(&region), problems),
        (Some(_), Some(_)) => {
            let problem = section.problem("rds_iam_region", "contradicts `database.password_command`");
            problems.push(problem.remedy("keep one of them"));
            None
        }
        _ => None,
    }
}
