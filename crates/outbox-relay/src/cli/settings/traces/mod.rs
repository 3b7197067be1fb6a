//! The `[traces]` table.

#[cfg(feature = "traces")]
pub(super) mod otel;

use outbox_core::SecretSource;

use crate::admin::failure::problem::InvalidInput;

#[cfg(feature = "traces")]
pub(crate) type Config = crate::traces::TracesConfig;
#[cfg(not(feature = "traces"))]
pub(crate) type Config = std::convert::Infallible;

type Checked = Result<Config, Vec<InvalidInput>>;

#[cfg(feature = "traces")]
pub(super) fn config(endpoint: String, login: Option<String>, source: Option<SecretSource>, name: String) -> Checked {
    let mut config = Config::new(endpoint).with_service_name(name);
    (config.authorization, config.authorization_source) = (login, source);
    config.validate().map_err(problems)?;
    Ok(config)
}

#[cfg(not(feature = "traces"))]
pub(super) fn config(_: String, _: Option<String>, _: Option<SecretSource>, _: String) -> Checked {
    Err(vec![absent()])
}

#[cfg(feature = "traces")]
pub(crate) fn problems(errors: outbox_core::Errors<outbox_core::ConfigError>) -> Vec<InvalidInput> {
    errors.into_iter().map(|error| InvalidInput::new(format!("traces.{}", error.field), error.problem)).collect()
}

#[cfg(any(test, not(feature = "traces")))]
fn absent() -> InvalidInput {
    let problem = InvalidInput::new("traces.endpoint", "traces are not compiled in");
    problem.remedy("enable feature `traces`")
}

#[test]
fn missing_traces_feature_is_named_in_the_error() {
    assert_eq!(absent().to_string(), "traces.endpoint: traces are not compiled in; enable feature `traces`");
}

#[cfg(all(test, feature = "traces"))]
mod tests {
    use crate::cli::settings::{Inputs, Needs, load};

    fn problems(keys: &[(&str, &str)]) -> Vec<String> {
        let variable = |(key, value): &(&str, &str)| (format!("OUTBOX__TRACES__{key}").into(), value.into());
        let inputs = Inputs { env: keys.iter().map(variable).collect(), ..Inputs::default() };
        let loaded = load(&inputs, Needs { database: false, route: false }, &[]);
        loaded.err().into_iter().flatten().map(|problem| problem.to_string()).collect()
    }

    #[test]
    fn invalid_trace_settings_report_key_and_remedy() {
        let check = |keys: &[(&str, &str)], expected: &[&str]| assert_eq!(problems(keys), expected, "{keys:?}");
        let login = ("AUTHORIZATION", "Bearer geheim");
        check(&[], &[]);
        check(&[("ENDPOINT", "http://127.0.0.1:4318")], &[]);
        check(&[("ENDPOINT", "https://traces.example.com"), login], &[]);
        check(
            &[("ENDPOINT", "localhost:4318")],
            &["traces.endpoint (OUTBOX__TRACES__ENDPOINT): must be a URL such as `http://127.0.0.1:4318`"],
        );
        check(
            &[("ENDPOINT", "http://collector:4318"), login],
            &[
                "traces.authorization (OUTBOX__TRACES__AUTHORIZATION): would be sent unencrypted to a remote host; use an endpoint with `https://`",
            ],
        );
        check(
            &[login],
            &[
                "traces.authorization (OUTBOX__TRACES__AUTHORIZATION): requires an endpoint; set `traces.endpoint`, or leave it out",
            ],
        );
    }
}
