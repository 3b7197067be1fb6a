//! Connection settings that managed NATS services require.

use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::certificates::{Authority, Validity};
use outbox_testkit::services::nats::{Options, Tls, Version};

use crate::server::{Place, assert_all_ok, events, own, publish};

#[tokio::test(flavor = "multi_thread")]
async fn publishes_with_tls_first_an_nkey_and_a_private_inbox() {
    let (authority, user) = (Authority::new(), nkeys::KeyPair::new_user());
    let identity = authority.issue("localhost", Validity::Valid);
    let tls = Some(Tls { cert_pem: identity.cert_pem, key_pem: identity.key_pem, client_ca_pem: None });
    let Some(mut server) = own(Version::New, Options { tls, ..Options::default() }) else { return };
    let (ca, url) = (server.dir().join("ca.pem"), server.url());
    std::fs::write(&ca, authority.pem()).unwrap();
    let place = Place::over(
        &url,
        async_nats::ConnectOptions::new().add_root_certificates(ca.clone()).connect(&url).await.unwrap(),
    );
    place.create_stream(|_| {}).await;
    let restrictions = format!(
        "tls {{ cert_file: server.pem, key_file: server-key.pem, handshake_first: true }}
         authorization {{ users: [{{ nkey: {}, permissions: {{ subscribe: 'private.>' }} }}] }}",
        user.public_key()
    );
    server.reload(&restrictions).unwrap();
    let send = async |config: NatsConfig| publish(&NatsPublisher::connect(config).unwrap(), &events(1)).await;
    let config = place.config().with_ca_file(ca).with_nkey(user.seed().unwrap());
    assert!(send(config.clone().with_tls_first()).await[0].is_err());
    assert!(send(config.clone().with_inbox_prefix("private")).await[0].is_err());
    assert_all_ok(&send(config.with_tls_first().with_inbox_prefix("private")).await);
}
