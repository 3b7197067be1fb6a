//! The `[admin]` section.

use std::path::Path;

use outbox_pg::PgConfig;

use super::Admin;
use super::database::PLACEHOLDER_URL;
use super::keys::Value;
use super::lookup::Lookup;
use super::path::KeyPath;
use super::raw::Raw;
use super::section::Section;
use super::token_file;
use crate::admin::failure::problem::InvalidInput;
use crate::admin::token::Token;

/// Reads the section. `relay_login` holds the settings of `[database]`, if that has a URL.
pub(super) fn read(
    lookup: &Lookup<'_>,
    relay_login: Option<&PgConfig>,
    problems: &mut Vec<InvalidInput>,
) -> Option<Admin> {
    let section = Section::new(lookup, "admin");

    let token = bearer_token(lookup, "token", problems);
    let read_token = bearer_token(lookup, "read_token", problems);
    if token.is_some() && section.text("token") == section.text("read_token") {
        problems.push(section.problem("read_token", "must differ from admin.token"));
    }

    let pg = login(&section, relay_login, problems);
    let Value::Address(listen) = section.value("listen")? else { return None };
    Some(Admin { listen, token, read_token, pg })
}

/// Whether the API and operators' commands have a login of their own.
pub(super) fn has_own_login(lookup: &Lookup<'_>) -> bool {
    Section::new(lookup, "admin").is_set("database_url")
}

fn bearer_token(lookup: &Lookup<'_>, name: &str, problems: &mut Vec<InvalidInput>) -> Option<Token> {
    let section = Section::new(lookup, "admin");
    let token = match Token::new(section.text(name)?) {
        Ok(token) => token,
        Err(problem) => {
            problems.push(section.problem(name, problem).remedy("generate one with `openssl rand -hex 32`"));
            return None;
        }
    };

    // A pipe cannot be read twice, so its token stays as it is.
    let key = KeyPath::top_level("admin").child(name).with_file_suffix();
    match lookup.merged.values.get(&key).map(|entry| &entry.raw) {
        Some(Raw::String(file) | Raw::Untyped(file)) if Path::new(file).is_file() => {
            Some(token_file::named(&key.to_string(), file.into()))
        }
        _ => Some(token),
    }
}

/// Returns the relay's connection settings, with `database_url` in place of their URL if it is set.
fn login(section: &Section<'_>, relay_login: Option<&PgConfig>, problems: &mut Vec<InvalidInput>) -> Option<PgConfig> {
    let Some(url) = section.text("database_url") else { return relay_login.cloned() };

    let mut pg = relay_login.cloned().unwrap_or_else(|| PgConfig::new(PLACEHOLDER_URL));
    pg.url = url;
    pg.url_source = section.source("database_url");

    if let Err(error) = pg.connect_options() {
        problems.push(section.problem("database_url", error.problem));
    }
    Some(pg)
}
