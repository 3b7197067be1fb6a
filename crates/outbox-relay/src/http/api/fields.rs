//! The fields of a request, from its query or its JSON, each read once and by its name. Pure.

use std::borrow::Cow;
use std::fmt;

use outbox_core::is_percent_encoded;
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::cli::output::{Lines, harmless};
use crate::settings::Problem;

/// Event ids in one request. They fit into its body, and whoever has more of them sends several.
pub(super) const MAX_EVENT_IDS: usize = 1_000;

/// The longest reason of the JSON reader that is passed on, in characters.
const MAX_WHY: usize = 200;

/// What was given, and what was asked for so far.
#[derive(Debug)]
pub(super) struct Fields {
    given: Map<String, Value>,
    /// A query knows nothing but texts.
    is_query: bool,
    known: Vec<&'static str>,
}

impl Fields {
    /// From `a=b&c=d`; only `event_ids` may come several times.
    pub(super) fn from_query(query: &str) -> Result<Self, Problem> {
        let encoding = || Problem::new("query", "invalid percent-encoded UTF-8").remedy("write `%` as `%25`");
        if !is_percent_encoded(query) {
            return Err(encoding());
        }
        let mut given = Map::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            // What the parser puts in place of bytes that are no text.
            if name.contains('\u{fffd}') || value.contains('\u{fffd}') {
                return Err(encoding());
            }
            let value = Value::String(value.into_owned());
            match given.get_mut(name.as_ref()) {
                None if name == "event_ids" => drop(given.insert(name.into_owned(), Value::Array(vec![value]))),
                None => drop(given.insert(name.into_owned(), value)),
                Some(Value::Array(values)) => values.push(value),
                Some(_) => return Err(Problem::new(shown(&name), "duplicate parameter").remedy("specify it once")),
            }
        }
        Ok(Self { given, is_query: true, known: Vec::new() })
    }

    /// From an object.
    pub(super) fn from_json(body: &[u8]) -> Result<Self, Problem> {
        let example = "send an object such as {\"all\": true}";
        match serde_json::from_slice(body) {
            Ok(Unique(given)) => Ok(Self { given, is_query: false, known: Vec::new() }),
            Err(error) if error.is_data() => {
                // It repeats a text in the place of the object, of any length.
                let why: String = error.to_string().chars().take(MAX_WHY).collect();
                Err(Problem::new("body", format!("must be a JSON object with unique fields: {why}")).remedy(example))
            }
            Err(error) => Err(Problem::new("body", format!("invalid JSON: {error}")).remedy(example)),
        }
    }

    pub(super) fn text(&mut self, name: &'static str) -> Result<Option<String>, Problem> {
        match self.take(name) {
            None => Ok(None),
            // PostgreSQL holds none.
            Some(Value::String(text)) if text.contains('\0') => {
                Err(Problem::new(name, "contains a NUL character").remedy("remove the character"))
            }
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(self.wrong(name, "a string", &other)),
        }
    }

    pub(super) fn switch(&mut self, name: &'static str) -> Result<bool, Problem> {
        match self.take(name) {
            None => Ok(false),
            Some(Value::Bool(switch)) => Ok(switch),
            Some(Value::String(text)) if self.is_query && text == "true" => Ok(true),
            Some(Value::String(text)) if self.is_query && text == "false" => Ok(false),
            Some(other) => Err(self.wrong(name, "`true` or `false`", &other)),
        }
    }

    /// A whole number within bounds.
    pub(super) fn number(&mut self, name: &'static str, least: i64, most: i64) -> Result<Option<i64>, Problem> {
        let Some(given) = self.take(name) else { return Ok(None) };
        let number = match &given {
            Value::String(text) if self.is_query => text.parse().ok(),
            other => other.as_i64(),
        };
        let within = number.filter(|number| (least..=most).contains(number));
        within.map(Some).ok_or_else(|| self.wrong(name, &format!("an integer from {least} to {most}"), &given))
    }

    pub(super) fn event_ids(&mut self) -> Result<Vec<Uuid>, Problem> {
        let name = "event_ids";
        let values = match self.take(name) {
            None => return Ok(Vec::new()),
            Some(Value::Array(values)) => values,
            Some(other) => return Err(self.wrong(name, "a list of event ids", &other)),
        };
        // An empty list must not mean all events.
        if values.is_empty() || values.len() > MAX_EVENT_IDS {
            let problem = format!("must contain 1 to {MAX_EVENT_IDS} event ids, got {}", values.len());
            return Err(Problem::new(name, problem).remedy("omit the field or split the request"));
        }
        let id = |value: &Value| {
            value
                .as_str()
                .and_then(|text| text.parse().ok())
                .ok_or_else(|| self.wrong(name, "a list of event ids", value))
        };
        values.iter().map(id).collect()
    }

    /// Refuses what nobody asked for: a misspelt condition would choose more events than were meant.
    pub(super) fn finish(self) -> Result<(), Problem> {
        match self.given.keys().next() {
            None => Ok(()),
            Some(name) => {
                let known = if self.known.is_empty() { "none".to_owned() } else { self.known.join(", ") };
                let problem = Problem::new(shown(name), "unknown field").remedy(format!("valid fields: {known}"));
                Err(problem.nearest(name, self.known))
            }
        }
    }

    fn wrong(&self, name: &str, wanted: &str, got: &Value) -> Problem {
        let shown = match got {
            Value::String(text) if self.is_query => format!("`{}`", shown(text)),
            Value::String(text) => format!("the string `{}`", shown(text)),
            other => shown(&other.to_string()),
        };
        let problem = Problem::new(name, format!("must be {wanted}, got {shown}"));
        if got.is_null() { problem.remedy("omit the field") } else { problem.remedy("see /api/v1/openapi.json") }
    }

    fn take(&mut self, name: &'static str) -> Option<Value> {
        self.known.push(name);
        self.given.remove(name)
    }
}

