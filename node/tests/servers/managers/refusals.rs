//! Tests the requests that the managers refuse, and their reason codes.

use super::bindings::bind;
use super::group::{WAIT, channel, managers};
use tonic::Status;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::naming_client::NamingClient;
use understudy_proto::v1::{
    BindRequest, ControlRequest, LookupRequest, RouteRequest, StatusRequest,
};

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_their_reason_codes() {
    let managers = managers(1).await;
    let address = managers[&1].address();
    let mut naming = NamingClient::new(channel(&address));
    let reason = |status: Status| Failure::from_status(&status).map(|failure| failure.reason);
    naming.bind(bind("a")).await.unwrap();
    let route = RouteRequest {
        namespace: "none".to_string(),
        ..Default::default()
    };
    let missing = naming.route(route).await.unwrap_err();
    assert_eq!(reason(missing), Some(Reason::NamespaceUnknown));
    let lookup = LookupRequest {
        name: "b".to_string(),
        stale: true,
    };
    let missing = WAIT
        .until("the manager has recovered its tables", || {
            let (mut naming, lookup) = (naming.clone(), lookup.clone());
            async move {
                let missing = naming.lookup(lookup).await.unwrap_err();
                reason(missing).filter(|reason| *reason != Reason::Starting)
            }
        })
        .await;
    assert_eq!(missing, Reason::NotFound);
    let missing = naming.bind(BindRequest::default()).await.unwrap_err();
    assert_eq!(reason(missing), Some(Reason::FieldInvalid));
    let mut heartbeat = HeartbeatClient::new(channel(&address));
    let foreign = ControlRequest {
        cluster_id: vec![7; 16].into(),
        ..Default::default()
    };
    let refused = WAIT
        .until("the cluster is founded", || {
            let (mut heartbeat, foreign) = (heartbeat.clone(), foreign.clone());
            async move {
                let refused = heartbeat.beat(foreign).await.unwrap_err();
                reason(refused).filter(|reason| *reason != Reason::Starting)
            }
        })
        .await;
    assert_eq!(refused, Reason::NotAllowed);
    let status = ClusterClient::new(channel(&address))
        .status(StatusRequest { stale: false })
        .await
        .unwrap();
    let status = status.into_inner();
    assert_eq!(
        (
            status.leader,
            status.managers.len(),
            status.cluster_id.len()
        ),
        (1, 1, 16)
    );
    let empty = heartbeat
        .follow(ControlRequest::default())
        .await
        .unwrap_err();
    assert_eq!(reason(empty), Some(Reason::FieldInvalid));
}
