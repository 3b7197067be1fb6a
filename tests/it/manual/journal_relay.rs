//! The `journal-relay` example runs the stock commands with its own publisher, in a fan-out and behind a transform.

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::{RelayConfig, binary};

#[tokio::test(flavor = "multi_thread")]
async fn custom_binary_checks_runs_and_reports_its_publisher() {
    let (db, directory) = (Database::shared("journal"), tempfile::tempdir().unwrap());
    let journal = directory.path().join("journal");
    let config = RelayConfig::new(&db.url())
        .with_binary(binary().with_file_name("journal-relay"))
        .with("route.0.name", "orders")
        .with("route.0.destination.0.name", "file")
        .with("route.0.destination.0.journal.path", journal.to_str().unwrap())
        .with("route.0.destination.1.name", "log")
        .with("route.0.destination.1.stdout", "{}");
    let expect = |arguments: &[&str], code, part| {
        let output = config.call(arguments);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(part), "{text}");
    };
    let file = directory.path().join("outbox.toml");
    expect(
        &["init", "--broker", "journal", "--config", file.to_str().unwrap()],
        0,
        "`journal-relay migrate up --config ",
    );
    expect(&["--version"], 0, "journal-relay 0.");
    expect(&["routes", "--help"], 0, "  journal-relay routes ");
    expect(&["handlers", "list", "--help"], 0, "Usage: journal-relay handlers list");
    assert!(std::fs::read_to_string(file).unwrap().ends_with("name = \"orders\"\n\n[route.journal]\n# path =\n"));
    expect(&["run", "--set", "route.name=renamed"], 2, "transforms route `orders`");
    expect(&["check", "--connect"], 1, "cannot open the journal");
    let relay = config.start_with(&[]).await;
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}')");
    until("the console says why", async || relay.http_get("/ui/", "").await.1.contains("cannot open the journal"))
        .await;

    std::fs::write(&journal, "").unwrap();
    expect(&["check", "--connect"], 0, "destination `file`: the destination is reachable");
    until("the event is delivered", async || db.count("events").await == 0).await;
    assert!(std::fs::read_to_string(&journal).unwrap().contains(r#""region": "eu""#));
    assert!(relay.output().contains(r#""region":"eu""#));
    expect(&["status"], 0, "file (Journal)");
    assert_eq!(relay.stop().await, Some(0));
}
