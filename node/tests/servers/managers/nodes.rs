//! Test nodes that have leases but no data.

use super::group::{WAIT, channel};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status};
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::replica_server::{Replica, ReplicaServer};
use understudy_proto::v1::{ControlRequest, ControlResponse};
use understudy_proto::{
    ClientId, Epoch, LogPosition, NodeId, ProcessId, RequestId, Sequence, ShardId, StoreId,
};
use understudy_protocol::control::NodeControl;
use understudy_protocol::control::message::{
    self, HandOverOutcome, HandOverRequest, HandOverResponse, ReplicaReport, SealOutcome,
    SealRequest, SealResponse,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::{Address, Changed, Registration, ShardRow, Tables};
use understudy_protocol::time;
use understudy_runtime::clock;
use understudy_wire::manager_calls::{
    FollowItem, FollowRequest, RegisterRequest, RegisterResponse,
};

pub struct Node {
    pub control: Arc<Mutex<NodeControl>>,
    pub process: ProcessId,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Clone)]
struct Replicas {
    process: Arc<Mutex<Option<ProcessId>>>,
    control: Arc<Mutex<Option<Arc<Mutex<NodeControl>>>>>,
}

#[tonic::async_trait]
impl Replica for Replicas {
    async fn seal(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let body: SealRequest = message::decode(&request.into_inner().payload).unwrap();
        let control = self.control.lock().unwrap().clone().unwrap();
        for seal in &body.seals {
            control.lock().unwrap().release(seal.shard);
        }
        let sealed = SealOutcome::Sealed {
            last: LogPosition::new(1, 1),
        };
        let response = SealResponse {
            from: self.process.lock().unwrap().unwrap(),
            seals: body
                .seals
                .into_iter()
                .map(|seal| (seal.claim(), sealed))
                .collect(),
        };
        let payload = message::encode(&response).into();
        Ok(Response::new(ControlResponse {
            payload,
            ..ControlResponse::default()
        }))
    }

    async fn hand_over(
        &self,
        request: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let body: HandOverRequest = message::decode(&request.into_inner().payload).unwrap();
        let promised = HandOverOutcome::Promised {
            last: LogPosition::new(1, 1),
        };
        let response = HandOverResponse {
            from: self.process.lock().unwrap().unwrap(),
            hand_overs: body
                .hand_overs
                .into_iter()
                .map(|hand_over| (hand_over, promised))
                .collect(),
        };
        let payload = message::encode(&response).into();
        Ok(Response::new(ControlResponse {
            payload,
            ..ControlResponse::default()
        }))
    }

    async fn describe(
        &self,
        _: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        Err(Status::unavailable("these copies have nothing to tell"))
    }

    async fn managers(
        &self,
        _: Request<ControlRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        Err(Status::unavailable("these copies know no managers"))
    }
}

impl Node {
    pub async fn start(name: &str, number: u64, manager: &str) -> Node {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let replicas = Replicas {
            process: Arc::default(),
            control: Arc::default(),
        };
        let serving = Server::builder()
            .add_service(ReplicaServer::new(replicas.clone()))
            .serve_with_incoming(TcpIncoming::from(listener));
        let served = tokio::spawn(async move { serving.await.unwrap() });
        let registered = register(name, number, &address, manager).await;
        let ids = registered
            .managers
            .iter()
            .map(|(id, _)| NodeId(*id))
            .collect();
        let interval = time::Duration::from_millis(100);
        let control = Arc::new(Mutex::new(NodeControl::new(
            registered.process,
            ids,
            interval,
        )));
        *replicas.process.lock().unwrap() = Some(registered.process);
        *replicas.control.lock().unwrap() = Some(control.clone());
        let process = registered.process;
        let beating = tokio::spawn(beat(control.clone(), registered.clone()));
        let following = tokio::spawn(follow(control.clone(), registered));
        Node {
            control,
            process,
            tasks: vec![served, beating, following],
        }
    }

    pub fn holds(&self, shard: ShardId, epoch: Epoch) -> bool {
        self.control
            .lock()
            .unwrap()
            .holds(shard, epoch, clock::now())
    }

