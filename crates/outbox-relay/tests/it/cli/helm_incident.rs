//! Follows the manual's Helm steps, and repairs dead letters with the access that they set up.

use std::fs;
use std::path::Path;
use std::process::Command;

use outbox_fixtures::wait::guard;
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::process::run;
use outbox_testkit::services::require;
use serde_json::{Value, json};

use crate::cli::api_client::exchange;
use crate::cli::binary::relay;
use crate::cli::deploy::text;
use crate::cli::helm_pods::{Pod, Release};
use crate::cli::running::{Running, block_until_command};

/// Needs a header that the events lack, so they become dead letters.
const FAULTY_ROUTE: &str = "on_dead = 'continue'\nheaders = { region = '{header:region}' }\n[route.stdout]\n";
const FIXED_ROUTE: &str = "[route.stdout]\n";

/// Returns the first shell block after a heading of the deployment page.
fn steps(heading: &str) -> String {
    let page = text("../docs/operations/deploying.md");
    let (_, section) = page.split_once(&format!("\n{heading}\n")).unwrap();
    let (_, block) = section.split_once("```sh\n").unwrap();
    block.split_once("```").unwrap().0.to_owned()
}

fn word_after<'a>(text: &'a str, prefix: &str) -> &'a str {
    text.split_once(prefix).unwrap().1.split_whitespace().next().unwrap()
}

/// Creates the schema, the roles and the logins, and writes the files from which the manual creates its Secrets.
fn prepare(server: &Postgres, directory: &Path) {
    server.psql("CREATE DATABASE app").unwrap();
    let administrator = server.url_of("app");
    let env = [("OUTBOX__DATABASE__URL", administrator.as_str())];
    let migrated = relay(directory, &["migrate", "up"], &env, "");
    assert_eq!(migrated.code, Some(0), "{migrated:?}");

    fs::write(directory.join("roles.sql"), relay(directory, &["migrate", "roles"], &env, "").stdout).unwrap();
    let operator = steps("## Operator access").replace("db.example.com", &format!("127.0.0.1:{}", server.port()));
    let path = format!("{}:{}", server.binaries().dir.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.arg("-ec").arg(format!("psql app <roles.sql\n{operator}")).current_dir(directory);
    shell.env_clear().env("PATH", path).env("PGHOST", "127.0.0.1").env("PGUSER", "postgres");
    run(shell.env("PGPORT", server.port().to_string())).unwrap();

    server.psql("CREATE ROLE relay LOGIN IN ROLE outbox_relay").unwrap();
    fs::write(directory.join("database_url"), administrator.replace("postgres@", "relay@")).unwrap();
    fs::write(directory.join("migrator_url"), &administrator).unwrap();
    fs::write(directory.join("amqp_url"), "amqp://127.0.0.1:1").unwrap();
}

/// Returns the Secrets that the manual's `kubectl create secret` commands create from the files in `directory`.
fn secrets(directory: &Path) -> Value {
    let mut secrets = json!({});
    for command in steps("## Kubernetes").lines().filter(|line| line.contains(" create secret ")) {
        let name = word_after(command, " generic ");
        for source in command.split(' ').filter_map(|word| word.strip_prefix("--from-file=")) {
            let (key, file) = source.split_once('=').unwrap_or((source, source));
            secrets[name][key] = json!(fs::read_to_string(directory.join(file)).unwrap());
        }
    }
    secrets
}

/// Renders the manual's release, with `route` in place of its broker.
fn relay_pod(directory: &Path, route: &str) -> Pod {
    let command = steps("### Helm");
    let config = text(word_after(&command, "--set-file config=deploy/"));
    let (common, _) = config.split_once("[route.rabbitmq]").unwrap();
    let values = json!({ "config": format!("{common}{route}") });
    Release::render_as(word_after(&command, "--install "), &values, secrets(directory)).pod("Deployment")
}

/// Requests a page of the console as a browser would, and returns the whole response.
fn request(address: &str, method: &str, page: &str, cookie: &str, form: &str) -> String {
    let head = format!(
        "{method} /ui/{page} HTTP/1.1\r\nHost: {address}\r\nOrigin: http://{address}\r\nCookie: {cookie}\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        form.len()
    );
    exchange(address, &head, form.as_bytes())
}

/// Signs in, opens the preview of a redrive and confirms it.
fn redrive_in_console(address: &str, token: &str, aggregate_id: &str) {
    let page = format!("change?action=redrive&aggregate_id={aggregate_id}");
    let refused = request(address, "GET", &page, "", "");
    assert!(refused.starts_with("HTTP/1.1 401 "), "{refused}");

    let signed_in = request(address, "POST", "login", "", &format!("name=ana&token={token}"));
    let cookie = word_after(&signed_in, "set-cookie: ").trim_end_matches(';');
    let preview = request(address, "GET", &page, cookie, "");
    let (_, form) = preview.split_once("action=\"change?").unwrap_or_else(|| panic!("{preview}"));
    let query = form.split_once('"').unwrap().0.replace("&amp;", "&");

    let changed = request(address, "POST", &format!("change?{query}"), cookie, "reason=fixed");
    assert!(changed.starts_with("HTTP/1.1 303 ") && changed.contains("done=1"), "{changed}");
}

fn next_delivered_aggregate(running: &Running) -> Value {
    let mut event: Value = serde_json::from_str(&running.stdout.recv_timeout(guard()).unwrap()).unwrap();
    event["aggregate_id"].take()
}

#[test]
fn dead_letters_are_repaired_in_the_console_and_with_the_printed_commands() {
    let server = require("pg", Postgres::start(Options::default()));
    let files = tempfile::tempdir().unwrap();
    prepare(&server, files.path());

    let producer = server.url_of("app");
    for id in ["1", "2"] {
        let args = ["enqueue", "--aggregate-type=order", "--aggregate-id", id, "--event-type=placed", "--payload={}"];
        let enqueued = relay(files.path(), &args, &[("OUTBOX__DATABASE__URL", producer.as_str())], "");
        assert_eq!(enqueued.code, Some(0), "{enqueued:?}");
    }
    let faulty = relay_pod(files.path(), FAULTY_ROUTE);
    let mut running = faulty.start();
    block_until_command("both events are dead letters", || {
        faulty.try_exec(&["dead-letters", "reasons"]).stdout.contains(" 2  in total")
    });
    running.signal("-TERM");
    assert_eq!(running.exit_code(), Some(0));

    let pod = relay_pod(files.path(), FIXED_ROUTE);
    let running = pod.start();
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let token = fs::read_to_string(files.path().join("admin_token")).unwrap();
    redrive_in_console(&address, token.trim(), "1");
    assert_eq!(next_delivered_aggregate(&running), "1");

    let status = pod.try_exec(&["status"]).stdout;
    assert!(status.contains("`outbox-relay dead-letters redrive "), "{status}");
    for command in status.split('`').filter(|part| part.starts_with("outbox-relay dead-letters ")) {
        // The remedy says to repeat its preview without this flag.
        pod.exec(&command.split(' ').skip(1).filter(|word| *word != "--dry-run").collect::<Vec<_>>());
    }
    assert_eq!(next_delivered_aggregate(&running), "2");
}
