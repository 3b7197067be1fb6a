//! Merges the file, the environment and `--set`, in increasing precedence, into paths such as `relay.window`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::time::Duration;

use outbox_core::units::parse_duration;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::keys::{Key, Kind, Place, reserved_key};
use super::path::{DESTINATION_KEYS, Path, QUEUE_KEY, Scope, parse_index};
use super::registry::Registry;
use super::secret_file;
use crate::RouteConfig;
use crate::admin::failure::problem::{InvalidInput, MAX_PROBLEMS, Origin};

/// The prefix of the relay's environment variables.
pub(crate) const ENV_PREFIX: &str = "OUTBOX__";

/// The limit on route indexes in the input. It exceeds the route limit, so that excess routes are reported as too many
/// routes instead of as unknown keys.
const MAX_PARSED_ROUTES: usize = 1000;

/// A value before it is checked against its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Raw {
    /// A TOML string.
    Quoted(String),
    /// A TOML integer.
    Integer(String),
    /// Untyped text from an environment variable or `--set`.
    Bare(String),
    /// A TOML boolean.
    Switch(bool),
    /// A route's subtable, possibly empty. Written as `{}` in an environment variable or `--set`.
    Table,
    /// A TOML array of strings.
    List(Vec<String>),
    /// Any other TOML value, identified by its type name.
    Other(&'static str),
}

#[derive(Debug, Clone)]
pub(crate) struct Found {
    pub(crate) raw: Raw,
    pub(crate) origin: Origin,
}

/// The highest-precedence value of each key.
#[derive(Debug, Default)]
pub(crate) struct Layers {
    pub(super) registry: Registry,
    pub(crate) values: BTreeMap<Path, Found>,
    /// The origin of each broker table, keyed by its route or destination and the broker's name.
    pub(crate) brokers: BTreeMap<(Scope, String), Origin>,
    /// Where each `[[route.destination]]` was first mentioned.
    pub(crate) destinations: BTreeMap<Scope, Origin>,
    /// The indexes of all mentioned routes.
    pub(crate) routes: BTreeSet<usize>,
    /// The file could not be parsed, so missing keys are not reported.
    pub(crate) is_unreadable: bool,
    pub(crate) problems: Vec<InvalidInput>,
}

impl Layers {
    /// The `[[route.destination]]` tables of a route, in order.
    pub(crate) fn destinations_of(&self, route: usize) -> impl Iterator<Item = Scope> {
        self.destinations.keys().copied().filter(move |scope| scope.route == route)
    }

    /// The name and origin of each broker table of a route or destination.
    pub(crate) fn brokers_of(&self, scope: Scope) -> impl Iterator<Item = (&str, &Origin)> {
        let own = self.brokers.iter().filter(move |((owner, _), _)| *owner == scope);
        own.map(|((_, name), origin)| (name.as_str(), origin))
    }

    /// The settings of a route before any key is applied. They depend on its brokers.
    ///
    /// All destinations and their queues share these settings, so Kafka's apply only if there is no other broker.
    pub(crate) fn route_defaults(&self, route: Option<usize>, name: String) -> RouteConfig {
        let mut brokers = self.brokers.keys().filter(|(scope, _)| Some(scope.route) == route).peekable();
        let has_only_kafka = brokers.peek().is_some() && brokers.all(|(_, broker)| broker == "kafka");
        let mut config = RouteConfig::new(name);
        let longer = self.webhook_excess(route, "request_timeout") + self.webhook_excess(route, "connect_timeout");
        config.publish_timeout += longer;
        config.shutdown_grace += longer;
        if has_only_kafka { config.with_large_batches() } else { config }
    }

    /// The most by which a webhook of the route raises this timeout above its default.
    fn webhook_excess(&self, route: Option<usize>, timeout: &str) -> Duration {
        let name = format!("route.webhook.{timeout}");
        let default = self.registry.find(&name).and_then(|(key, _)| parse_duration(&key.default_text()?).ok());
        let set = self.values.iter().filter(|(path, _)| path.route == route && path.key == name);
        let excesses = set.filter_map(|(_, found)| match &found.raw {
            Raw::Quoted(text) | Raw::Bare(text) => parse_duration(text).ok()?.checked_sub(default?),
            _ => None,
        });
        // The webhook reports a timeout of more than an hour as invalid.
        excesses.max().unwrap_or_default().min(Duration::from_hours(1))
    }

