//! The syntax of libpq connection strings: URLs and `keyword=value` lists.
//!
//! The sqlx parser rejects host lists and empty hosts, and the tokio-postgres parser rejects the certificate
//! parameters.
//! <https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNSTRING>

use outbox_core::wire::percent_decode;

const SCHEMES: [&str; 2] = ["postgres://", "postgresql://"];

pub(super) const MALFORMED: &str =
    "must look like postgres://user:password@host:5432/database, with special characters percent-encoded";

/// Decoded parameters in their written order.
pub(super) type Parameters = Vec<(String, String)>;

/// Splits a connection string into parameters. Errors never quote the input.
pub(super) fn parse(text: &str) -> Result<Parameters, &'static str> {
    if let Some(rest) = SCHEMES.iter().find_map(|scheme| text.trim().strip_prefix(scheme)) {
        return parse_url(rest);
    }

    match parse_keywords(text) {
        Some(parameters) if !parameters.is_empty() => Ok(parameters),
        _ => Err(MALFORMED),
    }
}

/// Parses the part of a URL that follows its scheme.
fn parse_url(text: &str) -> Result<Parameters, &'static str> {
    if SCHEMES.iter().any(|scheme| text.contains(scheme)) {
        return Err(
            "contains several URLs; list the hosts in one: postgres://user:password@host1:5432,host2:5432/database",
        );
    }
    if !outbox_core::is_percent_encoded(text) {
        return Err("has a `%` that is not followed by two hexadecimal digits; write `%25` for a percent sign");
    }

    let (text, _fragment) = split(text, '#');
    let (text, query) = split(text, '?');
    let (authority, database) = split(text, '/');
    let (userinfo, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = split(userinfo, ':');
    let (hosts, ports): (Vec<&str>, Vec<&str>) = addresses.split(',').map(host_and_port).unzip();

    let mut parameters = Parameters::new();
    for (name, value) in [
        ("user", user),
        ("password", password),
        ("host", hosts.join(",").as_str()),
        ("port", ports.join(",").as_str()),
        ("dbname", database.trim_start_matches('/')),
    ] {
        if !value.is_empty() {
            parameters.push((name.to_owned(), decode(value)?));
        }
    }

    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or(("", pair));
        parameters.push((decode(name)?, decode(value)?));
    }

    Ok(parameters)
}

fn host_and_port(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((ipv6, port)) => (ipv6, port.strip_prefix(':').unwrap_or(port)),
        None => split(address, ':'),
    }
}

/// Splits at the first `separator`. Without one, the second part is empty.
fn split(text: &str, separator: char) -> (&str, &str) {
    text.split_once(separator).unwrap_or((text, ""))
}

fn decode(text: &str) -> Result<String, &'static str> {
    String::from_utf8(percent_decode(text.as_bytes())).map_err(|_| MALFORMED)
}

/// Parses a `keyword=value` list. Returns `None` if it is malformed.
fn parse_keywords(mut text: &str) -> Option<Parameters> {
    let mut parameters = Parameters::new();
    while !text.trim().is_empty() {
        let (name, after_name) = text.split_once('=')?;
        if name.contains(':') {
            return None;
        }

        let (value, after_value) = split_value(after_name.trim_start())?;
        parameters.push((name.trim().to_owned(), value));
        text = after_value;
    }
    Some(parameters)
}

/// Returns the unescaped value at the start of `text`, and the text after it. Returns `None` if a quote or an escape is
/// unfinished.
fn split_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let mut characters = text.strip_prefix('\'').unwrap_or(text).chars();

    let mut value = String::new();
    loop {
        match characters.next() {
            None if is_quoted => return None,
            None => break,
            Some('\'') if is_quoted => break,
            Some('\\') => value.push(characters.next()?),
            Some(space) if space.is_ascii_whitespace() && !is_quoted => break,
            Some(other) => value.push(other),
        }
    }

    Some((value, characters.as_str()))
}
