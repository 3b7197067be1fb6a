//! Tests of host selection, TLS, passwords and redaction against real servers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use outbox_core::{RouteReport, SecretSource, Selection, Store as _};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::wait::until;
use outbox_pg::{PasswordSource, PgConfig, PgStore};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres::{self, Options};

use crate::database::number;
use crate::lane::{dedicated_server, migrated, wait_until};

/// Connects as often as it takes, because the hosts of a list share one short timeout.
async fn port_reached(config: &PgConfig) -> i64 {
    let mut conn = None;
    until("a host accepts the connection", async || {
        conn = config.connect().await.ok();
        conn.is_some()
    })
    .await;
    number(&mut conn.unwrap(), "SELECT inet_server_port()::bigint").await
}

#[tokio::test]
async fn host_list_follows_the_primary_through_a_failover() {
    let mut primary = dedicated_server(Options::default());
    let address = format!("127.0.0.1:{}", primary.port());
    let standby = primary.start_standby(&address).unwrap();
    let hung = FaultProxy::start(&address).await.unwrap();
    hung.apply(Mode::Blackhole).await;
    let config = PgConfig::new(
        primary.url().replace(&address, &format!("{},127.0.0.1:{},{address}", hung.addr(), standby.port())),
    );
    assert_eq!(port_reached(&config).await, i64::from(primary.port()));

    hung.apply(Mode::Closed).await;
    primary.kill9().unwrap();
    until("the error names the replica and the former primary", async || {
        let error = config.connect().await.unwrap_err().to_string();
        error.contains("replica") && error.contains(&address)
    })
    .await;

    standby.promote().unwrap();
    assert_eq!(port_reached(&config).await, i64::from(standby.port()));
}

