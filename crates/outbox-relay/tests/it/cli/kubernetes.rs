//! The Helm chart reproduces the plain manifests, and both pass Kubernetes schema validation.

use std::fs;
use std::path::Path;
use std::process::Command;

use outbox_testkit::golden;
use outbox_testkit::services::process::run;
use outbox_testkit::services::{install, require};

use crate::cli::deploy::{deploy, text};

/// The oldest Kubernetes version that the chart supports, and the newest one with available schemas.
const VERSIONS: [&str; 4] = ["-k", "1.27", "-k", "1.37"];

/// Sets every chart value that the plain manifests do not use.
const ALL_VALUES: &str = "secret=a,migrate.secret=b,image.repository=registry.example.com/relay,image.tag=v1,replicas=3,\
    env.OUTBOX__DATABASE__SCHEMA=orders,terminationGracePeriodSeconds=60,pod.priorityClassName=high,\
    pod.nodeSelector.disk=ssd,pod.imagePullSecrets[0].name=c,pod.tolerations[0].operator=Exists,\
    serviceAccount.annotations.role=relay,podMonitor.enabled=true,podMonitor.labels.release=prometheus";

fn stdout_of(command: &mut Command) -> String {
    String::from_utf8(run(command).unwrap().stdout).unwrap()
}

#[test]
fn helm_chart_renders_the_plain_manifests_and_passes_schema_validation() {
    let progress = |line: &str| println!("{line}");
    let [helm, kubectl] = require("helm", install::kubernetes_tools(&progress));
    let schemas = require("kubernetes-validate", install::kubernetes_schemas(&progress));
    let helm = |words: &[&str]| {
        let mut command = Command::new(&helm);
        command.args(words).current_dir(deploy("helm"));
        command
    };

    run(&mut helm(&["lint", "--strict", "."])).unwrap();
    let plain = stdout_of(&mut helm(&["template", "outbox-relay", ".", "--set", "podMonitor.enabled=true"]));
    let manifests = plain.split("---\n# Source: outbox-relay/templates/").skip(1);
    for (name, manifest) in manifests.map(|part| part.split_once('\n').unwrap()) {
        let place = if name == "job.yaml" { "kubernetes/migrate" } else { "kubernetes" };
        // Helm 4 ends each manifest with an empty line, but Helm 3 does not.
        golden::check(deploy(place).join(name), &format!("{}\n", manifest.trim_end()));
    }

    let config = "config=../kubernetes/config/outbox.toml";
    let full = stdout_of(&mut helm(&["template", "orders", ".", "--set-file", config, "--set", ALL_VALUES]));
    let kept = full.lines().find_map(|line| line.strip_prefix("  outbox.toml: ")).unwrap();
    assert_eq!(serde_json::from_str::<String>(kept).unwrap(), text("kubernetes/config/outbox.toml"));
    let (_, mounted) = full.split_once("configMap: { name: ").unwrap();
    let mounted = mounted.split(',').next().unwrap();
    assert!(mounted.starts_with("orders-") && full.contains(&format!("  name: {mounted}\n")), "{full}");

    let directory = tempfile::tempdir().unwrap();
    let kustomized = |place: &str| stdout_of(Command::new(&kubectl).arg("kustomize").arg(deploy(place)));
    let rendered = [("chart", full), ("relays", kustomized("kubernetes")), ("job", kustomized("kubernetes/migrate"))];
    for (name, manifests) in &rendered {
        assert!(manifests.contains("\n  outbox.toml: "), "{name} lacks the configuration: {manifests}");
        fs::write(directory.path().join(name), manifests).unwrap();
    }
    let warnings = stdout_of(
        Command::new("python3")
            .args(["-m", "kubernetes_validate", "--strict", "--quiet"])
            .args(VERSIONS)
            .args(rendered.iter().map(|(name, _)| Path::new(name)))
            .env("PYTHONPATH", schemas)
            .current_dir(directory.path()),
    );
    // `PodMonitor` is a custom resource of the Prometheus operator and has no built-in schema.
    assert!(warnings.lines().all(|line| line.contains("schema for kind PodMonitor")), "{warnings}");

    let misspelled = run(&mut helm(&["template", "orders", ".", "--set", "replica=3"])).unwrap_err();
    assert!(misspelled.to_string().contains("replica"), "{misspelled}");
}