    /// Parses a configuration file. Errors never quote its text, which may contain secrets.
    pub(crate) fn add_file(&mut self, path: &str, text: &str) {
        let breaks: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let line = |offset: usize| breaks.partition_point(|at| *at < offset) + 1;
        let (document, errors) = DeTable::parse_recoverable(text);
        for error in &errors {
            let origin = Origin::File(path.to_owned(), error.span().map_or(1, |span| line(span.start)));
            let key = error.span().and_then(|span| text.get(span)).filter(|_| error.message() == "duplicate key");
            let key = key.map(|key| format!(" `{}`", key.escape_debug())).unwrap_or_default();
            self.problems
                .push(InvalidInput::new("syntax", format!("invalid TOML: {}{key}", error.message())).at(&origin));
        }
        if !errors.is_empty() {
            self.is_unreadable = true;
            return;
        }
        let origin = |spanned: usize| Origin::File(path.to_owned(), line(spanned));
        for (table, content) in document.get_ref() {
            if self.problems.len() > MAX_PROBLEMS {
                break;
            }
            let (name, at) = (table.get_ref().as_ref(), origin(table.span().start));
            match content.get_ref() {
                _ if !tables(&self.registry).any(|known| known == name) => {
                    self.unknown_table(name, content.get_ref(), &at)
                }
                DeValue::Table(_) if name == "route" => {
                    self.problems.push(InvalidInput::new("route", "is a list").at(&at).remedy("write `[[route]]`"));
                }
                DeValue::Table(entries) => self.add_table(&Path::new(None, name), entries, &origin),
                DeValue::Array(routes) if name == "route" => {
                    for (index, route) in routes.iter().enumerate().take(MAX_PARSED_ROUTES) {
                        let path = Path::new(Some(index), "route");
                        match route.get_ref() {
                            DeValue::Table(entries) => {
                                self.routes.insert(index);
                                self.add_table(&path, entries, &origin);
                            }
                            _ => self.problems.push(InvalidInput::new(path.to_string(), "is not a table").at(&at)),
                        }
                    }
                }
                _ => self.problems.push(InvalidInput::new(name, "is a table, not a value").at(&at)),
            }
        }
    }

    /// Reads the environment variables that start with [`ENV_PREFIX`].
    ///
    /// Values are trimmed like secret files, because variables are often filled from such files.
    pub(crate) fn add_env(&mut self, variables: impl IntoIterator<Item = (OsString, OsString)>) {
        let mut layer = Vec::new();
        for (name, value) in variables {
            let name = name.to_string_lossy().into_owned();
            let Some(rest) = name.strip_prefix(ENV_PREFIX) else { continue };
            let origin = Origin::Env(name.clone());
            let path = match env_path(&self.registry, rest) {
                Ok(path) => path,
                Err(problem) => {
                    self.problems.push(problem);
                    continue;
                }
            };
            match value.into_string().map(|text| secret_file::trim(&text).to_owned()) {
                Ok(text) if text.trim().is_empty() => {
                    let problem = InvalidInput::new(name, "is set but empty");
                    self.problems.push(problem.remedy("give it a value or unset it"));
                }
                Ok(text) => layer.push((path, Found { raw: bare(text), origin })),
                Err(_) => self.problems.push(InvalidInput::new(name, "is not valid UTF-8")),
            }
        }
        self.add_layer(layer);
    }

    /// Reads `--set KEY=VALUE`.
    pub(crate) fn add_flags(&mut self, flags: &[String]) {
        let mut layer = Vec::new();
        for flag in flags {
            let Some((path, value)) = flag.split_once('=') else {
                self.problems
                    .push(InvalidInput::new("--set", "needs KEY=VALUE").remedy("for example relay.window=500"));
                continue;
            };
            let mut path = Path::parse(path);
            if path.route.is_none() && path.key.starts_with("route.") {
                // `route.KEY` without an index is accepted only if there is at most one route.
                if self.routes.len() > 1 {
                    let problem = InvalidInput::new(path.to_string(), "needs a route index").at(&Origin::Flag);
                    let below = path.key.trim_start_matches("route");
                    self.problems.push(problem.remedy(format!("write `route[0]{below}`, counted from 0")));
                    continue;
                }
                path = Path::parse_in(0, &path.key["route.".len()..]);
            }
            if matches!(self.registry.find(&path.key), Some((key, false)) if key.is_secret()) {
                let problem =
                    InvalidInput::new(path.to_string(), "may contain a secret, and other users can see command lines");
                self.problems.push(problem.at(&Origin::Flag).remedy(format!("set `{path}_file` or a variable")));
                continue;
            }
            layer.push((path, Found { raw: bare(value.to_owned()), origin: Origin::Flag }));
        }
        self.add_layer(layer);
    }

