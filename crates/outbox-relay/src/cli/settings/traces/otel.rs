//! The standard `OTEL_*` variables, which rank below the relay's own keys.
//!
//! Platforms often set them for every process, so an unusable variable causes a warning instead of an error. See
//! <https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>.
//!
//! The OpenTelemetry crates cannot do this. They skip malformed values silently, do not decode resource attributes,
//! and read neither the certificate nor the variables that disable the export.
//!
//! These variables apply:
//!
//! - `OTEL_EXPORTER_OTLP_ENDPOINT`, `_HEADERS` and `_CERTIFICATE`, and their `_TRACES_` forms. gRPC is not supported.
//! - `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES`.
//! - `OTEL_SDK_DISABLED` and `OTEL_TRACES_EXPORTER=none`.

use std::ffi::OsString;

use outbox_core::wire::percent_decode;

use crate::admin::failure::problem::Origin;
use crate::cli::settings::keys::Value;
use crate::cli::settings::path::KeyPath;
use crate::cli::settings::resolve::{ParsedEntry, ParsedValues};
use crate::traces::TracesConfig;

/// The variable with the complete URL for spans. Unlike with `OTEL_EXPORTER_OTLP_ENDPOINT`, no path is appended.
const TRACES_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";

// The trace-specific variable takes precedence over the general one.
const ENDPOINT: &[&str] = &[TRACES_ENDPOINT, "OTEL_EXPORTER_OTLP_ENDPOINT"];
const HEADERS: &[&str] = &["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
const CERTIFICATE: &[&str] = &["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"];
const PROTOCOL: &[&str] = &["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

/// Fills in the trace settings that the configuration leaves unset.
///
/// It works in two steps. [`add_endpoint`](Self::add_endpoint) runs before the settings are built, because an endpoint
/// is what turns tracing on. [`complete`](Self::complete) then adds the other variables to the built settings.
pub(crate) struct OtelVariables<'a> {
    env: &'a [(OsString, OsString)],
    /// Warnings name variables but never quote their values.
    warnings: Vec<String>,
}

impl<'a> OtelVariables<'a> {
    pub(crate) const fn new(env: &'a [(OsString, OsString)]) -> Self {
        Self { env, warnings: Vec::new() }
    }

    /// Supplies a default for `traces.endpoint`. Call this before the settings are built.
    pub(crate) fn add_endpoint(&mut self, values: &mut ParsedValues) {
        let path = KeyPath::top_level("traces.endpoint");
        if values.contains_key(&path) || self.is_export_disabled() {
            return;
        }
        let Some(endpoint) = self.first(ENDPOINT) else { return };

        if let Some(protocol) = self.first(PROTOCOL)
            && protocol.value.eq_ignore_ascii_case("grpc")
        {
            let problem = format!("{} selects gRPC; use `http/protobuf` and the collector's HTTP port", protocol.name);
            self.ignore(endpoint, &problem);
            return;
        }
        if let Some(problem) = first_problem(&TracesConfig::new(endpoint.value)) {
            self.ignore(endpoint, &problem);
            return;
        }

        let value = Value::Text(endpoint.value.to_owned());
        values.insert(path, ParsedEntry { value, origin: Origin::Env(endpoint.name.to_owned()) });
    }

    /// Applies the other variables if export is enabled, and returns all warnings.
    pub(crate) fn complete(mut self, config: Option<&mut TracesConfig>, values: &ParsedValues) -> Vec<String> {
        let Some(config) = config else { return self.warnings };

        let endpoint_origin = values.get(&KeyPath::top_level("traces.endpoint")).map(|endpoint| &endpoint.origin);
        config.exact_endpoint = matches!(endpoint_origin, Some(Origin::Env(name)) if name == TRACES_ENDPOINT);

        self.add_headers(config);
        self.add_certificate(config);
        self.add_resource_attributes(config);
        self.choose_service_name(config, values);
        self.warnings
    }

    fn is_export_disabled(&self) -> bool {
        if self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return true;
        }

        let Some(exporters) = self.get("OTEL_TRACES_EXPORTER") else { return false };
        !exporters.split(',').any(|name| name.trim().eq_ignore_ascii_case("otlp"))
    }

    fn add_headers(&mut self, config: &mut TracesConfig) {
        let Some(variable) = self.first(HEADERS) else { return };
        let Some(headers) = self.pairs(variable) else { return };

        config.headers = headers;
        if let Some(problem) = first_problem(config) {
            config.headers.clear();
            self.ignore(variable, &problem);
        }
    }

    fn add_certificate(&mut self, config: &mut TracesConfig) {
        let Some(variable) = self.first(CERTIFICATE) else { return };

        config.ca_file = Some(variable.value.into());
        if let Some(problem) = first_problem(config) {
            config.ca_file = None;
            self.ignore(variable, &problem);
        }
    }

    fn add_resource_attributes(&mut self, config: &mut TracesConfig) {
        let Some(variable) = self.first(&["OTEL_RESOURCE_ATTRIBUTES"]) else { return };
        let Some(attributes) = self.pairs(variable) else { return };
        config.resource_attributes.extend(attributes);
    }

    /// Keeps `relay.name`, which `config` already holds, as the service name if it names the service. If it is unset,
    /// or identifies a single instance as a Kubernetes pod name does, the name comes from the `OTEL_*` variables
    /// instead.
    fn choose_service_name(&self, config: &mut TracesConfig, values: &ParsedValues) {
        let has_relay_name = values.contains_key(&KeyPath::top_level("relay.name"));
        let is_instance_id = config.resource_attributes.get("service.instance.id") == Some(&config.service_name);
        if has_relay_name && !is_instance_id {
            return;
        }

        let attribute = config.resource_attributes.get("service.name").map(String::as_str);
        let name = self.get("OTEL_SERVICE_NAME").or(attribute).unwrap_or(env!("CARGO_PKG_NAME"));
        config.service_name = name.to_owned();
    }

    /// An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<&'a str> {
        let (_, value) = self.env.iter().find(|(key, _)| key.to_str() == Some(name))?;
        let value = value.to_str()?.trim();
        if value.is_empty() { None } else { Some(value) }
    }

    /// The first of these variables that is set.
    fn first(&self, names: &[&'static str]) -> Option<Variable<'a>> {
        names.iter().find_map(|&name| self.get(name).map(|value| Variable { name, value }))
    }

    /// Parses a list of `key=value` pairs, or else warns that the variable is ignored.
    fn pairs(&mut self, variable: Variable<'_>) -> Option<Vec<(String, String)>> {
        let items = variable.value.split(',').filter(|item| !item.trim().is_empty());
        let pairs: Option<Vec<_>> = items.map(parse_pair).collect();

        if pairs.is_none() {
            self.ignore(variable, "must be comma-separated `key=value` pairs with percent-encoded values");
        }
        pairs
    }

    fn ignore(&mut self, variable: Variable<'_>, problem: &str) {
        self.warnings.push(format!("{} is ignored: {problem}", variable.name));
    }
}

/// A variable that is set.
#[derive(Clone, Copy)]
struct Variable<'a> {
    name: &'static str,
    value: &'a str,
}

