//! Tests how a client that was given only nodes finds the managers.

use crate::scripted::fake::{Fake, route};
use std::time::Duration;
use understudy_client::proto::failure::{Failure, Reason};
use understudy_client::{BindWhen, Client, Error};

async fn node() -> Fake {
    let node = Fake::start().await;
    node.on_bind(|_| Err(Failure::no(Reason::Unimplemented, "ask a manager").into()));
    node
}

async fn bind(node: &Fake) -> Result<u64, Error> {
    let client = Client::connect([&node.address]).await?;
    let naming = client.naming();
    naming
        .bind("name", ["127.0.0.1:1"], None, BindWhen::Always)
        .await
}

#[tokio::test]
async fn a_call_waits_until_a_node_names_the_managers() {
    for has_route in [false, true] {
        let (node, manager) = (node().await, Fake::start().await);
        manager.on_bind(|_| Ok(7));
        if has_route {
            node.route(route(1, &[1], &[&node], &[]));
        }
        let name_the_manager = async {
            while node.seen(|seen| seen.binds.is_empty()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            node.route(route(2, &[1], &[&node], &[&manager]));
        };
        let (bound, ()) = tokio::join!(bind(&node), name_the_manager);
        assert_eq!(bound.unwrap(), 7);
    }
}

#[tokio::test]
async fn a_call_ends_at_once_if_no_server_can_name_the_managers() {
    let server = node().await;
    server.delete_namespace(true);
    let error = bind(&server).await.unwrap_err();
    assert!(matches!(error, Error::Refused(_)), "{error:?}");
    assert_eq!(server.seen(|seen| seen.binds.len()), 1);
}
