//! The service `Cluster`: who is there. Whoever wants to change members is sent to Understudy's own commands.

use super::EtcdServer;
use super::status::not_here;
use tonic::{Request, Response, Status};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::cluster_server::Cluster;
use understudy_ports::access::who;
use understudy_proto::LogPosition;
use understudy_protocol::tables::NodeState;

impl EtcdServer {
    /// The nodes, at the addresses where clients at this node's place reach them: clients go there next, and nowhere else.
    fn members(&self) -> Vec<pb::Member> {
        let scheme = if self.encrypted { "https" } else { "http" };
        let directory = self.node.directory.read();
        let there = directory
            .nodes()
            .filter(|node| node.state != NodeState::Removed);
        let member = |node: &understudy_protocol::tables::NodeRow| {
            let address = directory.public_address(node.id, directory.site())?;
            let url = format!("{scheme}://{address}");
            Some(pb::Member {
                id: node.id.0,
                name: node.name.clone(),
                peer_ur_ls: vec![url.clone()],
                client_ur_ls: vec![url],
                is_learner: false,
            })
        };
        there.filter_map(member).collect()
    }
}

#[tonic::async_trait]
impl Cluster for EtcdServer {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        who(&request)?.asks_for_each();
        Err(not_here("start another node with `understudy node`"))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        who(&request)?.asks_for_each();
        Err(not_here("use `understudy cluster remove`"))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        who(&request)?.asks_for_each();
        Err(not_here(
            "a node tells its addresses itself, see its settings",
        ))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        who(&request)?.asks_for_each();
        Ok(Response::new(pb::MemberListResponse {
            // Without a revision, as etcd has it.
            header: self.header(LogPosition::ZERO),
            members: self.members(),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        who(&request)?.asks_for_each();
        Err(not_here("no node is a learner"))
    }
}