#[tokio::test]
async fn call_to_an_unresponsive_primary_ends_when_another_call_reaches_its_successor() {
    let [old, new] = [(); 2].map(|()| dedicated_server(Options::default()));
    migrated(&old).await;
    migrated(&new).await;
    let proxy = FaultProxy::start(format!("127.0.0.1:{}", old.port())).await.unwrap();
    let store = PgStore::new(&PgConfig::new(proxy.url_for(&old.url())), "test").unwrap();
    let mut holder = PgConfig::new(old.url()).connect().await.unwrap();
    sqlx::raw_sql("BEGIN; LOCK TABLE outbox.retries").execute(&mut holder).await.unwrap();
    let fail_over = async {
        wait_until(&mut holder, "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
        proxy.set_upstream(format!("127.0.0.1:{}", new.port()));
        assert!(
            store
                .acquire(&Selection::everything("orders"), Duration::from_secs(60), &RouteReport::default())
                .await
                .unwrap()
                .owned()
                .is_some()
        );
    };
    let waiting = [(1, uuid::Uuid::nil().into())];
    let error = tokio::join!(store.retry_states("orders", &waiting), fail_over).0.unwrap_err();
    assert!(error.to_string().contains("the database has restarted or failed over"), "{error}");
}

#[tokio::test]
async fn url_is_reloaded_on_every_connect_and_password_in_server_error_is_redacted() {
    let server = dedicated_server(Options::default());
    migrated(&server).await;
    let url = Arc::new(Mutex::new(format!("postgres://postgres:s3cret@127.0.0.1:{}/s3cret", server.port())));
    let current = Arc::clone(&url);
    let config = PgConfig::default().with_url_source(SecretSource::new(move || current.lock().unwrap().clone()));
    let (store, route) = (PgStore::new(&config, "test").unwrap(), Selection::everything("orders"));
    let error = store.acquire(&route, Duration::from_secs(60), &RouteReport::default()).await.unwrap_err();
    assert!(
        error.to_string().contains("\"***\" does not exist") && !format!("{error:?}").contains("s3cret"),
        "{error}"
    );
    *url.lock().unwrap() = server.url();
    assert!(store.acquire(&route, Duration::from_secs(60), &RouteReport::default()).await.unwrap().owned().is_some());
}

#[tokio::test]
async fn self_signed_server_certificate_is_accepted_as_root_unless_it_is_marked_as_a_ca() {
    let mut server = dedicated_server(Options::default());
    let data = std::path::PathBuf::from(server.psql("SHOW data_directory").unwrap().trim());
    server.psql("ALTER SYSTEM SET ssl = on").unwrap();
    let base = format!("{}?sslmode=verify-full&sslrootcert={}", server.url(), data.display());
    let connect = async |root| PgConfig::new(format!("{base}/{root}")).connect().await;
    // Turn an existing file into the key file, because it already has the owner and permissions that the server
    // requires for a private key.
    std::fs::rename(data.join("postmaster.opts"), data.join("server.key")).unwrap();
    let mut install = |is_ca| {
        let mut parameters = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        parameters.is_ca = is_ca;
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(data.join("server.crt"), parameters.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(data.join("server.key"), key.serialize_pem()).unwrap();
        server.restart(postgres::Mode::Fast).unwrap();
    };
    install(rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
    let error = connect("server.crt").await.unwrap_err().to_string();
    assert!(error.contains("basicConstraints=critical,CA:FALSE"), "{error}");
    std::fs::copy(data.join("server.crt"), data.join("other.crt")).unwrap();
    install(rcgen::IsCa::ExplicitNoCa);
    connect("server.crt").await.unwrap();
    assert!(connect("other.crt").await.unwrap_err().to_string().contains("invalid peer certificate"));
}

#[tokio::test]
async fn tls_errors_say_that_verification_is_required_and_suggest_a_fix() {
    let mut server = dedicated_server(Options::default());
    let (authority, url, ca_file) = (Authority::new(), server.url(), server.log().with_file_name("ca.pem"));
    std::fs::write(&ca_file, authority.pem()).unwrap();
    let config = |mode: &str| PgConfig::new(format!("{url}?sslmode={mode}"));
    let trusting = |mode: &str| config(mode).with_ca_file(&ca_file);
    let refused = async |config: PgConfig, remedy: &str| {
        let error = config.connect().await.unwrap_err().to_string();
        assert!(error.contains("verification is required") && error.contains(remedy), "{error}");
    };

    refused(trusting("prefer"), "`sslmode=disable`").await;
    trusting("disable").connect().await.unwrap();

    authority.issue("127.0.0.1", Validity::Valid).install(&mut server);
    refused(config("verify-full"), "set `database.ca_file`").await;
    refused(config("verify-full").with_ca_file(ca_file.with_extension("missing")), "check the paths").await;
    trusting("verify-full").connect().await.unwrap();

    for (identity, remedy) in [
        (authority.issue("other.example", Validity::Valid), "a name that the certificate lists"),
        (authority.issue_common_name_only("127.0.0.1"), "subjectAltName=DNS:<host>"),
    ] {
        identity.install(&mut server);
        refused(trusting("require"), remedy).await;
    }
    for (identity, remedy) in
        [(authority.issue("127.0.0.1", Validity::Expired), "renew"), (Identity::version_1(), "version 3")]
    {
        identity.install(&mut server);
        refused(trusting("verify-full"), remedy).await;
    }
}

#[tokio::test]
async fn unix_socket_ignores_sslmode() {
    let server = dedicated_server(Options::default());
    let directory = server.psql("SHOW unix_socket_directories").unwrap();
    for mode in ["require", "verify-ca", "verify-full"] {
        let url = format!("host={} port={} user=postgres sslmode={mode}", directory.trim(), server.port());
        PgConfig::new(&url).connect().await.unwrap();
        PgConfig::new(url).with_ca_file("unused.pem").connect().await.unwrap();
    }
}

#[tokio::test]
async fn only_sslmode_prefer_falls_back_to_plaintext_after_a_failed_handshake() {
    let mut server = dedicated_server(Options::default());
    Identity::version_1().install(&mut server);
    PgConfig::new(server.url()).connect().await.unwrap();
    let required = PgConfig::new(format!("{}?sslmode=require", server.url()));
    let error = required.connect().await.unwrap_err().to_string();
    assert!(error.contains("TLS is required") && error.contains("version 3"), "{error}");
}

#[tokio::test]
async fn password_callback_is_called_again_after_the_server_rejects_the_cached_password() {
    let mut server = dedicated_server(Options::default());
    server.psql("CREATE ROLE app LOGIN PASSWORD 'first-token'").unwrap();
    let rules = "local all all trust\nhost all app 127.0.0.1/32 password\nhost all all 127.0.0.1/32 trust\n";
    std::fs::write(server.psql("SHOW hba_file").unwrap().trim(), rules).unwrap();
    server.restart(postgres::Mode::Fast).unwrap();
    let (token, port) = (Arc::new(Mutex::new("first-token")), server.port());
    let current = Arc::clone(&token);
    let source = PasswordSource::new(move |login| {
        assert_eq!((login.host.as_str(), login.port, login.user.as_str()), ("127.0.0.1", port, "app"));
        std::future::ready(Ok::<_, String>(String::from(*current.lock().unwrap())))
    });
    let config = |rest: &str| {
        PgConfig::new(format!("host=127.0.0.1 port={port} user=app {rest}")).with_password_source(source.clone())
    };
    config("dbname=postgres").connect().await.unwrap();
    let echoed = config("dbname=first-token").connect().await.unwrap_err().to_string();
    assert!(echoed.contains("\"***\" does not exist"), "{echoed}");

    server.psql("ALTER ROLE app PASSWORD 'second-token'").unwrap();
    let rejected = config("dbname=postgres").connect().await.unwrap_err().to_string();
    assert!(rejected.contains("the password came from password_source"), "{rejected}");
    // A password in the connection string takes precedence.
    config("dbname=postgres password=second-token").connect().await.unwrap();

    *token.lock().unwrap() = "second-token";
    // A rejection evicts only a password that has been cached for a second. Otherwise it stays for a minute.
    // tidy: the second is a minimum, which a slow machine also exceeds
    tokio::time::sleep(Duration::from_secs(1)).await;
    config("dbname=postgres").connect().await.unwrap();
}
