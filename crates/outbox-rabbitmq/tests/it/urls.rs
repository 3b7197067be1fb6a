//! URL lists, and errors for common mistakes in a URL.

use outbox_core::Publisher as _;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::proxy::{FaultProxy, Mode};

use crate::broker::{Broker, Kind, events, publish_until_confirmed, url};

#[tokio::test(flavor = "multi_thread")]
async fn url_list_fails_over_to_the_next_node() {
    let Some(url) = url() else { return };
    let broker = Broker::bound(&url, Kind::Classic).await;
    let address = url.split('/').nth(2).unwrap().rsplit('@').next().unwrap();
    let (first, second) = (FaultProxy::start(address).await.unwrap(), FaultProxy::start(address).await.unwrap());
    let list = format!("{}, {}", first.url_for(&url), second.url_for(&url));
    let publisher = RabbitMqPublisher::connect(RabbitMqConfig::new(list, &broker.exchange)).unwrap();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    assert!(first.accepted() > 0);
    first.apply(Mode::Blackhole).await;
    first.cut();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    assert!(second.accepted() > 0);
}

#[test]
fn malformed_lists_are_refused_without_the_password() {
    for list in
        ["amqp://u:s3cret@a/%2f;amqp://u:s3cret@b/%2f", "amqp://a/ amqp://u:s3cret@b", "amqp://u:s3cret@a,b/%2f"]
    {
        let error = RabbitMqPublisher::connect(RabbitMqConfig::new(list, "")).unwrap_err().to_string();
        assert!(error.contains("commas") && !error.contains("s3cret"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_errors_explain_the_mistake() {
    let Some(url) = url() else { return };
    let authority = url.split('/').nth(2).unwrap();
    let report = async |url| {
        RabbitMqPublisher::connect(RabbitMqConfig::new(url, "")).unwrap().check().await.unwrap_err().report()
    };
    assert!(report(format!("amqp://{authority}/")).await.contains("/%2f"));
    let password = authority.split([':', '@']).nth(1).unwrap();
    let echoed = report(format!("amqp://{authority}/{password}")).await;
    assert!(echoed.contains("***") && !echoed.contains(password), "{echoed}");
    if cfg!(feature = "tls") {
        let plain = report(format!("amqps://{authority}/%2f")).await;
        assert!(plain.contains("does not speak TLS"), "{plain}");
    }
}
