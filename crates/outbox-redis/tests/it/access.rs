//! ACL logins, permissions and TLS.

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_fixtures::redis::{private_server, private_server_with};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::redis::{Options, Tls};

use crate::fixture::{
    assert_error, assert_refused, connect, duplicates, events, ids, new_config, publish, run, stored_ids,
};

/// The permissions that `docs/brokers/redis.md` lists.
const RULES: &str = "~events* ~{events* +eval +evalsha +xadd +xlen +sadd +smismember +pttl +pexpire +rename +unlink \
                     +wait +waitaof +select +info";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_suffice_and_missing_ones_are_misconfigured() {
    let server = private_server_with(&[]);
    let admin = format!("{}/2", server.url());
    run(&admin, &format!("ACL SETUSER relay on >p@ss {RULES}")).await;
    let url = admin.replace("://", "://relay:p%40ss@");
    let publisher = connect(new_config(&url, "events:orders").with_max_len(10));
    let sent = events(2);
    publisher.check().await.unwrap();
    assert_eq!(duplicates(&publisher, &sent[..1]).await, [false]);
    // Make the next call rotate the deduplication sets.
    run(&admin, "PEXPIRE {events:orders}:ids 200000").await;
    assert_eq!(duplicates(&publisher, &sent).await, [true, false]);

    let denied = connect(new_config(&url, "other"));
    assert_refused(&denied, ErrorKind::Misconfigured, Some("other"), "`other` or its sets `{other}:ids*`: NOPERM")
        .await;

    run(&admin, "ACL SETUSER relay -sadd").await;
    let outcome = publish(&publisher, &events(1)).await.remove(0);
    assert_error(&outcome.unwrap_err(), ErrorKind::Misconfigured, Some("events:orders"), "sadd");
    run(&admin, "ACL SETUSER relay -eval -evalsha").await;
    assert_refused(&publisher, ErrorKind::Misconfigured, None, "NOPERM").await;
    assert_eq!(stored_ids(&admin, "events:orders").await, ids(&sent));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_names_a_missing_command() {
    let server = private_server_with(&[]);
    let admin = server.url();
    let url = admin.replace("://", "://relay:pass@");
    for stream in ["events:orders", "events:{aggregate_type}"] {
        let publisher = connect(new_config(&url, stream));
        for command in ["evalsha", "pttl", "unlink", "rename", "sadd", "pexpire", "smismember"] {
            run(&admin, &format!("ACL SETUSER relay on >pass {RULES} -{command}")).await;
            let error = publisher.check().await.unwrap_err();
            assert_error(&error, ErrorKind::Misconfigured, None, &format!("'{command}'"));
        }
        run(&admin, &format!("ACL SETUSER relay {RULES} -info")).await;
        publisher.check().await.unwrap();
    }
    // These patterns cover the rendered streams but not the template.
    run(&admin, "ACL SETUSER relay resetkeys ~events:order ~{events:order}:*").await;
    let publisher = connect(new_config(&url, "events:{aggregate_type}"));
    publisher.check().await.unwrap();
    assert_eq!(duplicates(&publisher, &events(1)).await, [false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_or_wrong_password_is_misconfigured() {
    let server = private_server_with(&["--requirepass", "right"]);
    for (login, code) in [("://", "NOAUTH"), ("://:wrong@", "WRONGPASS")] {
        let publisher = connect(new_config(server.url().replace("://", login), "orders"));
        assert_refused(&publisher, ErrorKind::Misconfigured, None, code).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_verifies_both_sides() {
    let authority = Authority::new();
    let identity = authority.issue("localhost", Validity::Valid);
    let tls = Tls { cert_pem: identity.cert_pem, key_pem: identity.key_pem, client_ca_pem: Some(authority.pem()) };
    let server = private_server(Options { tls: Some(tls), ..Options::default() });
    let file = |name: &str, text: &str| {
        let path = server.dir().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let untrusting = new_config(server.url(), "orders");
    assert_refused(&connect(untrusting.clone()), ErrorKind::Unavailable, None, "UnknownIssuer").await;

    let anonymous = untrusting.with_ca_file(file("ca.pem", &authority.pem()));
    assert_refused(&connect(anonymous.clone()), ErrorKind::Unavailable, None, "may require cert_file").await;

    let client = authority.issue("relay", Validity::Valid);
    let config =
        anonymous.with_client_certificate(file("client.pem", &client.cert_pem), file("client.key", &client.key_pem));
    assert_eq!(duplicates(&connect(config.clone()), &events(1)).await, [false]);

    let mut other_host = config;
    other_host.url = other_host.url.replace("localhost", "127.0.0.1");
    assert_refused(&connect(other_host), ErrorKind::Unavailable, None, "not valid for name").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_word_in_the_url_is_a_password_or_a_user_without_one() {
    let server = private_server_with(&[]);
    let admin = server.url();
    let check = async |word: &str| {
        let url = admin.replace("redis://", &format!("valkey://{word}@"));
        connect(new_config(&url, "events:orders")).check().await
    };
    run(&admin, &format!("ACL SETUSER relay on nopass {RULES}")).await;
    check("relay").await.unwrap();
    assert_error(&check("unknown").await.unwrap_err(), ErrorKind::Misconfigured, None, "WRONGPASS");

    run(&admin, "CONFIG SET requirepass s3cret").await;
    check("s3cret").await.unwrap();
    check("relay").await.unwrap();
    assert_error(&check("unknown").await.unwrap_err(), ErrorKind::Misconfigured, None, "WRONGPASS");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_follows_its_address_from_a_server_that_denies_the_stream() {
    let (old, new) = (private_server_with(&[]), private_server_with(&[]));
    run(&old.url(), "ACL SETUSER default resetkeys ~other").await;
    let authority = |url: String| url.trim_start_matches("redis://").to_owned();
    let address = FaultProxy::start(authority(old.url())).await.unwrap();
    let publisher = connect(new_config(address.url_for(&old.url()), "orders"));
    assert_refused(&publisher, ErrorKind::Misconfigured, Some("orders"), "NOPERM").await;

    address.set_upstream(authority(new.url()));
    assert_eq!(duplicates(&publisher, &events(1)).await, [false]);
}
