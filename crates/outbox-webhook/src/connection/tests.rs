use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;

use tokio::net::TcpListener;

use super::hop::Lookup;
use super::*;

/// A fake resolver that returns each answer in turn, then repeats the last.
fn answers(answers: Vec<Vec<SocketAddr>>) -> Lookup {
    let rest = Mutex::new(answers);
    Arc::new(move |_, _| {
        let mut rest = rest.lock().unwrap();
        let answer = if rest.len() > 1 { rest.remove(0) } else { rest[0].clone() };
        Box::pin(std::future::ready(Ok(answer)))
    })
}

fn connector(policy: AddressPolicy, lookup: Lookup) -> Connector {
    let (host, timeout) = ("example.com".to_owned(), Duration::from_secs(10));
    let target = Hop { host, port: 80, tls_loader: None, policy, lookup };
    Connector(Arc::new(Setup { target, proxy: None, timeout }))
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn has_no_connections(listener: &TcpListener) -> bool {
    // A loopback connection is in the accept queue by the time `connect` returns, so one poll is enough.
    let mut accept = Box::pin(listener.accept());
    std::future::poll_fn(|context| Poll::Ready(accept.as_mut().poll(context).is_pending())).await
}

/// Guards against DNS rebinding: a hostname that passed validation resolves to loopback at connection time.
#[tokio::test]
async fn address_policy_is_checked_on_every_connection() {
    let (listener, local) = listener().await;
    let mapped = SocketAddr::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(), local.port());
    let connector = connector(AddressPolicy::Public, answers(vec![vec![local], vec![mapped], vec![mapped, local]]));
    for _ in 0..3 {
        let error = connector.connect().await.unwrap_err();
        assert!(matches!(error, ConnectError::Forbidden { .. }), "{error}");
        assert!(error.to_string().contains("a loopback address"), "{error}");
    }
    assert!(has_no_connections(&listener).await, "no connection may be opened");
}

#[tokio::test]
async fn forbidden_address_is_removed_from_a_dns_result_wherever_it_appears_in_the_list() {
    let (refused, local) = listener().await;
    let public: SocketAddr = "203.0.114.1:80".parse().unwrap();
    let connector = connector(AddressPolicy::Public, answers(vec![vec![local, public]]));
    assert_eq!(connector.0.target.allowed_addresses(vec![local, public]).unwrap(), [public]);
    assert_eq!(connector.0.target.allowed_addresses(vec![public, local]).unwrap(), [public]);
    assert!(has_no_connections(&refused).await);
}

#[tokio::test]
async fn loopback_policy_rejects_non_loopback_dns_result() {
    let (_listener, local) = listener().await;
    let connector =
        connector(AddressPolicy::Loopback, answers(vec![vec![local], vec!["192.0.2.1:80".parse().unwrap()]]));
    connector.connect().await.unwrap();
    let error = connector.connect().await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "example.com resolves to 192.0.2.1:80, a non-loopback address, which plain_http = \"loopback\" does not allow"
    );
}

#[tokio::test]
async fn empty_failed_and_stalled_lookups_have_distinct_errors() {
    let error = connector(AddressPolicy::Anywhere, answers(vec![vec![]])).connect().await.unwrap_err();
    assert_eq!(error.to_string(), "example.com has no address");
    let failing: Lookup = Arc::new(|_, _| Box::pin(std::future::ready(Err(io::Error::other("no name server")))));
    let error = connector(AddressPolicy::Anywhere, failing).connect().await.unwrap_err();
    assert_eq!(error.to_string(), "can't resolve example.com");
    let hanging: Lookup = Arc::new(|_, _| Box::pin(std::future::pending()));
    tokio::time::pause();
    let error = connector(AddressPolicy::Anywhere, hanging).connect().await.unwrap_err();
    assert_eq!(error.to_string(), "no connection to example.com within 10s");
}

#[tokio::test]
async fn refused_connection_falls_back_to_the_next_address() {
    let (gone, refused) = listener().await;
    drop(gone);
    let (_listener, local) = listener().await;
    connector(AddressPolicy::Anywhere, answers(vec![vec![refused, local]])).connect().await.unwrap();
    let error = connector(AddressPolicy::Anywhere, answers(vec![vec![refused]])).connect().await.unwrap_err();
    assert!(matches!(error, ConnectError::Tcp { address, .. } if address == refused), "{error}");
}
