//! Tests of TLS, authentication methods and minimal privileges for WAL capture.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::PathBuf;

use outbox_fixtures::certificates::{Authority, Validity};
use outbox_pg::{SchemaName, migrate};
use outbox_testkit::services::postgres::Mode;

use crate::wal::fixture::{Fixture, TABLE, insert, logical};

#[tokio::test]
async fn replication_role_logs_in_over_tls_and_needs_no_table_privileges() {
    let mut pg = Fixture::with(logical(), TABLE).await;
    pg.sql(&migrate::roles_sql(&SchemaName::default())).await;
    pg.sql(
        "CREATE ROLE relay LOGIN IN ROLE outbox_relay; CREATE ROLE scram LOGIN PASSWORD 's3cret/@';
         CREATE ROLE clear LOGIN REPLICATION PASSWORD 's3cret/@'; CREATE ROLE cert LOGIN REPLICATION;
         SET password_encryption = md5; CREATE ROLE hashed LOGIN REPLICATION PASSWORD 's3cret/@'",
    )
    .await;
    let data = PathBuf::from(pg.sql("SHOW data_directory").await);
    let authority = Authority::new();
    let (server, client) = (authority.issue("localhost", Validity::Valid), authority.issue("cert", Validity::Valid));
    let rules = "host all postgres,relay all trust\nhostssl all scram all scram-sha-256\nhostssl all hashed all md5\n\
                 hostssl all clear all password\nhostssl all cert all trust clientcert=verify-ca\nlocal all scram scram-sha-256\n";
    for (name, content) in [
        ("ca.crt", authority.pem()),
        ("server.crt", server.cert_pem),
        ("server.key", server.key_pem),
        ("client.crt", client.cert_pem),
        ("client.key", client.key_pem),
        ("pg_hba.conf", rules.to_owned()),
        ("postgresql.auto.conf", "ssl = on\nssl_ca_file = 'ca.crt'\n".to_owned()),
    ] {
        let path = data.join(name);
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&path, Some(data.metadata().unwrap().uid()), None).unwrap();
    }
    pg.server.restart(Mode::Fast).unwrap();

    let (port, data, sockets) = (pg.server.port(), data.display(), pg.sql("SHOW unix_socket_directories").await);
    let url = |rest: &str| {
        format!(
            "host=localhost port={port} dbname=postgres password=s3cret/@ sslmode=verify-full sslrootcert={data}/ca.crt {rest}"
        )
    };
    pg.database.url = url("user=relay sslmode=disable");
    pg.config = pg.config.with_url(url("user=scram"));
    pg.init().await;
    let _capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;

    for login in [
        "user=hashed",
        "user=clear sslmode=prefer",
        &format!("user=cert sslcert={data}/client.crt sslkey={data}/client.key"),
        &format!("user=scram host={sockets} sslmode=prefer"),
    ] {
        pg.config = pg.config.with_url(url(login));
        assert_eq!(pg.admin().check().await.err(), None, "{login}");
    }
    for (login, expected) in [("user=scram password=s3cret", "wal.url"), ("user=relay sslmode=disable", "sender")] {
        pg.config = pg.config.with_url(url(login));
        let error = pg.admin().check().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(!format!("{error:?} {:?}", pg.admin()).contains("s3cret"));
    }
}