    pub fn kill(self) {
        for task in self.tasks {
            task.abort();
        }
    }
}

pub async fn register(name: &str, number: u64, address: &str, manager: &str) -> RegisterResponse {
    let at = Address {
        inside: address.to_string(),
        outside: String::new(),
    };
    let request = RegisterRequest {
        id: RequestId {
            client: ClientId::from_parts(clock::unix_ms(), u128::from(number)),
            sequence: Sequence(1),
        },
        registration: Registration {
            name: name.to_string(),
            store: StoreId(u128::from(number)),
            public: at.clone(),
            internal: at,
            knows: FeatureLevel::KNOWN,
            ..Registration::default()
        },
    };
    let client = HeartbeatClient::new(channel(manager));
    let payload = bytes::Bytes::from(message::encode(&request));
    WAIT.until("a node registers", || {
        let mut client = client.clone();
        let payload = payload.clone();
        async move {
            let request = ControlRequest {
                payload,
                ..Default::default()
            };
            let response = client.register(request).await.ok()?;
            message::decode(&response.into_inner().payload).ok()
        }
    })
    .await
}

pub fn request(registered: &RegisterResponse, payload: Vec<u8>) -> ControlRequest {
    ControlRequest {
        cluster_id: registered.cluster.to_bytes().to_vec().into(),
        payload: payload.into(),
        managers: None,
        ..ControlRequest::default()
    }
}

pub async fn beat(control: Arc<Mutex<NodeControl>>, registered: RegisterResponse) {
    let managers = registered.managers.iter();
    let clients: BTreeMap<NodeId, HeartbeatClient<Channel>> = managers
        .map(|(id, address)| (NodeId(*id), HeartbeatClient::new(channel(address))))
        .collect();
    loop {
        let next = control
            .lock()
            .unwrap()
            .next_heartbeat(clock::now(), clock::unix_ms(), true);
        if let Some((to, heartbeat)) = next {
            let (control, mut client) = (control.clone(), clients[&to].clone());
            let request = request(&registered, message::encode(&heartbeat));
            tokio::spawn(async move {
                if let Ok(response) = client.beat(request).await {
                    let response = message::decode(&response.into_inner().payload).unwrap();
                    control
                        .lock()
                        .unwrap()
                        .on_response(clock::now(), to, response);
                }
            });
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Follows the tables from any manager that responds, and claims the shards whose primary is this process.
async fn follow(control: Arc<Mutex<NodeControl>>, registered: RegisterResponse) {
    let mut after = None;
    for (_, address) in registered.managers.iter().cycle() {
        let mut client = HeartbeatClient::new(channel(address));
        let payload = message::encode(&FollowRequest { after });
        if let Ok(stream) = client.follow(request(&registered, payload)).await {
            let mut stream = stream.into_inner();
            let mut snapshot = Vec::new();
            while let Ok(Some(item)) = stream.message().await {
                match message::decode(&item.payload).unwrap() {
                    FollowItem::Snapshot { part, last } => {
                        snapshot.extend_from_slice(&part);
                        if last {
                            let tables = Tables::decode(&std::mem::take(&mut snapshot)).unwrap();
                            for (shard, entry) in tables.shards() {
                                apply_row(&control, *shard, entry);
                            }
                            after = Some(tables.revision());
                        }
                    }
                    FollowItem::Changes { revision, changes } => {
                        for change in changes {
                            if let Changed::Shard(shard, entry) = change.what {
                                apply_row(&control, shard, &entry);
                            }
                        }
                        after = Some(revision);
                    }
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn apply_row(control: &Mutex<NodeControl>, shard: ShardId, entry: &ShardRow) {
    let mut control = control.lock().unwrap();
    let process = control.process();
    if entry.primary == Some(process) {
        control.claim(shard, entry.epoch);
    } else {
        control.release(shard);
    }
    control.report(ReplicaReport {
        shard,
        present: entry.has_replica(process.copy()),
        last: LogPosition::new(1, 1),
        promised: entry.epoch,
        followed: entry.epoch,
        orphans: 0,
        damaged: false,
        transfer_batches: 0,
        split: None,
    });
}
