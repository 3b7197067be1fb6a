//! Hints for variables that resemble a setting but lack the `OUTBOX__` prefix, such as `OUTBOX_ADMIN_TOKEN`.
//!
//! They are not errors: an application or Kubernetes may set `OUTBOX_` variables for other purposes.

use std::ffi::OsString;

use super::path::KeyPath;
use super::registry::{Registry, compiled_in};
use super::table::Broker;
use super::variables::ENV_PREFIX;
use crate::admin::failure::problem::{InvalidInput, MAX_PROBLEMS};

/// Returns a hint for each variable that resembles a setting, unless the correct variable is set too. Values are never
/// read.
pub(crate) fn variables(env: &[(OsString, OsString)], brokers: &'static [Broker]) -> Vec<InvalidInput> {
    let registry = Registry::new(brokers, &compiled_in(brokers));
    let mut keys = registry.known_keys();
    keys.extend(registry.compiled_in.iter().map(|broker| format!("route.{broker}")));

    let names: Vec<&str> = env.iter().filter_map(|(name, _)| name.to_str()).collect();
    let mut hints = Vec::new();
    for name in &names {
        if hints.len() == MAX_PROBLEMS {
            break;
        }

        if let Some(intended) = intended(name, &keys)
            && !names.contains(&intended.as_str())
        {
            let hint = InvalidInput::new(name.escape_debug().to_string(), "is ignored");
            hints.push(hint.remedy(format!("did you mean `{intended}`?")));
        }
    }
    hints
}

/// The variable that differs from `name` only in case, underscores and at most one typo.
fn intended(name: &str, keys: &[String]) -> Option<String> {
    let given = normalize(name);
    if name.starts_with(ENV_PREFIX) || !given.starts_with("OUTBOX") {
        return None;
    }

    // Compare it with the variables that have the same indexes.
    let indexes = KeyPath {
        consumer: index_after(&given, "OUTBOXCONSUMER"),
        source: index_after(&given, "SOURCE"),
        route: index_after(&given, "ROUTE"),
        destination: index_after(&given, "DESTINATION"),
        key: String::new(),
    };

    let mut candidates = Vec::new();
    for key in keys {
        let variable = indexes.with_full_key(key).variable();
        let known = normalize(&variable);
        if known.len().abs_diff(given.len()) <= 1 {
            candidates.push((strsim::damerau_levenshtein(&given, &known), variable));
        }
    }

    let (typos, variable) = candidates.into_iter().min()?;
    (typos <= 1).then_some(variable)
}

fn normalize(name: &str) -> String {
    name.replace('_', "").to_ascii_uppercase()
}

/// The number that directly follows the name of a list in a normalized variable.
fn index_after(variable: &str, list: &str) -> Option<usize> {
    let (_, rest) = variable.split_once(list)?;
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hints(names: &[&str]) -> Vec<String> {
        let env: Vec<_> = names.iter().map(|name| (OsString::from(*name), OsString::from("s3cret"))).collect();
        variables(&env, crate::cli::brokers::ALL).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn misspelled_environment_variable_gets_a_hint_with_the_correct_name() {
        for (name, intended) in [
            ("OUTBOX_ADMIN_TOKEN", "OUTBOX__ADMIN__TOKEN"),
            ("OUTBOX_ADMIN__TOKEN_FILE", "OUTBOX__ADMIN__TOKEN_FILE"),
            ("outbox__admin__token", "OUTBOX__ADMIN__TOKEN"),
            ("OUTBOX_DATABASE_URI", "OUTBOX__DATABASE__URL"),
            ("OUTBOX_ROUTE_12_NAME", "OUTBOX__ROUTE__12__NAME"),
            ("OUTBOX_ROUTE_1_DESTINATION_2_NAME", "OUTBOX__ROUTE__1__DESTINATION__2__NAME"),
            ("OUTBOX_ROUTE_STDOUT", "OUTBOX__ROUTE__0__STDOUT"),
        ] {
            assert_eq!(hints(&[name]), [format!("{name}: is ignored; did you mean `{intended}`?")]);
        }
    }

    #[test]
    fn no_hint_is_given_for_unrelated_variables_or_if_the_correct_one_is_also_set() {
        let unrelated = ["PATH", "OUTBOX", "OUTBOX_TEST_PG_URL", "OUTBOX_RELAY_PORT", "OUTBOX_RELAY_SERVICE_HOST"];
        assert_eq!(hints(&unrelated), [""; 0]);
        assert_eq!(hints(&["OUTBOX_ADMIN_TOKEN", "OUTBOX__ADMIN__TOKEN"]), [""; 0]);
    }
}
