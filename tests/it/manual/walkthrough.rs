//! Runs the walkthrough and the tutorial as scripts and checks their output.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use outbox_fixtures::wait::guard;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::nats::{Nats, Version};
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::process::{Guard, Identity, free_port, private_dir};
use outbox_testkit::services::{ServiceError, drivers, require};
use tokio::task::block_in_place;

use crate::fixtures::database::authority;
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::pages::{blocks, page};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::binary;

/// Defines the page's `broker` command, which asks the test to close or reopen its proxy in front of the broker.
const BROKER: &str = r#"broker() {
    echo "$1" >asked.new
    mv asked.new asked
    until [ "$(cat done 2>/dev/null)" = "$1" ]; do sleep 0.05; done
}
"#;

/// A shell block and its documented output.
#[derive(Debug, PartialEq, Eq)]
struct Step<'a> {
    shell: &'a str,
    prints: Option<&'a str>,
}

/// Returns the `sh` blocks of a page, each paired with the `text` block that follows it.
fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for (kind, text) in blocks(page) {
        match kind {
            "sh" => steps.push(Step { shell: text, prints: None }),
            "text" => steps.last_mut().expect("output follows a step").prints = Some(text),
            other => panic!("a block of kind `{other}` belongs to no step"),
        }
    }
    steps
}

/// Whether `text` matches `expected`, in which `…` is a wildcard.
fn matches_expected(text: &str, expected: &str) -> bool {
    let (text, expected) = (text.trim_end(), expected.trim_end());
    let Some((start, rest)) = expected.split_once('…') else { return text == expected };
    let (middle, end) = rest.rsplit_once('…').unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(start).and_then(|text| text.strip_suffix(end)) else { return false };
    let found = middle.split('…').try_fold(text, |text, part| text.split_once(part).map(|(_, after)| after));
    found.is_some()
}

