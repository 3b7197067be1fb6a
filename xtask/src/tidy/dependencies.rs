//! Checks the dependency rules against the output of `cargo tree`.

use std::collections::BTreeSet;

use super::Finding;
use crate::Outcome;
use crate::brokers::BROKERS;
use crate::cargo::{cargo, output};

/// The crates that a package must not have as normal or build dependencies when built with the given features.
struct Rule {
    package: &'static str,
    features: Vec<&'static str>,
    /// Names of crates. A final `*` stands for any text.
    forbidden: Vec<&'static str>,
    remedy: &'static str,
}

/// Crates that no published crate may depend on: system TLS libraries and test code.
const ALWAYS_FORBIDDEN: [&str; 5] =
    ["openssl-sys", "native-tls", "outbox-testkit", "outbox-services", "outbox-fixtures"];

/// Every feature of the relay that brings a dependency, except the crypto providers.
const WHOLE_RELAY: &str = "cli,traces,kafka,nats,pubsub,rabbitmq,redis,sns,sqs,webhook";

/// Returns the crate, relay feature and client library of the PostgreSQL adapter and of each broker.
fn adapters() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    let brokers = BROKERS.iter().map(|broker| (broker.package, broker.name, broker.client));
    std::iter::once(("outbox-pg", "postgres", "sqlx-core")).chain(brokers)
}

/// Returns the crate and client library of every adapter except `adapter`.
fn others(adapter: &str) -> Vec<&'static str> {
    let other = adapters().filter(|(name, ..)| *name != adapter);
    other.flat_map(|(name, _, client)| [name, client]).collect()
}

fn rules() -> Vec<Rule> {
    let mut rules = vec![
        Rule {
            package: "outbox-core",
            features: vec!["--features", "derive"],
            forbidden: [others(""), vec!["tokio", "outbox-relay"]].concat(),
            remedy: "the core holds only types and traits: move runtime and driver code to an adapter or the relay",
        },
        Rule {
            package: "outbox-core",
            features: vec!["--all-features"],
            forbidden: [others("outbox-pg"), vec!["outbox-pg", "outbox-relay"]].concat(),
            remedy: "the core's only optional driver is sqlx, for `EventId`: move other code to an adapter",
        },
        Rule {
            package: "outbox-relay",
            features: vec!["--no-default-features"],
            forbidden: [others(""), vec!["axum", "clap"]].concat(),
            remedy: "the engine uses only `dyn Store` and `dyn Publisher`: put the dependency behind a feature",
        },
        Rule {
            package: "outbox-relay",
            features: vec!["--features", "admin"],
            forbidden: vec!["clap", "mimalloc", "toml"],
            remedy: "the router is for applications with their own configuration: put the dependency behind `cli`",
        },
        Rule {
            package: "outbox-relay",
            features: vec!["--features", "cli,kafka-base"],
            forbidden: vec!["aws-config", "aws-credential-types", "aws-sigv4", "aws-smithy-*", "outbox-aws"],
            remedy: "Kafka needs the AWS crates only for MSK IAM: put the dependency behind `kafka`",
        },
        Rule {
            package: "outbox-relay",
            features: vec!["--features", "cli"],
            forbidden: vec!["opentelemetry*", "prost"],
            remedy: "only span export needs OpenTelemetry: put the dependency behind `traces`",
        },
        Rule {
            package: "outbox-relay",
            features: vec!["--all-features"],
            forbidden: ALWAYS_FORBIDDEN.to_vec(),
            remedy: "the relay must have no system library and no test code: find the dependent with `cargo tree -i`",
        },
        Rule {
            package: "outbox-examples",
            features: vec!["--no-default-features"],
            forbidden: others("outbox-pg"),
            remedy: "the examples must compile without a broker: put client code behind that broker's feature",
        },
        Rule {
            package: "outbox-consumer",
            features: vec!["--all-features"],
            forbidden: [others("outbox-pg"), ALWAYS_FORBIDDEN.to_vec()].concat(),
            remedy: "a consumer compiles only its own broker: use `dyn Subscriber`",
        },
        Rule {
            package: "outbox-producer",
            features: vec!["--all-features"],
            forbidden: [others(""), ALWAYS_FORBIDDEN.to_vec()].concat(),
            remedy: "users of other drivers must not compile sqlx or a broker client: move the code to outbox-pg",
        },
        Rule {
            package: "xtask",
            features: vec!["--all-features"],
            forbidden: [others(""), vec!["tokio", "outbox-core"]].concat(),
            remedy: "the task runner must compile in seconds: keep drivers and runtimes out of it",
        },
    ];
    let remedy = "the application chooses the crypto provider: forward the features `aws-lc-rs` and `ring`";
    for (package, features) in [("outbox-relay", WHOLE_RELAY), ("outbox-consumer", "opentelemetry")] {
        let with_ring = vec!["--no-default-features", "--features", "ring", "--features", features];
        rules.push(Rule { package, features: with_ring, forbidden: vec!["aws-lc-*"], remedy });
        rules.push(Rule { package, features: vec!["--features", features], forbidden: vec!["ring"], remedy });
    }
    rules.push(Rule { package: "outbox-testkit", features: vec!["--all-features"], forbidden: vec!["rustls"], remedy });

    for (adapter, feature, _) in adapters() {
        rules.push(Rule {
            package: adapter,
            features: vec!["--all-features"],
            forbidden: [others(adapter), ALWAYS_FORBIDDEN.to_vec(), vec!["outbox-relay", "aws-config"]].concat(),
            remedy: "adapters must not depend on each other or on the relay: combine them in the relay or application",
        });
        rules.push(Rule {
            package: "outbox-relay",
            features: vec!["--no-default-features", "--features", feature, "--features", "subscriber"],
            forbidden: [others(adapter), ALWAYS_FORBIDDEN.to_vec()].concat(),
            remedy: "a single-broker relay must not include other clients: put each behind its broker's feature",
        });
    }
    rules
}