fn parse_pair(item: &str) -> Option<(String, String)> {
    let (key, value) = item.split_once('=')?;
    let key = key.trim();
    if key.is_empty() {
        return None;
    }

    let value = String::from_utf8(percent_decode(value.trim().as_bytes())).ok()?;
    Some((key.to_owned(), value))
}

fn first_problem(config: &TracesConfig) -> Option<String> {
    let errors = config.validate().err()?;
    errors.into_iter().next().map(|error| error.problem)
}

#[cfg(test)]
mod tests {
    use crate::cli::settings::{Inputs, Needs, Settings, load, warnings};

    const COLLECTOR: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318");

    fn settings(env: &[(&str, &str)]) -> Settings {
        let env = env.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        load(&Inputs { env, ..Inputs::default() }, Needs { database: false, route: false }, &[]).unwrap()
    }

    #[test]
    fn configured_traces_endpoint_overrides_otel_environment_variables() {
        let check = |env: &[(&str, &str)], expected: Option<(&str, bool)>| {
            let config = settings(env).traces;
            let found = config.as_ref().map(|config| (config.endpoint.as_str(), config.exact_endpoint));
            assert_eq!(found, expected, "{env:?}");
        };
        let traces = (super::TRACES_ENDPOINT, "http://traces/spans");
        let (own, disabled) = (("OUTBOX__TRACES__ENDPOINT", "http://own"), ("OTEL_SDK_DISABLED", "TRUE"));
        check(&[COLLECTOR], Some((COLLECTOR.1, false)));
        check(&[COLLECTOR, (traces.0, "")], Some((COLLECTOR.1, false)));
        check(&[COLLECTOR, traces], Some((traces.1, true)));
        check(&[COLLECTOR, traces, disabled, own], Some((own.1, false)));
        check(&[COLLECTOR, disabled], None);
        check(&[COLLECTOR, ("OTEL_TRACES_EXPORTER", "none")], None);
    }