    /// Reports gaps in the route indexes.
    pub(crate) fn check_route_indexes(&mut self) {
        let missing = (0..).find(|index| !self.routes.contains(index)).unwrap_or_default();
        if let Some(next) = self.routes.range(missing..).next().copied() {
            let set = |path: &Path| path.route == Some(next);
            let origin = self.values.iter().find(|(path, _)| set(path)).map(|(_, found)| &found.origin);
            let origin =
                origin.or_else(|| self.brokers.iter().find(|((scope, _), _)| scope.route == next).map(|(_, at)| at));
            let problem =
                InvalidInput::new(format!("route[{next}]"), format!("is set, but there is no route[{missing}]"));
            let problem = origin.map_or(problem.clone(), |origin| problem.at(origin));
            self.problems
                .push(problem.remedy("routes are numbered from 0, without gaps, starting with those in the file"));
        }
    }

    /// Merges the values of one source: the file, the environment or `--set`. A secret and its `_file` form override
    /// each other across sources, but setting both in one source is an error.
    fn add_layer(&mut self, layer: Vec<(Path, Found)>) {
        let paths: Vec<Path> = layer.iter().map(|(path, _)| path.clone()).collect();
        for (path, found) in layer {
            self.routes.extend(path.route);
            if let Some(problem) = misplaced(&self.registry, &path, &found.origin) {
                self.problems.push(problem);
                continue;
            }
            if let Some(scope) = path.scope().filter(|scope| scope.destination.is_some()) {
                self.destinations.entry(scope).or_insert_with(|| found.origin.clone());
            }
            if let (Some(scope), Some(broker)) = (path.scope(), broker_of(&self.registry, &path.key, &found.raw)) {
                // For error messages, record where the broker's table was declared, or else where its first key was
                // set.
                let broker = (scope, broker.to_owned());
                match found.raw {
                    Raw::Table => drop(self.brokers.insert(broker, found.origin.clone())),
                    _ => drop(self.brokers.entry(broker).or_insert_with(|| found.origin.clone())),
                }
            }
            if let Some((_, is_file)) = self.registry.find(&path.key).filter(|(key, _)| key.is_secret()) {
                let counterpart = match path.key.strip_suffix("_file").filter(|_| is_file) {
                    Some(secret) => path.sibling(secret),
                    None => path.sibling(format!("{}_file", path.key)),
                };
                if !paths.contains(&counterpart) {
                    self.values.remove(&counterpart);
                } else if is_file {
                    let problem = format!("contradicts `{counterpart}`, which is set in the same place");
                    let problem = InvalidInput::new(path.to_string(), problem).at(&found.origin);
                    self.problems.push(problem.remedy("keep one of them"));
                }
            }
            if found.raw != Raw::Table {
                self.values.insert(path, found);
            }
        }
    }

    fn add_table(&mut self, table: &Path, entries: &DeTable<'_>, origin: &dyn Fn(usize) -> Origin) {
        let mut layer = Vec::new();
        for (name, value) in entries {
            let path = table.sibling(format!("{}.{}", table.key, name.get_ref()));
            let raw = match value.get_ref() {
                value if self.registry.find(&path.key).is_some_and(|(key, _)| matches!(key.kind, Kind::Tables)) => {
                    Raw::Bare(json(value).to_string())
                }
                value if self.registry.find(&path.key).is_some_and(|(key, _)| matches!(key.kind, Kind::Any)) => {
                    let json = json(value);
                    Raw::Bare(json.as_str().map_or_else(|| json.to_string(), str::to_owned))
                }
                DeValue::Table(below)
                    if self.registry.find(&path.key).is_some_and(|(key, _)| matches!(key.kind, Kind::SecretTable)) =>
                {
                    let members =
                        below.iter().map(|(name, value)| (name.get_ref().to_string(), value.get_ref().as_str()));
                    Raw::Bare(members.collect::<serde_json::Value>().to_string())
                }
                DeValue::Table(below)
                    if (path.key == "route.match" && path.destination.is_none())
                        || broker_of(&self.registry, &path.key, &Raw::Table).is_some() =>
                {
                    self.add_table(&path, below, origin);
                    Raw::Table
                }
                DeValue::Array(items) if path.key == "route.destination" && path.destination.is_none() => {
                    self.add_destinations(table, items, origin);
                    continue;
                }
                DeValue::String(text) => Raw::Quoted(text.clone().into_owned()),
                DeValue::Integer(number) if number.radix() == 10 => Raw::Integer(number.as_str().to_owned()),
                DeValue::Array(values) => string_array(values),
                DeValue::Boolean(switch) => Raw::Switch(*switch),
                other => Raw::Other(other.type_str()),
            };
            layer.push((path, Found { raw, origin: origin(name.span().start) }));
        }
        self.add_layer(layer);
    }

