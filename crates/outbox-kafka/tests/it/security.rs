//! TLS, SASL and ACLs on Apache Kafka's own listeners.

use std::path::PathBuf;

use krafka::admin::{
    AclBinding, AclFilter, AclResourceType, CreateAclsOptions, DeleteAclsOptions, DescribeAclsOptions,
};
use outbox_core::{ErrorKind, Outcome, Publisher};
use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_kafka::{KafkaConfig, SaslMechanism};
use outbox_testkit::services::kafka::{Kafka, Options, Security};
use outbox_testkit::services::require;
use tempfile::TempDir;

use crate::fixture::java_client::VerifiedTopic;
use crate::fixture::{connect, error, events, new_config, publish, until};

const USER: &str = "relay";
pub(crate) const PASSWORD: &str = "hunter2";
/// The user's principal under SASL and under mutual TLS.
const PRINCIPALS: [&str; 2] = ["User:relay", "User:CN=relay"];

/// The TLS, SASL and ACL scenarios share one test, because each test runs in its own process and would have to start
/// its own broker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_works_with_tls_sasl_and_write_only_acls_on_private_broker() {
    let broker = SecuredBroker::start().await;
    let mut topic = VerifiedTopic::create(&broker.server.address(), &[]);
    broker.grant_write(&topic.name).await;
    mutual_tls(&broker, &mut topic).await;
    sasl_mechanisms(&broker, &mut topic).await;
    denied_topic_does_not_block_others(&broker, &mut topic).await;
    provisioning_names_the_missing_acl(&broker, &topic.name).await;
    revoked_acl_is_recoverable(&broker, &mut topic).await;
    topic.verify_payloads().await;
    #[cfg(feature = "subscriber")]
    Box::pin(crate::subscriber_faults::missing_read_permission_is_reported(&broker)).await;
}

async fn mutual_tls(broker: &SecuredBroker, topic: &mut VerifiedTopic) {
    let untrusting = new_config(broker.server.tls_address()).with_topic(&topic.name).with_tls();
    let anonymous = untrusting.clone().with_ca_file(broker.ca_file());
    let issued_by = |authority: &Authority| {
        let Identity { cert_pem, key_pem } = authority.issue(USER, Validity::Valid);
        let (cert, key) = (broker.file("client.pem", &cert_pem), broker.file("client.key", &key_pem));
        anonymous.clone().with_client_certificate(cert, key)
    };
    let report = connection_error("unknown broker CA", untrusting).await;
    assert!(report.contains("UnknownIssuer"), "{report}");
    connection_error("no client certificate", anonymous.clone()).await;
    connection_error("unknown client CA", issued_by(&Authority::new())).await;
    topic.deliver("mutual TLS", &connect(issued_by(&broker.authority)), events(10)).await;
}

async fn sasl_mechanisms(broker: &SecuredBroker, topic: &mut VerifiedTopic) {
    for mechanism in [SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512] {
        let case = format!("{mechanism:?}");
        let publisher = connect(broker.login(mechanism, PASSWORD).with_topic(&topic.name));
        topic.deliver(&case, &publisher, events(10)).await;
        publisher.check().await.unwrap();

        let report = connection_error(&case, broker.login(mechanism, "swordfish").with_topic(&topic.name)).await;
        assert!(report.contains("SASL") && !report.contains("swordfish"), "{case}: {report}");
    }
}

async fn denied_topic_does_not_block_others(broker: &SecuredBroker, topic: &mut VerifiedTopic) {
    let denied = VerifiedTopic::create(&broker.server.address(), &[]);
    let publisher = connect(broker.login(SaslMechanism::ScramSha512, PASSWORD).with_topic("{header:topic}"));
    // With a topic template the health check describes the cluster, which must not need a cluster ACL.
    publisher.check().await.unwrap();
    let mut batch = events(2);
    batch[0].headers.insert("topic".into(), denied.name.clone());
    batch[1].headers.insert("topic".into(), topic.name.clone());
    let outcomes = publish(&publisher, &batch).await;
    assert_denied(&outcomes[0], &denied.name);
    assert!(outcomes[1].is_ok(), "{outcomes:?}");
    topic.expected.push(batch.remove(1));
}

