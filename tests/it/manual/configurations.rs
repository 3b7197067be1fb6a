//! The manual's routes pass `check` as they are printed.

use std::process::Command;

use crate::fixtures::pages::{blocks, page};
use crate::fixtures::relay::binary;

const PAGES: [&str; 14] = [
    "brokers/kafka.md",
    "brokers/moving.md",
    "brokers/nats.md",
    "brokers/rabbitmq.md",
    "brokers/redis.md",
    "brokers/sns.md",
    "brokers/sqs.md",
    "brokers/webhook.md",
    "concepts/routing.md",
    "guides/capture.md",
    "guides/http-handlers.md",
    "guides/outboxes.md",
    "guides/queued-destinations.md",
    "operations/tuning.md",
];

#[test]
fn routes_in_the_manual_are_valid() {
    let directory = tempfile::tempdir().unwrap();
    for name in PAGES {
        let page = page(name);
        let routes: Vec<_> = blocks(&page).filter(|(kind, text)| *kind == "toml" && text.contains("[route.")).collect();
        assert!(!routes.is_empty(), "{name}");
        for (_, text) in routes {
            let database =
                if text.contains("[database]") { "" } else { "[database]\nurl = 'postgres://localhost/app'\n" };
            std::fs::write(directory.path().join("outbox.toml"), format!("{database}{text}")).unwrap();
            let output = Command::new(binary()).arg("check").env_clear().current_dir(&directory).output().unwrap();
            let errors = String::from_utf8_lossy(&output.stderr);
            // The reader supplies the certificates and secrets. Each missing file may cause one more error.
            let missing_files = errors.matches("can't be read").count();
            let problems = errors.lines().filter(|line| line.starts_with("  ")).count();
            assert!(
                output.status.success() || (1..=2 * missing_files).contains(&problems),
                "{name}:\n{text}\n{errors}"
            );
        }
    }
}