    #[test]
    fn relay_name_overrides_the_otel_service_name_unless_it_equals_the_instance_id() {
        let service = |env: &[(&str, &str)]| settings(&[env, &[COLLECTOR]].concat()).traces.unwrap().service_name;
        let variable = ("OTEL_SERVICE_NAME", "variable");
        let attributes = ("OTEL_RESOURCE_ATTRIBUTES", "service.name=a, service.name=b%2Cc, service.instance.id=pod-1");
        assert_eq!(service(&[]), "outbox-relay");
        assert_eq!(service(&[attributes]), "b,c");
        assert_eq!(service(&[attributes, variable]), "variable");
        assert_eq!(service(&[attributes, variable, ("OUTBOX__RELAY__NAME", "shop")]), "shop");
        assert_eq!(service(&[attributes, variable, ("OUTBOX__RELAY__NAME", "pod-1")]), "variable");
    }

    #[test]
    fn unusable_certificate_variable_is_ignored_with_a_warning() {
        let https = (COLLECTOR.0, "https://collector:4318");
        let general = ("OTEL_EXPORTER_OTLP_CERTIFICATE", "general.pem");
        let check = |env: &[(&str, &str)], expected: &str| {
            let settings = settings(env);
            let text = warnings::all(&settings).join("\n");
            assert!(text.contains(expected) && !text.contains("s3cret"), "{text}");
            assert_eq!(settings.traces.unwrap().ca_file, None);
        };
        check(&[https, general], "OTEL_EXPORTER_OTLP_CERTIFICATE is ignored: general.pem");
        check(&[https, general, ("OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "s3cret")], "TRACES_CERTIFICATE is ignored");
    }

    #[test]
    fn invalid_otel_variables_cause_warnings_that_omit_their_values() {
        for (name, value, problem) in [
            (super::TRACES_ENDPOINT, "https://user:s3cret@collector", "must not contain credentials"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "use `http/protobuf`"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "s3cret", "`key=value` pairs"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "api-key=s3cret%0A", "valid HTTP header"),
            ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "Authorization=s3cret", "unencrypted"),
            ("OTEL_RESOURCE_ATTRIBUTES", "a=b,s3cret", "`key=value` pairs"),
        ] {
            let settings = settings(&[COLLECTOR, (name, value)]);
            let text = warnings::all(&settings).join("\n");
            assert!(text.contains(name) && text.contains(problem) && !text.contains("s3cret"), "{name}: {text}");
            assert!(settings.traces.is_none_or(|config| config.headers.is_empty()), "{name}");
        }
    }
}
