//! `cargo xtask ci chart`: installs, upgrades and rolls back the Helm chart on a real Kubernetes API server, and
//! follows the manual's Kustomize steps there.

mod charts;
mod namespace;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;

use outbox_services::kubernetes::Kubernetes;
use serde_json::{Value, json};

use self::charts::Layout;
use self::namespace::{Namespace, items, text};
use crate::cargo::root;
use crate::steps::step;
use crate::{Outcome, compat, error_text, progress};

const RELEASED: &str = compat::VERSION;
const CURRENT: &str = env!("CARGO_PKG_VERSION");

const RELEASED_VALUES: &str = include_str!("released.yaml");
const CONVENTIONAL_VALUES: &str = include_str!("conventional.yaml");

/// The page with the Kustomize steps and the sidecar's pod.
const PAGE: &str = "docs/operations/deploying.md";

pub(crate) fn check() -> Outcome {
    let released = compat::released_directory("deploy/helm")?;
    let cluster = Kubernetes::start(&progress).map_err(error_text)?;
    charts::lay_out(&cluster, RELEASED, &released)?;
    charts::lay_out(&cluster, CURRENT, &root().join("deploy/helm"))?;
    let case = |name: &str, run: fn(&Namespace) -> Outcome| step(name, || run(&Namespace::create(&cluster, name)?));
    case("install-alone", |namespace| install(namespace, Layout::Alone, "orders", "orders"))?;
    case("install-dependency", |namespace| install(namespace, Layout::Dependency, "prod", "prod"))?;
    case("install-beside-parent", |namespace| install(namespace, Layout::Dependency, "shop", "shop-outbox-relay"))?;
    case("upgrade-alone", |namespace| upgrade(namespace, Layout::Alone, "orders"))?;
    case("upgrade-dependency", |namespace| upgrade(namespace, Layout::Dependency, "prod"))?;
    // A new release of this name would get the suffix.
    case("upgrade-umbrella", |namespace| upgrade(namespace, Layout::Umbrella, "shop"))?;
    case("conventional-values", conventional_values)?;
    case("disabled-dependency", disabled_dependency)?;
    case("sidecar", sidecar)?;
    // The manifests name their namespace.
    step("kustomize", || kustomize(&Namespace::create(&cluster, "outbox")?))
}

/// A new release has the expected names, and keeps them through an upgrade and a rollback.
fn install(namespace: &Namespace, layout: Layout, release: &str, name: &str) -> Outcome {
    let chart = layout.chart(CURRENT);
    namespace.write("values.yaml", &layout.values("config: '[[route]]'\nprovision: { enabled: true }"))?;
    let jobs = namespace.helm(&format!("install {release} {chart} --values=values.yaml"))?;
    expect("the jobs", &jobs, &["migrate", "provision"].map(|job| format!("{name}-{job}-{CURRENT}")).to_vec())?;
    let installed = Relays::read(namespace, release, name)?;
    for command in [format!("upgrade {release} {chart}"), format!("rollback {release} 1")] {
        namespace.helm(&command)?;
        expect("the relays", &Relays::read(namespace, release, name)?, &installed)?;
    }
    if matches!(layout, Layout::Dependency) {
        let parents = namespace.names("deployments --selector=app.kubernetes.io/name=shop")?;
        expect("the number of the parent's Deployments", &parents.len(), &1)?;
    }
    Ok(())
}

/// A release of the earlier chart keeps its objects and settings, with its values given again or reused.
fn upgrade(namespace: &Namespace, layout: Layout, release: &str) -> Outcome {
    namespace.write("values.yaml", &layout.values(RELEASED_VALUES))?;
    // The upgrade must keep this name without the override.
    let name = match layout {
        Layout::Umbrella => format!(" --set=outbox-relay.fullnameOverride={release}"),
        Layout::Alone | Layout::Dependency => String::new(),
    };
    namespace.helm(&format!("install {release} {} --values=values.yaml{name}", layout.chart(RELEASED)))?;
    let installed = Relays::read(namespace, release, release)?;
    for values in ["--values=values.yaml", "--reuse-values"] {
        let jobs = namespace.helm(&format!("upgrade {release} {} {values}", layout.chart(CURRENT)))?;
        expect("the jobs", &jobs, &vec![format!("{release}-migrate-{CURRENT}")])?;
        expect("the upgraded relays", &Relays::read(namespace, release, release)?, &installed)?;
        expect("the jobs", &namespace.helm(&format!("rollback {release} 1"))?, &Vec::new())?;
        expect("the restored relays", &Relays::read(namespace, release, release)?, &installed)?;
    }
    Ok(())
}

