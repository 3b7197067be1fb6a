//! Connection settings that managed NATS services require, supplied clients and runtime shutdown.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_fixtures::nats::client;
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::services::nats::{Options, Tls, Version};

use crate::fixture::{
    Namespace, arrived_ids, assert_all_ok, error, events, ids, private_server, publish, publish_until_confirmed,
    shared_url, tls_options, until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn supplied_client_is_used_and_left_open() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let client = client(&url, async_nats::ConnectOptions::new().custom_inbox_prefix("_INBOX_relay")).await;
    let publisher = NatsPublisher::from_client(client.clone(), namespace.config()).unwrap();
    let batch = events(10);
    assert_all_ok(&publish(&publisher, &batch).await);
    publisher.check().await.unwrap();
    publisher.close().await;
    publisher.close().await;
    assert_eq!(error(&publish(&publisher, &batch).await[0]).kind(), ErrorKind::Unavailable);
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
    client.publish("still.open", "".into()).await.unwrap();
    assert_eq!(client.connection_state(), async_nats::connection::State::Connected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_reconnects_after_its_original_runtime_shuts_down() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let publisher = std::sync::Arc::new(namespace.publisher());
    let batch = events(2);
    let (first, in_first) = (std::sync::Arc::clone(&publisher), batch[0].clone());
    let other_runtime = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { assert!(publish(&*first, &[in_first]).await[0].is_ok()) });
    });
    tokio::task::block_in_place(|| other_runtime.join().unwrap());
    until(|| async { publish(&*publisher, &batch[1..]).await[0].is_ok() }).await;
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
    publish_until_confirmed(&*publisher, &batch[0]).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn publisher_works_with_a_tls_first_handshake_nkey_login_and_custom_inbox_prefix() {
        let (authority, user) = (Authority::new(), nkeys::KeyPair::new_user());
        let identity = authority.issue("localhost", Validity::Valid);
        let tls = Some(Tls { cert_pem: identity.cert_pem, key_pem: identity.key_pem, client_ca_pem: None });
        let mut server = private_server(Version::New, Options { tls, ..Options::default() });
        let (ca, url) = (server.dir().join("ca.pem"), server.url());
        std::fs::write(&ca, authority.pem()).unwrap();
        let options = tls_options(&ca, None);
        let namespace = Namespace::connect(&url, options).await;
        namespace.create_stream(|_| {}).await;
        let restrictions = format!(
            "tls {{ cert_file: server.pem, key_file: server-key.pem, handshake_first: true, timeout: 60 }}
         authorization {{ users: [{{ nkey: {}, permissions: {{ subscribe: 'private.>' }} }}] }}",
            user.public_key()
        );
        server.reload(&restrictions).unwrap();
        let send = async |config: NatsConfig| publish(&NatsPublisher::connect(config).unwrap(), &events(1)).await;
        let config = namespace.config().with_ca_file(ca).with_nkey(user.seed().unwrap());
        assert!(send(config.clone().with_tls_first()).await[0].is_err());
        // Without `tls_first`, each side waits for the other.
        let waiting = config.clone().with_inbox_prefix("private").with_connect_timeout(Duration::from_millis(500));
        assert!(send(waiting).await[0].is_err());
        assert_all_ok(&send(config.with_tls_first().with_inbox_prefix("private")).await);
    }
}
