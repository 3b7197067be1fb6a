//! Tests that the relay binary connects to PostgreSQL with short-lived passwords and with private CAs.

use std::fs;
use std::process::{Output, Stdio};

use outbox_fixtures::certificates::{Authority, Validity};
use outbox_testkit::services::postgres::{Mode, Options};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::block_in_place;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{guarded, until};
use crate::fixtures::relay::RelayConfig;

const INIT: &[&str] = &["wal", "init", "--backfill", "--order-by", "id"];

fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|stream| String::from_utf8_lossy(stream).into_owned()).concat()
}

#[track_caller]
fn succeeds(config: &RelayConfig, arguments: &[&str]) -> String {
    let output = config.call(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

fn to_stdout(url: &str) -> RelayConfig {
    RelayConfig::new(url).with("route.0.stdout", "{}")
}

/// A server and a configuration that are ready for `wal init`.
async fn with_capture() -> (Database, RelayConfig) {
    let db = Database::own_with(Options::default().with_setting("wal_level", "logical")).await;
    let config = to_stdout(&db.url()).with("capture.slot", "app");
    let config = config.with("capture.table", r#"[{"name": "public.outboxevent"}]"#);
    db.psql(
        "CREATE TABLE outboxevent
         (id serial, aggregatetype text DEFAULT 'order', aggregateid int, type text, payload json)",
    );
    db.psql(&String::from_utf8(config.call(&["wal", "sql"]).stdout).unwrap());
    (db, config)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_connection_uses_the_rotated_password_from_the_password_command() {
    let (mut db, config) = with_capture().await;
    db.psql("CREATE ROLE app LOGIN SUPERUSER REPLICATION PASSWORD 'planted-first'");
    let rules = "local all all trust\nhost all app 127.0.0.1/32 password\nhost all all 127.0.0.1/32 trust\n";
    fs::write(db.psql("SHOW hba_file").trim(), rules).unwrap();
    block_in_place(|| db.server().restart(Mode::Fast)).unwrap();
    let token = tempfile::NamedTempFile::new().unwrap();
    fs::write(&token, "planted-first\n").unwrap();
    let command = serde_json::json!(["/bin/cat", token.path().to_str().unwrap()]).to_string();
    let mut config = config.with_short_lease().with("database.password_command", &command).with("log.level", "trace");
    for key in ["database.url", "database.listen_url", "admin.database_url", "wal.url"] {
        config = config.with(key, &format!("postgres://app@{}/postgres?application_name={key}", db.authority()));
    }
    succeeds(&config, INIT);
    let report = succeeds(&config, &["check", "--connect"]);
    assert!(!report.contains("password authentication"), "{report}");

    let relay = config.start_with(&[]).await;
    // Counts the connections opened with `listen_url`: one for the doorbell and one for the crash detection lock.
    let listening = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'database.listen_url'";
    for (event_type, next) in [("before.rotation", Some("planted-second")), ("after.rotation", None)] {
        db.psql(&format!("INSERT INTO outboxevent (aggregateid, type) VALUES (1, '{event_type}')"));
        until("the event is captured and published", async || relay.output().contains(event_type)).await;
        until("the dedicated connections are open", async || db.number(listening).await >= 2).await;
        until("the API reaches the database", async || relay.probe("/api/v1/status").await.0 == 200).await;
        if let Some(password) = next {
            fs::write(&token, password).unwrap();
            db.psql(&format!("ALTER ROLE app PASSWORD '{password}'"));
            db.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'");
        }
    }
    assert!(!relay.log_text().contains("planted"), "{}", relay.log_text());
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_password_command_is_reported_without_its_output() {
    let config = to_stdout("postgres://relay@127.0.0.1:1/app");
    let config =
        config.with("database.password_command", r#"["/bin/sh", "-c", "echo planted; echo planted >&2; exit 3"]"#);
    let cause = "no password from database.password_command: failed (exit status: 3)";
    for arguments in [&["check", "--show", "--connect"][..], &["status"]] {
        let output = config.call(arguments);
        let report = text(&output);
        assert!(!output.status.success() && report.contains(cause) && !report.contains("planted"), "{report}");
    }
    let relay = config.start_with(&[]).await;
    until("/readyz gives the cause", async || relay.reason().await.contains(cause)).await;
    assert!(!relay.log_text().contains("planted"), "{}", relay.log_text());

    let both = text(&config.with("database.rds_iam_region", "eu-west-1").call(&["check"]));
    assert!(both.contains("contradicts `database.password_command`"), "{both}");
}

/// Reads a length-prefixed message of the PostgreSQL protocol.
async fn message(client: &mut TcpStream) -> String {
    let mut body = vec![0; usize::try_from(client.read_u32().await.unwrap()).unwrap() - 4];
    client.read_exact(&mut body).await.unwrap();
    String::from_utf8_lossy(&body).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn rds_iam_token_is_sent_as_the_password() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let config = to_stdout(&format!("postgres://relay@{address}/app?sslmode=disable"));
    let home = tempfile::tempdir().unwrap();
    let mut command = config.with("database.rds_iam_region", "eu-west-1").command(&["status"], home.path());
    command.env("HOME", home.path()).env("AWS_EC2_METADATA_DISABLED", "true");
    command.env("AWS_ACCESS_KEY_ID", "STATICKEY").env("AWS_SECRET_ACCESS_KEY", "planted");
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let _status = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    let password = guarded("the client sends its password", async {
        let (mut client, _) = server.accept().await.unwrap();
        message(&mut client).await;
        // AuthenticationCleartextPassword, as RDS sends it.
        client.write_all(b"R\0\0\0\x08\0\0\0\x03").await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'p');
        message(&mut client).await
    })
    .await;
    assert!(password.starts_with(&format!("{address}/?Action=connect&DBUser=relay&")), "{password}");
    assert!(password.contains("=STATICKEY%2F") && password.contains("%2Feu-west-1%2Frds-db%2F"), "{password}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sslmode_verify_ca_trusts_only_the_ca_file() {
    let (mut db, config) = with_capture().await;
    let (private, public, dir) = (Authority::new(), Authority::new(), tempfile::tempdir().unwrap());
    let (ca_file, system_store) = (dir.path().join("private.pem"), dir.path().join("system.pem"));
    fs::write(&ca_file, private.pem()).unwrap();
    fs::write(&system_store, public.pem()).unwrap();
    let config = config.with("database.url", &format!("{}?sslmode=verify-ca", db.url()));
    let config = config.with("database.ca_file", ca_file.to_str().unwrap());
    let call = |arguments: &[&str], store: &std::path::Path| {
        let mut command = config.command(arguments, dir.path());
        text(&command.env("SSL_CERT_FILE", store).env_remove("SSL_CERT_DIR").output().unwrap())
    };

    block_in_place(|| public.issue("other.example", Validity::Valid).install(db.server()));
    let refused = call(&["check", "--connect"], &system_store);
    assert!(refused.contains("`sslmode=verify-ca` is refused") && refused.contains("SSL_CERT_FILE"), "{refused}");
    let strict = call(&["check", "--connect"], &ca_file);
    assert!(strict.contains("cannot connect") && strict.contains("UnknownIssuer"), "{strict}");

    // The driver also selects the host of the replication connection.
    let only_replication = config.clone().with("database.url", &format!("{}?sslmode=disable", db.url()));
    let only_replication = only_replication.with("wal.url", &format!("{}?sslmode=verify-ca", db.url()));
    let mut init = only_replication.command(INIT, dir.path());
    let refused = text(&init.env("SSL_CERT_FILE", &system_store).output().unwrap());
    assert!(refused.contains("replication connection") && refused.contains("is refused"), "{refused}");

    block_in_place(|| private.issue("other.example", Validity::Valid).install(db.server()));
    let accepted = call(INIT, &ca_file);
    assert!(accepted.contains("capture is on"), "{accepted}");
}