fn conventional_values(namespace: &Namespace) -> Outcome {
    namespace.kubectl("create serviceaccount existing")?;
    namespace.write("values.yaml", &Layout::Dependency.values(CONVENTIONAL_VALUES))?;
    namespace.helm(&format!("install shop {} --values=values.yaml", Layout::Dependency.chart(CURRENT)))?;
    let relays = namespace.get("deployment/events")?;
    namespace.admit_pod(&relays)?;
    let migrate = namespace.get(&format!("job/events-migrate-{CURRENT}"))?;
    let provision = namespace.get(&format!("job/events-provision-{CURRENT}"))?;
    let pod = |workload: &Value, path: &str, expected: Value| {
        let found = workload["spec"]["template"].pointer(path).unwrap_or(&Value::Null);
        expect(&format!("{path} of {}", workload["metadata"]["name"]), found, &expected)
    };
    for workload in [&relays, &migrate, &provision] {
        pod(workload, "/metadata/labels/team", json!("shop"))?;
        pod(workload, "/metadata/labels/app.kubernetes.io~1name", json!("outbox-relay"))?;
        pod(workload, "/spec/securityContext/runAsUser", json!(1_000_660_000))?;
        pod(workload, "/spec/securityContext/fsGroup", Value::Null)?;
        pod(workload, "/spec/nodeSelector/disk", json!("ssd"))?;
        pod(workload, "/spec/volumes/0/name", json!("config"))?;
        pod(workload, "/spec/containers/0/securityContext/runAsGroup", json!(1000))?;
        pod(workload, "/spec/containers/0/envFrom/0/secretRef/name", json!("broker"))?;
    }
    expect("the replicas", &relays["spec"]["replicas"], &json!(1))?;
    pod(&relays, "/metadata/annotations/example.com~1mesh", json!("true"))?;
    pod(&relays, "/spec/serviceAccountName", json!("existing"))?;
    pod(&relays, "/spec/topologySpreadConstraints/0/topologyKey", json!("zone"))?;
    pod(&relays, "/spec/containers/0/volumeMounts/1/mountPath", json!("/etc/ca"))?;
    pod(&relays, "/spec/containers/0/env/3/valueFrom/secretKeyRef/name", json!("database"))?;
    pod(&migrate, "/metadata/annotations/example.com~1mesh", json!("false"))?;
    pod(&migrate, "/spec/serviceAccountName", json!("existing"))?;
    // The migration must not get the relays' database URL.
    pod(&migrate, "/spec/containers/0/env", Value::Null)?;
    pod(&migrate, "/spec/containers/0/args/3", json!("database.url_file=/run/secrets/outbox/database_url"))?;
    pod(&provision, "/spec/containers/0/args", json!(["provision", "--apply"]))?;
    pod(&provision, "/spec/containers/0/env/1/valueFrom/secretKeyRef/name", json!("administrator"))?;
    namespace.helm("uninstall shop")?;
    namespace.get("serviceaccount/existing").map(drop)
}

fn disabled_dependency(namespace: &Namespace) -> Outcome {
    namespace.helm(&format!("install shop {} --set=outbox-relay.enabled=false", Layout::Dependency.chart(CURRENT)))?;
    let objects = namespace.names("deployments,jobs --selector=app.kubernetes.io/name=outbox-relay")?;
    expect("the chart's objects", &objects, &BTreeSet::new())
}

