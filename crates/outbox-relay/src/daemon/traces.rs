//! `[traces]`, and what stands between publishers and the collector; nothing without the feature `traces`.

pub(crate) use here::{Config, Watch, config};

#[cfg(feature = "traces")]
mod here {
    use std::sync::Arc;

    use outbox_core::Publisher;

    use crate::failure::Failure;
    use crate::settings::{Problem, RouteSettings};
    use crate::traces::{Traces, TracesConfig};
    use crate::{ConfigError, Errors};

    pub(crate) type Config = TracesConfig;

    /// What the keys say, checked.
    pub(crate) fn config(
        endpoint: String,
        login: Option<String>,
        source: Option<outbox_core::SecretSource>,
        name: String,
    ) -> Result<Config, Vec<Problem>> {
        let mut config = TracesConfig::new(endpoint).with_service_name(name);
        (config.authorization, config.authorization_source) = (login, source);
        config.validate().map_err(problems)?;
        Ok(config)
    }

    fn problems(errors: Errors<ConfigError>) -> Vec<Problem> {
        errors.into_iter().map(|error| Problem::new(format!("traces.{}", error.field), error.problem)).collect()
    }

    /// Watches publishers, if it was asked to.
    pub(crate) struct Watch(Option<Traces>);

    impl Watch {
        pub(crate) fn start(config: Option<&Config>) -> Result<Self, Failure> {
            let started = config.map(Traces::start).transpose();
            started.map(Self).map_err(|errors| Failure::Config(problems(errors)))
        }

        pub(crate) fn over(&self, publisher: Arc<dyn Publisher>, route: &RouteSettings) -> Arc<dyn Publisher> {
            let Some(traces) = &self.0 else { return publisher };
            let system = match route.broker.name() {
                "sqs" => "aws_sqs",
                other => other,
            };
            traces.watch(publisher, &route.config.name, system)
        }

        pub(crate) async fn finish(self) {
            if let Some(traces) = self.0 {
                traces.finish().await;
            }
        }
    }
}

#[cfg(not(feature = "traces"))]
mod here {
    use std::sync::Arc;

    use outbox_core::Publisher;

    use crate::failure::Failure;
    use crate::settings::{Problem, RouteSettings};

    /// There is none.
    #[derive(Debug)]
    pub(crate) enum Config {}

    pub(crate) fn config(
        _: String,
        _: Option<String>,
        _: Option<outbox_core::SecretSource>,
        _: String,
    ) -> Result<Config, Vec<Problem>> {
        Err(vec![super::absent()])
    }

    /// Watches nothing.
    pub(crate) struct Watch;

    impl Watch {
        pub(crate) fn start(_: Option<&Config>) -> Result<Self, Failure> {
            Ok(Self)
        }

        pub(crate) fn over(&self, publisher: Arc<dyn Publisher>, _: &RouteSettings) -> Arc<dyn Publisher> {
            publisher
        }

        pub(crate) fn finish(self) -> std::future::Ready<()> {
            std::future::ready(())
        }
    }
}

#[cfg(any(test, not(feature = "traces")))]
fn absent() -> crate::settings::Problem {
    let problem = crate::settings::Problem::new("traces.endpoint", "traces are not compiled in");
    problem.remedy("enable feature `traces`")
}

#[test]
fn a_binary_without_traces_says_so() {
    assert_eq!(absent().to_string(), "traces.endpoint: traces are not compiled in; enable feature `traces`");
}

#[cfg(all(test, feature = "traces"))]
mod tests {
    use crate::settings::{Inputs, Needs, load};

    fn problems(keys: &[(&str, &str)]) -> Vec<String> {
        let variable = |(key, value): &(&str, &str)| (format!("OUTBOX__TRACES__{key}").into(), value.into());
        let inputs = Inputs { env: keys.iter().map(variable).collect(), ..Inputs::default() };
        let loaded = load(&inputs, Needs { database: false, route: false });
        loaded.err().into_iter().flatten().map(|problem| problem.to_string()).collect()
    }

    #[test]
    fn a_problem_names_the_key_and_what_helps() {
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
                "traces.authorization (OUTBOX__TRACES__AUTHORIZATION): would be sent unencrypted to another machine; use an endpoint with `https://`",
            ],
        );
        check(
            &[login],
            &[
                "traces.authorization (OUTBOX__TRACES__AUTHORIZATION): is of no use without an endpoint; set `traces.endpoint`, or leave it out",
            ],
        );
    }
}
