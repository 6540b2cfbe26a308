//! Declares a node's store lost, and undoes that declaration.

use super::super::tables::{TablesAccess, has_strict_tables};
use tonic::{Request, Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{
    DeclareStoreLostRequest, DeclareStoreLostResponse, TakeStoreBackRequest, TakeStoreBackResponse,
};
use understudy_proto::{NodeId, ReplicaId};
use understudy_protocol::tables::{Command, Tables};
use understudy_runtime::access::principal_of;
use understudy_wire::deadline::call_timeout;
use understudy_wire::to_store_id;

pub(super) async fn declare(
    access: &TablesAccess,
    request: Request<DeclareStoreLostRequest>,
) -> Result<Response<DeclareStoreLostResponse>, Status> {
    let caller = principal_of(&request)?;
    let timeout = call_timeout(&request);
    let req = request.into_inner();
    let replica = ReplicaId {
        node: NodeId(req.node),
        store: to_store_id(&req.store_id)?,
    };
    caller.begin_command(|| {
        format!(
            "declare store {} of node {} lost",
            replica.store, replica.node
        )
    });
    // The command is idempotent, so it needs no request id from the caller.
    let revision = access
        .commit(None, Command::DeclareStoreLost { copy: replica }, timeout)
        .await?;
    Ok(Response::new(DeclareStoreLostResponse { revision }))
}

pub(super) async fn take_back(
    access: &TablesAccess,
    request: Request<TakeStoreBackRequest>,
) -> Result<Response<TakeStoreBackResponse>, Status> {
    let caller = principal_of(&request)?;
    let timeout = call_timeout(&request);
    let req = request.into_inner();
    let replica = ReplicaId {
        node: NodeId(req.node),
        store: to_store_id(&req.store_id)?,
    };
    caller.begin_command(|| format!("take store {} of node {} back", replica.store, replica.node));
    let view = access.group.read(timeout).await?;
    view.with(|tables| check_store_to_take_back(tables, replica))?;
    if !view.with(has_strict_tables) {
        let why = "a store can be taken back only when all members have this version: `understudy cluster status` says what the feature level waits for";
        return Err(Failure::no(Reason::NotAllowed, why).into());
    }
    // The command is idempotent, so it needs no request id from the caller.
    let revision = access
        .commit(None, Command::TakeStoreBack { copy: replica }, timeout)
        .await?;
    Ok(Response::new(TakeStoreBackResponse { revision }))
}

/// Checks a request to undo the loss of a store. If the node's current store is lost and the request names another
/// store that is not, the id is a mistake and is refused. In all other cases a store that is not lost is accepted,
/// because the request may be a retry: the tables forget a node's earlier store once its loss is undone.
fn check_store_to_take_back(tables: &Tables, replica: ReplicaId) -> Result<(), Failure> {
    let own = tables.node(replica.node).map(|node| node.copy());
    match own.filter(|own| tables.is_lost(*own) && !tables.is_lost(replica)) {
        Some(ReplicaId { node, store }) => {
            let why = format!(
                "store {} was not declared lost; the lost store of node {node} is {store}",
                replica.store
            );
            Err(Failure::no(Reason::NotFound, why))
        }
        None => Ok(()),
    }
}