/// The manual's pod is valid, and its handler is the native sidecar, which starts first and stops last.
fn sidecar(namespace: &Namespace) -> Outcome {
    namespace.write("sidecar.yaml", &code_block("## Running as a sidecar", "yaml")?)?;
    namespace.kubectl("create configmap billing")?;
    namespace.kubectl("apply --validate=strict --filename=sidecar.yaml")?;
    let deployment = namespace.get("deployment/billing")?;
    namespace.admit_pod(&deployment)?;
    let handler = &deployment["spec"]["template"]["spec"]["initContainers"][0];
    expect("the sidecar", &handler["name"], &json!("handler"))?;
    expect("its restart policy", &handler["restartPolicy"], &json!("Always"))?;
    expect("whether it has a startup probe", &handler["startupProbe"].is_object(), &true)
}

/// The manual's steps can be repeated, and each time migrate with the configuration that the relays then get.
fn kustomize(namespace: &Namespace) -> Outcome {
    let steps = code_block("### Kustomize", "sh")?;
    namespace.copy("deploy/kubernetes")?;

    for route in ["first", "second"] {
        let config = format!("[[route]]\nname = '{route}'\n");
        namespace.write("deploy/kubernetes/config/outbox.toml", &config)?;
        let job = format!("outbox-relay-migrate-{CURRENT}");
        expect("the jobs", &namespace.shell(&steps)?, &vec![job.clone()])?;

        for name in [format!("job/{job}"), "deployment/outbox-relay".to_owned()] {
            let workload = namespace.get(&name)?;
            namespace.admit_pod(&workload)?;
            let volume = &workload["spec"]["template"]["spec"]["volumes"][0];
            let mounted = namespace.get(&format!("configmap/{}", text(&volume["configMap"]["name"])))?;
            expect(&format!("the configuration of {name}"), &mounted["data"]["outbox.toml"], &json!(config))?;
        }
    }
    Ok(())
}

/// Returns the page's first block in `language` after `heading`.
fn code_block(heading: &str, language: &str) -> Outcome<String> {
    let page = fs::read_to_string(root().join(PAGE)).map_err(|error| format!("{PAGE}: {error}"))?;
    let section = page.split_once(heading).map_or("", |(_, section)| section);
    let block = section.split_once(&format!("```{language}\n")).and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = block.ok_or_else(|| format!("{PAGE} has no {language} block after `{heading}`"))?;
    Ok(block.to_owned())
}

/// What an upgrade or a rollback must not change.
#[derive(Debug, PartialEq)]
struct Relays {
    /// The name and UID of each object. An object that is created again gets another UID.
    objects: Vec<Value>,
    deployment: Value,
}

impl Relays {
    /// Also checks the objects' names and selectors, and that the server admits the relays' pod.
    fn read(namespace: &Namespace, release: &str, name: &str) -> Outcome<Self> {
        let selector = json!({ "matchLabels": {
            "app.kubernetes.io/name": "outbox-relay",
            "app.kubernetes.io/instance": release,
            "app.kubernetes.io/component": "relay",
        } });
        let mut deployment = namespace.get(&format!("deployment/{name}"))?;
        let budget = namespace.get(&format!("poddisruptionbudget/{name}"))?;
        expect("the Deployment's selector", &deployment["spec"]["selector"], &selector)?;
        expect("the PodDisruptionBudget's selector", &budget["spec"]["selector"], &selector)?;
        let pod = &deployment["spec"]["template"]["spec"];
        expect("the service account", &pod["serviceAccountName"], &json!(name))?;
        namespace.admit_pod(&deployment)?;

        let kinds = "deployments,poddisruptionbudgets,serviceaccounts,configmaps";
        let listed = namespace.get(&format!("{kinds} --selector=app.kubernetes.io/component=relay"))?;
        let identity = |object: &Value| json!([object["metadata"]["name"], object["metadata"]["uid"]]);
        let objects: Vec<Value> = items(&listed["items"]).map(identity).collect();
        expect("the number of objects", &objects.len(), &4)?;

        Ok(Self { objects, deployment: deployment["spec"].take() })
    }
}

fn expect<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Outcome {
    if found == expected { Ok(()) } else { Err(format!("{what}: expected {expected:?}, found {found:?}")) }
}
