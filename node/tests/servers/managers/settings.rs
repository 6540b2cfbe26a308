//! Tests the cluster-wide timing settings and the cluster's clock.

use super::group::{WAIT, channel, managers};
use super::nodes::{beat, register, request};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use understudy_client::Client;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::SettingsChange;
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::{ClientId, NodeId, RequestId, Sequence};
use understudy_protocol::control::{NodeControl, message};
use understudy_protocol::time;
use understudy_runtime::clock;
use understudy_wire::manager_calls::{NodeRequest, NodeResponse};

#[tokio::test(flavor = "multi_thread")]
async fn timing_settings_change_at_run_time_only_if_consistent() {
    let managers = managers(3).await;
    let address = managers[&1].address();
    let client = Client::connect([format!("http://{address}")])
        .await
        .unwrap();
    let cluster = client.cluster();
    let lease = |lease_ms| SettingsChange {
        lease_ms: Some(lease_ms),
        ..Default::default()
    };
    let shown = cluster.settings().await.unwrap();
    assert_eq!(shown.raft.unwrap().election_timeout_max_ms, 300);
    assert_eq!(shown.settings.unwrap().lease_ms, 1_000);
    let longer = cluster.change_settings(lease(1_500)).await.unwrap();
    assert!(longer.revision > shown.revision);
    assert_eq!(longer.settings.unwrap().lease_longest_ms, 1_500);
    let shorter = cluster.change_settings(lease(900)).await.unwrap();
    let shorter = shorter.settings.unwrap();
    assert_eq!((shorter.lease_ms, shorter.lease_longest_ms), (900, 1_500));
    let began = clock::now();
    while cluster
        .settings()
        .await
        .unwrap()
        .settings
        .unwrap()
        .lease_longest_ms
        != 900
    {
        assert!(
            clock::now().since(began).0 < 30_000_000,
            "the longer one has passed"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let interval = SettingsChange {
        heartbeat_interval_ms: Some(10_000),
        ..Default::default()
    };
    for (change, least) in [(lease(100), "800 ms"), (interval, "20600 ms")] {
        let refused = cluster.change_settings(change).await.unwrap_err();
        assert!(refused.to_string().contains(least), "{refused}");
    }
    let endless = cluster.change_settings(lease(u64::MAX)).await;
    assert!(endless.is_err());
    assert!(
        cluster
            .change_settings(SettingsChange::default())
            .await
            .is_err()
    );
    assert_eq!(
        cluster.settings().await.unwrap().settings.unwrap().lease_ms,
        900
    );
}

/// A new cluster's clock is zero until its nodes have sent heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_waits_for_the_clusters_clock() {
    let managers = managers(1).await;
    let address = managers[&1].address();
    let registered = register("n1", 1, "127.0.0.1:1", &address).await;
    let open_session = || {
        let client = ClientId::from_parts(clock::unix_ms(), 7);
        let id = RequestId {
            client: ClientId::from_parts(clock::unix_ms(), rand::random()),
            sequence: Sequence(1),
        };
        let body = NodeRequest::RegisterSession {
            id,
            client,
            owner: None,
        };
        let request = request(&registered, message::encode(&body));
        let mut heartbeat = HeartbeatClient::new(channel(&address));
        async move { heartbeat.request(request).await }
    };
    let failure = Failure::from_status(&open_session().await.unwrap_err()).unwrap();
    assert_eq!(failure.reason, Reason::Starting, "{failure}");

    let interval = time::Duration::from_millis(100);
    let control = NodeControl::new(registered.process, vec![NodeId(1)], interval);
    let beating = tokio::spawn(beat(Arc::new(Mutex::new(control)), registered.clone()));
    let response = WAIT
        .until("the clock is set", || async { open_session().await.ok() })
        .await;
    let response: NodeResponse = message::decode(&response.into_inner().payload).unwrap();
    assert!(matches!(response, NodeResponse::Session(_)), "{response:?}");
    beating.abort();
}
