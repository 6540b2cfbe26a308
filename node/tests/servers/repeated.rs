//! Tests that a forwarded write runs only once if the connection between the nodes dies before the response arrives.

use crate::nodes::{client, create, exchange, manager_config, policy, process};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{copy, sink};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use understudy_client::Namespace;
use understudy_devcluster::http::JSON;
use understudy_managers::manager;
use understudy_proto::v1::NamespacePolicy;
use understudy_runtime::config::{NodeAdvertise, NodeConfig};
use understudy_runtime::process::Stopper;
use understudy_server::data_node;

const PAYMENTS: usize = 60;
/// Fewer than there are payments, so that most outcomes expire before any retry.
const OUTCOMES_KEPT: u32 = 20;
const BREAKS_MAX: usize = 5;

/// A proxy in front of a node.
struct Link {
    address: SocketAddr,
    /// Incremented to make all existing connections drop their responses, as when a firewall forgets them.
    forgotten: Arc<watch::Sender<u32>>,
}

impl Link {
    async fn to(node: SocketAddr) -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let forgotten = Arc::new(watch::Sender::new(0));
        let forgets = forgotten.clone();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(node).await else {
                    continue;
                };
                let (mut near_read, near_write) = near.into_split();
                let (far_read, mut far_write) = far.into_split();
                tokio::spawn(async move { copy(&mut near_read, &mut far_write).await });
                tokio::spawn(forward_responses(far_read, near_write, forgets.subscribe()));
            }
        });
        Link { address, forgotten }
    }
}

async fn forward_responses(
    mut responses: OwnedReadHalf,
    mut client: OwnedWriteHalf,
    mut forgotten: watch::Receiver<u32>,
) {
    tokio::select! {
        biased;
        _ = forgotten.changed() => {}
        _ = copy(&mut responses, &mut client) => return,
    }
    let _ = copy(&mut responses, &mut sink()).await;
}

/// Sends one payment, without a retry. Returns the raw HTTP response.
async fn pay(node: &str, account: usize) -> String {
    let body = format!(r#"{{"ops": [{{"op": "add", "key": "{account}", "delta": 1}}]}}"#);
    let head = format!("POST /v1/pay/transactions?deadline_ms=60000 HTTP/1.1\r\n{JSON}");
    exchange(node, &head, &body).await
}

async fn balance(pay: &Namespace, account: usize) -> i64 {
    let object = pay.get(account.to_string()).await.unwrap();
    object.map_or(0, |object| object.counter("").unwrap())
}

async fn test(addresses: &[String; 3], links: &[Link; 2]) {
    let client = client(&addresses[..1]).await;
    let policy = NamespacePolicy {
        dedup_entries: OUTCOMES_KEPT,
        ..policy(1, 2)
    };
    let pay_into = create(&client, "pay", policy, true).await;
    pay_into.add("first", "", 0).await.unwrap();
    let route = pay_into.route().await.unwrap();
    let primary = route.shards[0].primary.expect("it wrote");
    let at = links.iter().position(|link| {
        let address = route.address(primary).expect("it has one");
        address == link.address.to_string()
    });
    let at = at.expect("a node");
    let far = &addresses[1 + (1 - at)];
    // A broken connection loses no outcome if the primary expires none before the retries arrive.
    for round in 0..BREAKS_MAX {
        let accounts = round * PAYMENTS..(round + 1) * PAYMENTS;
        if pay_without_responses(far, &links[at], &pay_into, accounts).await > 0 {
            return;
        }
    }
    panic!("no outcome expired before its retry");
}

/// Pays into each account while the link drops the responses, and checks that no payment runs twice. Returns the number
/// of payments that ran although their outcome is unknown.
async fn pay_without_responses(
    node: &str,
    link: &Link,
    namespace: &Namespace,
    accounts: Range<usize>,
) -> i64 {
    let connected = pay(node, usize::MAX).await;
    assert!(connected.starts_with("HTTP/1.1 200"), "{connected}");
    link.forgotten.send_modify(|times| *times += 1);
    // Only a later write expires an outcome, and only after that outcome is durable.
    let paying = accounts.zip(0..).map(async |(account, turn)| {
        tokio::time::sleep(Duration::from_millis(25 * turn)).await;
        (account, pay(node, account).await)
    });
    let mut ran_unanswered = 0;
    for (account, response) in futures::future::join_all(paying).await {
        let runs = balance(namespace, account).await;
        if response.starts_with("HTTP/1.1 200") {
            assert_eq!(runs, 1, "{response}");
        } else {
            // The lost response may also have been a refusal, such as for a late lease.
            assert!(response.contains(r#""applied":"unknown""#), "{response}");
            assert!(runs <= 1, "{runs} runs: {response}");
            ran_unanswered += runs;
        }
    }
    ran_unanswered
}

#[tokio::test]
async fn a_payment_over_http_runs_once_when_the_connection_between_nodes_dies() {
    let dir = tempfile::tempdir().unwrap();
    let (managing, stop_manager) = process().await;
    let (first, stop_first) = process().await;
    let (second, stop_second) = process().await;
    let managers = managing.bound;
    let manager = manager_config(dir.path(), managing.bound);
    let links = [
        Link::to(first.bound.public).await,
        Link::to(second.bound.public).await,
    ];
    let node = |number: usize| NodeConfig {
        name: format!("n{number}"),
        data_dir: dir.path().join(format!("n{number}")),
        managers: vec![managers.internal.to_string()],
        advertise: NodeAdvertise {
            inside: links[number].address.to_string(),
            ..NodeAdvertise::default()
        },
        ..NodeConfig::default()
    };
    let bound = [&managing, &first, &second];
    let addresses = bound.map(|process| process.bound.public.to_string());
    let stoppers = [stop_first, stop_second, stop_manager];
    let tested = async {
        test(&addresses, &links).await;
        stoppers.iter().for_each(Stopper::stop);
    };
    let (managed, one, two, ()) = tokio::join!(
        Box::pin(manager::run(manager, managing)),
        Box::pin(data_node::run(node(0), first)),
        Box::pin(data_node::run(node(1), second)),
        Box::pin(tested),
    );
    managed.unwrap();
    one.and(two).unwrap();
}