pub(super) fn check(findings: &mut Vec<Finding>) -> Outcome {
    for rule in rules() {
        let arguments = ["tree", "--locked", "-e", "normal,build", "--prefix", "none", "--format", "{p}", "-p"];
        let tree = output(cargo(&arguments).arg(rule.package).args(&rule.features))?;
        findings.extend(violations(&rule, &tree));
    }
    check_features(findings)
}

/// Checks that `outbox-features` alone resolves every library to the same features as the whole workspace.
fn check_features(findings: &mut Vec<Finding>) -> Outcome {
    let resolve = |selection: &str| -> Outcome<BTreeSet<String>> {
        let tree = output(&mut cargo(&[
            "tree",
            "--locked",
            "--all-features",
            "--prefix=none",
            "--format={lib}: {f}",
            selection,
        ]))?;
        let libraries = tree.lines().filter(|line| line.starts_with(char::is_alphabetic));
        Ok(libraries.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
    };
    for library in resolve("--workspace")?.symmetric_difference(&resolve("--package=outbox-features")?) {
        let remedy = "add the dependency or feature, or each selection of tests compiles it again";
        findings.push(Finding::new(
            "tests/features/Cargo.toml",
            format!("differs from the workspace in `{library}`"),
            remedy,
        ));
    }
    Ok(())
}

fn violations(rule: &Rule, tree: &str) -> Vec<Finding> {
    let names: BTreeSet<&str> = tree.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    let found = names.into_iter().filter(|name| rule.forbidden.iter().any(|pattern| matches(pattern, name)));
    found
        .map(|name| {
            let with = rule.features.join(" ");
            Finding::new(format!("{} ({with})", rule.package), format!("depends on `{name}`"), rule.remedy)
        })
        .collect()
}

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::{Rule, violations};

    #[test]
    fn forbidden_dependency_check_matches_whole_names_and_ignores_the_checked_package_itself() {
        let rule = Rule { package: "a", features: vec![], forbidden: vec!["a", "tokio"], remedy: "" };
        assert_eq!(violations(&rule, "a v0.1.0 (/a)\ntokio-util v1.0.0\nserde v1.0.0\n"), []);
        assert_eq!(violations(&rule, "a v0.1.0 (/a)\ntokio v1.0.0 (*)\n").len(), 1);
    }

    #[test]
    fn wildcard_forbids_every_dependency_with_its_prefix() {
        let rule = Rule { package: "a", features: vec![], forbidden: vec!["aws-*"], remedy: "" };
        assert_eq!(violations(&rule, "a v0.1.0 (/a)\naws-types v1.0.0\naws-sigv4 v1.0.0\nlaws-x v1.0.0\n").len(), 2);
    }
}