/// An object without a field that is given twice: of `dry_run` the last one would count, whatever the first one says.
struct Unique(Map<String, Value>);

impl<'de> Deserialize<'de> for Unique {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members)
    }
}

struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Unique;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Unique, A::Error> {
        let mut given = Map::new();
        while let Some((name, value)) = members.next_entry::<String, Value>()? {
            if given.contains_key(&name) {
                return Err(A::Error::custom(format_args!("duplicate field `{}`", shown(&name))));
            }
            given.insert(name, value);
        }
        Ok(Unique(given))
    }
}

/// The beginning of what a caller wrote, without characters that could pass for others.
pub(super) fn shown(text: &str) -> String {
    let start: Cow<'_, str> = match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    };
    harmless(&start, Lines::One)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_field_is_named_with_what_helps() {
        let id = "00000000-0000-4000-8000-000000000001";
        let read = |mut fields: Fields| {
            let read =
                (fields.text("kind")?, fields.switch("all")?, fields.number("limit", 1, 9)?, fields.event_ids()?);
            fields.finish().map(|()| read)
        };
        let query = |text: &str| Fields::from_query(text).and_then(read).map_err(|problem| problem.to_string());
        let json =
            |text: &str| Fields::from_json(text.as_bytes()).and_then(read).map_err(|problem| problem.to_string());
        let ids = vec![id.parse().unwrap(); 2];
        let whole = Ok((Some("a b".to_owned()), true, Some(5), ids));
        assert_eq!(query(&format!("kind=a+b&all=true&limit=5&event_ids={id}&event_ids={id}")), whole);
        assert_eq!(json(&format!(r#"{{"kind":"a b","all":true,"limit":5,"event_ids":["{id}","{id}"]}}"#)), whole);
        let check = |found: Result<_, String>, expected: &str| {
            let found = found.unwrap_err();
            assert!(found.starts_with(expected), "{found}");
        };
        check(query("kind=%zz"), "query: invalid percent-encoded UTF-8; ");
        check(query("kind=%ff"), "query: invalid percent-encoded UTF-8; ");
        check(query("kind=a&kind=b"), "kind: duplicate parameter; ");
        check(query("limit=10"), "limit: must be an integer from 1 to 9, got `10`; ");
        check(json("{"), "body: invalid JSON: ");
        check(json("[]"), "body: must be a JSON object with unique fields: ");
        let long = json(&format!("\"{}\"", "x".repeat(60_000))).unwrap_err();
        assert!(long.starts_with("body: must be a JSON object") && long.len() < 400, "{} bytes", long.len());
        check(json(r#"{"limit":"5"}"#), "limit: must be an integer from 1 to 9, got the string `5`; ");
        check(json(r#"{"a\\b \"c\"":1}"#), r#"a\b "c": unknown field"#);
        check(json(r#"{"limit":1.0}"#), "limit: must be an integer");
        check(json(r#"{"all":"true"}"#), "all: must be `true` or `false`");
        check(json(r#"{"kind":null}"#), "kind: must be a string, got null; omit the field");
        check(json(r#"{"kind":"\u0000"}"#), "kind: contains a NUL character; ");
        check(json(r#"{"event_ids":[]}"#), "event_ids: must contain 1 to 1000 event ids, got 0; ");
        check(json(r#"{"event_ids":["x"]}"#), "event_ids: must be a list of event ids");
        check(json(r#"{"kinds":"x"}"#), "kinds: unknown field; did you mean `kind`?");
        check(json(r#"{"entirely":"x"}"#), "entirely: unknown field; valid fields: kind, all, limit, event_ids");
    }
}