    fn add_destinations(&mut self, route: &Path, items: &DeArray<'_>, origin: &dyn Fn(usize) -> Origin) {
        for (index, item) in items.iter().enumerate().take(MAX_PARSED_ROUTES) {
            let (table, at) = (Path { destination: Some(index), ..route.clone() }, origin(item.span().start));
            match (item.get_ref(), table.scope()) {
                (DeValue::Table(entries), Some(scope)) => {
                    self.destinations.insert(scope, at);
                    self.add_table(&table, entries, origin);
                }
                _ => self.problems.push(InvalidInput::new(table.to_string(), "is not a table").at(&at)),
            }
        }
    }

    fn unknown_table(&mut self, name: &str, content: &DeValue<'_>, at: &Origin) {
        if matches!(content, DeValue::Table(_) | DeValue::Array(_)) {
            self.problems.push(InvalidInput::new(name, "unknown table").at(at).nearest(name, tables(&self.registry)));
            return;
        }
        let problem = InvalidInput::new(name, "is outside any table").at(at);
        self.problems.push(match self.registry.keys().find(|key| key.name == name) {
            Some(key) => problem.remedy(format!("did you mean `{}`?", key.paths().swap_remove(0))),
            None => problem.nearest(name, self.registry.keys().map(|key| key.name)),
        });
    }
}

/// Converts a TOML value to JSON. A number that JSON cannot hold becomes text.
fn json(value: &DeValue<'_>) -> serde_json::Value {
    match value {
        DeValue::String(text) => text.as_ref().into(),
        DeValue::Boolean(switch) => (*switch).into(),
        DeValue::Array(items) => items.iter().map(|item| json(item.get_ref())).collect(),
        DeValue::Table(table) => {
            table.iter().map(|(key, item)| (key.get_ref().to_string(), json(item.get_ref()))).collect()
        }
        DeValue::Integer(number) => {
            i64::from_str_radix(number.as_str(), number.radix()).map_or_else(|_| number.as_str().into(), Into::into)
        }
        DeValue::Float(number) => {
            let finite = number.as_str().parse().ok().and_then(serde_json::Number::from_f64);
            finite.map_or_else(|| number.as_str().into(), Into::into)
        }
        DeValue::Datetime(time) => time.to_string().into(),
    }
}

fn bare(text: String) -> Raw {
    if text.trim() == "{}" { Raw::Table } else { Raw::Bare(text) }
}

/// Converts an array. Only arrays of strings are supported.
fn string_array(values: &DeArray<'_>) -> Raw {
    let text = |value: &Spanned<DeValue<'_>>| match value.get_ref() {
        DeValue::String(text) => Some(text.clone().into_owned()),
        _ => None,
    };
    values.iter().map(text).collect::<Option<Vec<_>>>().map_or(Raw::Other("array"), Raw::List)
}

/// Reports a destination without an index, or a key of the route that is set in a destination.
fn misplaced(registry: &Registry, path: &Path, origin: &Origin) -> Option<InvalidInput> {
    let name = path.key.strip_prefix("route.")?.split(['.', '[']).next()?;
    let problem = |text: &str| InvalidInput::new(path.to_string(), text).at(origin);
    if path.destination.is_some() {
        let is_refused = is_route_key(registry, name) && !DESTINATION_KEYS.contains(&name);
        let remedy = "set it in `[[route]]`, above the first `[[route.destination]]`";
        return is_refused.then(|| problem("can't be set per destination").remedy(remedy));
    }
    if name != "destination" {
        return None;
    }
    let example = Scope { route: path.route?, destination: Some(0) }.path("KEY");
    let without_index =
        |form: String| problem("needs a destination index and a key").remedy(format!("write `{form}`, counted from 0"));
    Some(match origin {
        Origin::Env(_) => without_index(example.variable()),
        Origin::Flag => without_index(example.to_string()),
        Origin::File(..) | Origin::Default => problem("is a list of tables").remedy("write `[[route.destination]]`"),
    })
}

