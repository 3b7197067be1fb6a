//! The manual's routes pass `check` as they are printed.

use std::process::Command;

use outbox_fixtures::certificates::Authority;

use crate::fixtures::pages::{blocks, page};
use crate::fixtures::relay::binary;

const PAGES: [&str; 14] = [
    "brokers/kafka.md",
    "brokers/moving.md",
    "brokers/nats.md",
    "brokers/pubsub.md",
    "brokers/rabbitmq.md",
    "brokers/redis.md",
    "brokers/sns.md",
    "brokers/sqs.md",
    "brokers/webhook.md",
    "concepts/routing.md",
    "guides/capture.md",
    "guides/outboxes.md",
    "operations/monitoring.md",
    "../examples/recipes.md",
];

/// Is valid as a password and as a webhook's signing secret.
const SECRET: &str = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Replaces the path of a file that the reader supplies.
fn with_own_file(line: &str) -> String {
    match line.split_once(" = ") {
        Some(("ca_file", _)) => "ca_file = 'ca.pem'\n".to_owned(),
        Some((key, _)) if key.ends_with("_file") => format!("{key} = 'secret'\n"),
        _ => format!("{line}\n"),
    }
}

#[test]
fn routes_in_the_manual_are_valid() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("ca.pem"), Authority::new().pem()).unwrap();
    std::fs::write(directory.path().join("secret"), SECRET).unwrap();
    for name in PAGES {
        let page = page(name);
        let routes: Vec<_> = blocks(&page)
            .filter(|(kind, text)| {
                *kind == "toml"
                    && (text.contains("[route.") || text.starts_with("[[route]]\n") && text.contains("\nurl"))
            })
            .collect();
        assert!(!routes.is_empty(), "{name}");
        for (_, text) in routes {
            let text: String = text.lines().map(with_own_file).collect();
            let database =
                if text.contains("[database]") { "" } else { "[database]\nurl = 'postgres://localhost/app'\n" };
            std::fs::write(directory.path().join("outbox.toml"), format!("{database}{text}")).unwrap();
            let output = Command::new(binary()).arg("check").env_clear().current_dir(&directory).output().unwrap();
            let errors = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{name}:\n{text}\n{errors}");
        }
    }
}