/// Joins the steps into one script, redirecting each step's output to a separate file.
fn script(steps: &[Step<'_>]) -> String {
    let mut script = format!("set -euo pipefail\n{BROKER}");
    for (number, step) in steps.iter().enumerate() {
        script.push_str(&format!("exec >{number}.out 2>&1\n{}\n", step.shell));
    }
    script
}

/// The shell that runs a page's script. The shell and the relays it starts are killed on drop.
struct Session {
    shell: Child,
    dir: PathBuf,
    guard: Guard,
    watched: BTreeSet<u32>,
}

impl Session {
    fn begin(steps: &[Step<'_>], server: &Postgres, variables: &[(&str, &str)]) -> Self {
        let dir = private_dir("outbox-walkthrough").unwrap();
        let mut guard = Guard::new(&dir).unwrap();
        fs::create_dir(dir.join("tools")).unwrap();
        symlink(server.binaries().path("psql"), dir.join("tools/psql")).unwrap();
        fs::write(dir.join("script"), script(steps)).unwrap();
        let path = format!("{}:{}", dir.join("tools").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        command.arg("script").current_dir(&dir).env_clear().env("PATH", path).envs(variables.iter().copied());
        let log = fs::File::create(dir.join("shell.log")).unwrap();
        let shell = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        guard.watch(&Identity::of(shell.id()).expect("the shell runs")).unwrap();
        Self { shell, dir, guard, watched: BTreeSet::new() }
    }

    /// Registers the shell's relay processes with the guard that kills them on drop. Returns whether the shell has
    /// exited.
    fn watch(&mut self) -> bool {
        for name in ["relay.pid", "first.pid", "second.pid", "handler.pid"] {
            let pid = self.read(name).trim().parse().ok().filter(|pid| !self.watched.contains(pid));
            if let Some(process) = pid.and_then(Identity::of) {
                self.guard.watch(&process).unwrap();
                self.watched.insert(process.pid);
            }
        }
        self.shell.try_wait().unwrap().is_some()
    }

    /// Like [`Self::watch`], but first handles any pending `broker` command.
    async fn serve_broker_command(&mut self, proxy: &FaultProxy) -> bool {
        let asked = self.read("asked");
        if asked != self.read("done") {
            proxy.apply(if asked == "stop\n" { Mode::Closed } else { Mode::Pass }).await;
            fs::write(self.dir.join("done"), asked).unwrap();
        }
        self.watch()
    }

    /// Whether the script has begun the step after this one.
    fn is_past(&self, step: usize) -> bool {
        self.dir.join(format!("{}.out", step + 1)).exists()
    }

    /// Reads a file in the working directory. Returns an empty string if it does not exist yet.
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap_or_default()
    }

    /// Asserts that every step printed its documented output and that the script succeeded.
    fn judge(&mut self, steps: &[Step<'_>]) {
        let logs = |session: &Self| {
            ["shell.log", "relay.log", "first.log", "second.log", "handler.log"].map(|name| {
                let text = session.read(name);
                let lines: Vec<&str> = text.lines().collect();
                format!("{name}:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"))
            })
        };
        for (number, step) in steps.iter().enumerate() {
            let printed = self.read(&format!("{number}.out"));
            let Some(expected) = step.prints else { continue };
            // The page shows batches of 100 events, but with `--full` the test uses 1,000.
            let expected = if is_full() { expected.replace("100", "1000") } else { expected.to_owned() };
            assert!(
                matches_expected(&printed, &expected),
                "{}\nprinted\n{printed}\nand not\n{expected}\n{}",
                step.shell,
                logs(self).join("\n")
            );
        }
        let ended = self.shell.wait().unwrap();
        let last =
            (0..steps.len()).rev().map(|number| self.read(&format!("{number}.out"))).find(|text| !text.is_empty());
        assert!(ended.success(), "{ended}: {}\n{}", last.unwrap_or_default(), logs(self).join("\n"));
    }
}

/// Asserts that every event except the skipped payment arrived, in order within its aggregate.
fn assert_arrived(consumer: &Consumer, written: &str) {
    let places: BTreeMap<EventId, usize> =
        written.lines().enumerate().map(|(place, id)| (EventId::from_uuid(id.parse().unwrap()), place)).collect();
    let (mut seen, mut last) = (BTreeSet::new(), BTreeMap::new());
    for message in consumer.messages() {
        let place = *places.get(&message.event).expect("the event was written by the walkthrough");
        if !seen.insert(place) {
            continue; // Skip duplicates.
        }
        let aggregate = (message.headers["aggregate-type"].clone(), message.headers["aggregate-id"].clone());
        let before = last.insert(aggregate, place);
        let in_order = before.is_none_or(|before| before < place);
        assert!(in_order, "{:?} came after {before:?}", (place, message));
    }
    assert_eq!(seen.len() + 1, places.len(), "one payment was skipped");
}

#[tokio::test(flavor = "multi_thread")]
async fn walkthrough_commands_print_documented_output() {
    let relay = binary();
    let url = broker();
    let curl = Command::new("curl").arg("--version").output();
    let curl = curl.map_err(|error| ServiceError::new(format!("the walkthrough needs `curl`: {error}")));
    require("curl", curl);
    // Use a dedicated server, because the walkthrough creates cluster-wide roles.
    let server = block_in_place(|| require("pg", Postgres::start(Options::default())));
    // The page's polling loop must outlast a slow machine, yet report its last answer before the test gives up.
    let deadline = format!("SECONDS + {}", guard().as_secs() * 3 / 4);
    let page = page("../examples/walkthrough.md").replace("SECONDS + 60", &deadline).replace("sleep 0.1", "sleep 1");
    let steps = steps(&page);
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let proxy = FaultProxy::start(authority(&url)).await.unwrap();
    let probes = [(); 2].map(|()| format!("127.0.0.1:{}", free_port().unwrap()));
    let mut session = Session::begin(
        &steps,
        &server,
        &[
            ("BUILT", relay.to_str().unwrap()),
            ("DATABASE", server.url().strip_prefix("postgres://postgres@").unwrap()),
            ("AMQP_URL", &proxy.url_for(&url)),
            ("EXCHANGE", &queue.name),
            ("FIRST", &probes[0]),
            ("SECOND", &probes[1]),
            ("BATCH", workload("100", "100", "1000")),
        ],
    );
    for (number, step) in steps.iter().enumerate() {
        until(step.shell, async || session.serve_broker_command(&proxy).await || session.is_past(number)).await;
    }
    session.judge(&steps);
    let written = session.read("written");
    consumer.wait_for(written.lines().count() - 1).await;
    assert_arrived(&consumer, &written);
}

/// Runs a variant of the tutorial, and then the steps in `sequel`.
async fn tutorial_prints_documented_output(tutorial: &str, sequel: &str, python_path: &str) {
    let relay = binary();
    let server = block_in_place(|| require("pg", Postgres::start(Options::default())));
    let nats = block_in_place(|| require("nats", Nats::start(Version::New)));
    let port = free_port().unwrap().to_string();
    let page = tutorial
        .replace("8080", &port)
        .replace("sleep 0.2", "sleep 1")
        .replace("postgres://postgres@localhost/app", &server.url())
        .replace("nats://localhost:4222", &nats.url());
    let sequel = sequel.replace("~/outbox", concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let (_, page) = page.split_once("Work in an empty directory").unwrap();
    let mut steps: Vec<_> = steps(page).into_iter().chain(steps(&sequel)).collect();
    steps.push(Step { shell: "kill $(cat ./*.pid)", prints: None });
    steps.insert(0, Step { shell: r#"PATH="$BUILT:$PATH""#, prints: None });
    let variables = [
        ("BUILT", relay.parent().unwrap().to_str().unwrap()),
        ("PSQLRC", "/dev/null"),
        ("OUTBOX__ADMIN__LISTEN", "127.0.0.1:0"),
        ("PYTHONPATH", python_path),
    ];
    let mut shell = Session::begin(&steps, &server, &variables);
    for (number, step) in steps.iter().enumerate() {
        until(step.shell, async || shell.watch() || shell.is_past(number)).await;
    }
    shell.judge(&steps);
}

#[tokio::test(flavor = "multi_thread")]
async fn tutorial_works_with_a_python_handler() {
    let psycopg = block_in_place(|| require("python", drivers::psycopg(&|_| {})));
    let mut pages = page("guides/http-handlers.md");
    if is_full() {
        // The producer runs last, so that no later step waits behind its 20,000 events.
        pages += &page("guides/producers.md");
    }
    let sequel: Vec<String> = blocks(&pages)
        .filter(|(kind, _)| matches!(*kind, "sh" | "text"))
        .map(|(kind, text)| format!("\n```{kind}\n{text}\n```\n"))
        .collect();
    tutorial_prints_documented_output(&page("start/tutorial.md"), &sequel.concat(), psycopg.to_str().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn tutorial_works_with_a_rust_handler() {
    // The example `billing` replaces both the relay's consumer and the Python program.
    let page = page("start/tutorial.md");
    let (before, rest) = page.split_once("[[consumer]]\n").unwrap();
    let (_, rest) = rest.split_once("END\n").unwrap();
    let (between, rest) = rest.split_once("cat >handler.py").unwrap();
    let (_, after) = rest.split_once("python3 handler.py 2>").unwrap();
    let billing = r#"billing "$DATABASE_URL" "$NATS?stream=EVENTS&consumer=billing" >"#;
    tutorial_prints_documented_output(&format!("{before}END\n{between}{billing}{after}"), "", "").await;
}

#[test]
fn markdown_is_split_into_shell_steps_whose_expected_output_may_contain_wildcards() {
    let page = "# A\n\n```sh\na\nb\n```\n\nText.\n\n```sh\nc\n```\n\n```text\nd …\n```\n";
    assert_eq!(steps(page), [Step { shell: "a\nb", prints: None }, Step { shell: "c", prints: Some("d …") }]);
    for (text, expected, same) in [
        ("one\n", "one", true),
        ("one two", "one", false),
        ("1 event of 17 s\nlast\n", "1 event of … s\nlast", true),
        ("1 event of 17 s", "1 event of … m", false),
        ("a b c d", "a … c …", true),
        ("a c d", "a … b …", false),
        ("a", "a…a", false),
    ] {
        assert_eq!(matches_expected(text, expected), same, "{text}, {expected}");
    }
}
