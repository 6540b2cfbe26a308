//! The `Agent` gRPC service: lists, starts, stops and restarts processes for the managers and the operator.

use super::supervisor::{Action, Supervisor};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::NAME_BYTES_MAX;
use understudy_proto::v1::agent_server::Agent;
use understudy_proto::v1::{
    ListProcessesRequest, ListProcessesResponse, ProcessRequest, ProcessResponse,
};
use understudy_runtime::access::principal_of;
use understudy_runtime::listening::Reply;

const GRACE_MS_MAX: u64 = 600_000;
const LAUNCH_BYTES: usize = 32;

#[derive(Clone, Debug)]
pub struct AgentServer {
    supervisors: Arc<BTreeMap<String, Supervisor>>,
}

impl AgentServer {
    pub fn new(supervisors: Arc<BTreeMap<String, Supervisor>>) -> AgentServer {
        AgentServer { supervisors }
    }

    fn check(request: &ProcessRequest) -> Result<(), Failure> {
        if request.name.len() > NAME_BYTES_MAX {
            return Err(Failure::field("name", "name has more than 255 bytes"));
        }
        let launch = request.launch_id.len();
        if launch != 0 && launch != LAUNCH_BYTES {
            return Err(Failure::field("launch_id", "launch_id has 32 digits"));
        }
        if request.grace_ms > GRACE_MS_MAX {
            let why = "grace_ms is more than 600,000";
            return Err(Failure::field("grace_ms", why));
        }
        Ok(())
    }

    fn find(&self, request: &ProcessRequest) -> Result<&Supervisor, Failure> {
        AgentServer::check(request)?;
        let supervisor = match (request.name.as_str(), request.launch_id.as_str()) {
            ("", "") => return Err(Failure::field("name", "name or launch_id is needed")),
            ("", launch) => {
                let mut all = self.supervisors.values();
                all.find(|supervisor| supervisor.is_launch(launch))
            }
            (name, _) => self.supervisors.get(name),
        };
        supervisor.ok_or_else(|| {
            let names: Vec<&str> = self.supervisors.keys().map(String::as_str).collect();
            let why = match request.name.as_str() {
                "" => "no process here has that launch id as its latest".to_string(),
                name => format!(
                    "there is no process '{name}' here; there are {}",
                    names.join(", ")
                ),
            };
            Failure::no(Reason::NotFound, why)
        })
    }

    async fn execute(
        &self,
        request: Request<ProcessRequest>,
        verb: &str,
        action: impl FnOnce(&ProcessRequest) -> Action,
    ) -> Reply<ProcessResponse> {
        let caller = principal_of(&request)?;
        let request = request.into_inner();
        caller.begin_command(|| match request.name.as_str() {
            "" => format!("{verb} the process of launch {}", request.launch_id),
            name => format!("{verb} {name}"),
        });
        let supervisor = self.find(&request)?;
        supervisor.execute(action(&request)).await?;
        let process = Some(supervisor.status());
        Ok(Response::new(ProcessResponse { process }))
    }
}

fn launch(request: &ProcessRequest) -> Option<String> {
    Some(request.launch_id.clone()).filter(|launch| !launch.is_empty())
}

fn grace(request: &ProcessRequest) -> Option<Duration> {
    (request.grace_ms > 0).then(|| Duration::from_millis(request.grace_ms))
}

#[tonic::async_trait]
impl Agent for AgentServer {
    async fn list(&self, _: Request<ListProcessesRequest>) -> Reply<ListProcessesResponse> {
        let processes = self.supervisors.values().map(Supervisor::status);
        Ok(Response::new(ListProcessesResponse {
            processes: processes.collect(),
        }))
    }

    async fn start(&self, request: Request<ProcessRequest>) -> Reply<ProcessResponse> {
        self.execute(request, "start", |request| Action::Start {
            launch: launch(request),
        })
        .await
    }

    async fn stop(&self, request: Request<ProcessRequest>) -> Reply<ProcessResponse> {
        self.execute(request, "stop", |request| Action::Stop {
            launch: launch(request),
            grace: grace(request),
            remember: true,
        })
        .await
    }

    async fn restart(&self, request: Request<ProcessRequest>) -> Reply<ProcessResponse> {
        self.execute(request, "restart", |request| Action::Restart {
            launch: launch(request),
            grace: grace(request),
        })
        .await
    }
}