async fn provisioning_names_the_missing_acl(broker: &SecuredBroker, writable: &str) {
    let provision = async |topic: &str| {
        let publisher = connect(broker.login(SaslMechanism::ScramSha512, PASSWORD).with_topic(topic));
        outbox_core::Publisher::provision(&publisher, outbox_core::Provision::Create).await
    };
    assert!(provision(writable).await.unwrap()[0].detail.contains("needs DESCRIBE_CONFIGS"));
    broker.grant_write("new").await;
    for (topic, acl) in [("new", "grant CREATE"), ("hidden", "grant DESCRIBE")] {
        let refusal = provision(topic).await.unwrap_err().to_string();
        assert!(refusal.contains(acl), "{refusal}");
    }
}

async fn revoked_acl_is_recoverable(broker: &SecuredBroker, topic: &mut VerifiedTopic) {
    let publisher = connect(broker.login(SaslMechanism::ScramSha512, PASSWORD).with_topic(&topic.name));
    topic.deliver("before the ACL is revoked", &publisher, events(3)).await;
    broker.revoke(&topic.name).await;
    let batch = events(3);
    for outcome in publish(&publisher, &batch).await {
        assert_denied(&outcome, &topic.name);
    }
    broker.grant_write(&topic.name).await;
    topic.deliver("after the ACL is restored", &publisher, batch).await;
}

/// Asserts that publishing fails as an outage, which uses no delivery attempt, and returns the error text.
async fn connection_error(case: &str, config: KafkaConfig) -> String {
    let outcome = publish(&connect(config), &events(1)).await.remove(0);
    let error = outcome.expect_err(case);
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{case}: {}", error.report());
    error.report()
}

#[track_caller]
fn assert_denied(outcome: &Outcome, topic: &str) {
    let error = error(outcome);
    assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(topic)), "{}", error.report());
    assert!(error.report().contains("TopicAuthorizationFailed"), "{}", error.report());
}

fn acls_of(topic: &str) -> AclFilter {
    AclFilter::for_resource(AclResourceType::Topic, topic)
}

pub(crate) struct SecuredBroker {
    superuser: krafka::Kafka,
    pub(crate) server: Kafka,
    authority: Authority,
    files: TempDir,
}

impl SecuredBroker {
    pub(crate) async fn start() -> Self {
        let authority = Authority::new();
        let Identity { cert_pem, key_pem } = authority.issue("127.0.0.1", Validity::Valid);
        let (username, password) = (USER.to_owned(), PASSWORD.to_owned());
        let security = Security { ca_pem: authority.pem(), cert_pem, key_pem, username, password };
        let options = Options::default().with_security(security);
        let server = tokio::task::block_in_place(|| require("kafka", Kafka::start(options)));
        let superuser = krafka::Kafka::builder(server.address()).connect().await.unwrap();
        Self { superuser, server, authority, files: TempDir::new().unwrap() }
    }

    fn file(&self, name: &str, pem: &str) -> PathBuf {
        let path = self.files.path().join(name);
        std::fs::write(&path, pem).unwrap();
        path
    }

    fn ca_file(&self) -> PathBuf {
        self.file("ca.pem", &self.authority.pem())
    }

    pub(crate) fn login(&self, mechanism: SaslMechanism, password: &str) -> KafkaConfig {
        new_config(self.server.sasl_address()).with_ca_file(self.ca_file()).with_sasl(mechanism, USER, password)
    }

    pub(crate) async fn grant_write(&self, topic: &str) {
        let mut acls = Vec::from(PRINCIPALS.map(|principal| AclBinding::allow_write_topic(topic, principal)));
        // krafka 0.28 numbers the pattern types one too low: its `Prefixed` is Kafka's LITERAL.
        acls.iter_mut().for_each(|acl| acl.pattern_type = krafka::admin::AclPatternType::Prefixed);
        for (_, created) in self.superuser.admin().create_acls(acls, CreateAclsOptions::default()).await.unwrap() {
            created.unwrap();
        }
        self.wait_for_acls(topic, PRINCIPALS.len()).await;
    }

    async fn revoke(&self, topic: &str) {
        self.superuser.admin().delete_acls(vec![acls_of(topic)], DeleteAclsOptions::default()).await.unwrap();
        self.wait_for_acls(topic, 0).await;
    }

    /// Waits until the topic has `count` ACLs, because the broker applies ACL changes asynchronously.
    async fn wait_for_acls(&self, topic: &str, count: usize) {
        let admin = self.superuser.admin();
        until(|| async {
            admin.describe_acls(acls_of(topic), DescribeAclsOptions::default()).await.unwrap().len() == count
        })
        .await;
    }
}