/// Whether `route.<name>` is anything but a broker table.
pub(super) fn is_route_key(registry: &Registry, name: &str) -> bool {
    let own = format!("route.{name}");
    let is_key = registry.find(&own).is_some() && name != QUEUE_KEY;
    matches!(name, "match" | "destination") || is_key || reserved_key(&own).is_some()
}

/// The broker named by `route.<broker>` or a key below it.
fn broker_of<'a>(registry: &Registry, key: &'a str, raw: &Raw) -> Option<&'a str> {
    let rest = key.strip_prefix("route.")?;
    let (name, below) = rest.split_once('.').map_or((rest, None), |(name, below)| (name, Some(below)));
    let is_table = *raw == Raw::Table || below.is_some();
    (is_table && !is_route_key(registry, name)).then_some(name)
}

/// The path of a variable without its prefix: `RELAY__WINDOW` is `relay.window`, `ROUTE__0__NAME` is `route[0].name`.
fn env_path(registry: &Registry, rest: &str) -> Result<Path, InvalidInput> {
    let parts: Vec<&str> = rest.split("__").collect();
    let plain = !rest.contains(|c: char| c.is_lowercase()) && parts.iter().all(|part| !part.is_empty());
    let number = |text: &str| parse_index(text).filter(|number| *number < MAX_PARSED_ROUTES);
    match parts.as_slice() {
        ["ROUTE", index, below @ ..] if plain && !below.is_empty() && number(index).is_some() => {
            Ok(Path::parse_in(number(index).unwrap_or_default(), &below.join(".").to_lowercase()))
        }
        [table, _, ..] if plain && *table != "ROUTE" => Ok(Path::new(None, parts.join(".").to_lowercase())),
        _ => Err(unknown_variable(registry, &format!("{ENV_PREFIX}{rest}"))),
    }
}

/// Reports a variable that has the relay's prefix but matches no key.
pub(crate) fn unknown_variable(registry: &Registry, name: &str) -> InvalidInput {
    // Suggest a variable with the same indexes.
    let route = name.strip_prefix(ENV_PREFIX).and_then(|rest| rest.strip_prefix("ROUTE__"));
    let number = |part: usize| route?.split("__").nth(part)?.parse::<usize>().ok();
    let variable = |key: &String| Path { route: number(0), destination: number(2), key: key.clone() }.variable();
    let mut keys = known_keys(registry);
    keys.retain(|key| route.is_none() || key.starts_with("route."));
    let known: Vec<String> = keys.iter().map(variable).collect();
    InvalidInput::new(name, "unknown variable").nearest(name, known.iter().map(String::as_str))
}

/// The valid top-level table names, with duplicates.
fn tables(registry: &Registry) -> impl Iterator<Item = &'static str> {
    registry.keys().map(|key| match key.place {
        Place::Table(path) => path.split_once('.').map_or(path, |(table, _)| table),
        Place::RelayOrRoute => "relay",
    })
}

/// The full path of every valid key, including `_file` forms.
pub(crate) fn known_keys(registry: &Registry) -> Vec<String> {
    let with_file = |key: &Key| {
        let paths = key.paths();
        let files = paths.iter().filter(|_| key.is_secret()).map(|path| format!("{path}_file")).collect::<Vec<_>>();
        paths.into_iter().chain(files).collect::<Vec<_>>()
    };
    registry.keys().flat_map(with_file).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_known_section_is_accepted_in_the_config_file() {
        let registry = || Registry::new(crate::cli::brokers::ALL, &[]);
        for path in known_keys(&registry()) {
            let (table, _) = path.split_once('.').unwrap();
            let text = if table == "route" { "[[route]]".to_owned() } else { format!("[{table}]") };
            let mut layers = Layers { registry: registry(), ..Layers::default() };
            layers.add_file("outbox.toml", &text);
            assert!(layers.problems.is_empty(), "{path}: {:?}", layers.problems);
        }
    }
}
