//! Determines the id under which a manager starts: from its settings, from its data directory, or from the other managers.

use crate::raft::{AssignedId, Discovery, Joiner, ManagerNode, WithoutId};
use std::time::Duration;
use tonic::Status;
use tonic::service::Routes;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::raft_server::RaftServer;
use understudy_runtime::admin::Readiness;
use understudy_runtime::config::{InitialManager, ManagerConfig};
use understudy_runtime::data_dir::DataDir;
use understudy_runtime::listening::{self, Listener};
use understudy_runtime::process::{Process, RoleError, advertised, stopper};

/// The time that the temporary servers get to close their connections. They stop accepting at once.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn discovery(config: &ManagerConfig, process: &Process) -> Result<Discovery, RoleError> {
    let initial = config.parse_initial().map_err(RoleError::Config)?;
    let node_of = |manager: InitialManager| ManagerNode {
        internal_address: manager.internal,
        public_address: manager.public,
    };
    let node = ManagerNode {
        internal_address: advertised(&config.advertise.internal, process.bound.internal),
        public_address: advertised(&config.advertise.public, process.bound.public),
    };
    let name = match (config.name.as_str(), config.id) {
        ("", 0) => node.internal_address.clone(),
        ("", id) => format!("manager-{id}"),
        (name, _) => name.to_string(),
    };
    Ok(Discovery {
        joiner: Joiner { name, node },
        initial_managers: initial
            .into_iter()
            .map(|(id, at)| (id, node_of(at)))
            .collect(),
        connector: process.transport.connector().with_timeouts(&config.network),
    })
}

pub(super) fn save_initial_managers(config: &ManagerConfig, dir: &DataDir, discovery: &Discovery) {
    let path = dir.path().join(super::INITIAL_MANAGERS_FILE);
    let listed = discovery
        .initial_managers
        .values()
        .filter(|_| config.id == 0);
    let addresses: Vec<&str> = listed.map(|it| it.internal_address.as_str()).collect();
    if (config.id == 0 || path.exists())
        && let Err(error) = std::fs::write(path, addresses.join("\n"))
    {
        tracing::warn!(%error, "cannot save the list of initial managers");
    }
}

/// Returns `None` if a shutdown is requested meanwhile.
pub(super) async fn determine(
    config: &ManagerConfig,
    process: &Process,
    dir: &DataDir,
    discovery: &Discovery,
) -> Result<Option<AssignedId>, RoleError> {
    let known = match (config.id, dir.identity().id) {
        (0, None) => Discovery::stored_id(dir.path())
            .await
            .map_err(|error| RoleError::DirUnusable(format!("the managers' log: {error}")))?,
        (0, Some(id)) | (id, _) => Some(id),
    };
    match known {
        Some(id) if discovery.initial_managers.contains_key(&id) => {
            Ok(Some(AssignedId::Initial(id)))
        }
        Some(id) => Ok(Some(AssignedId::Reserved(id))),
        None => ask_others(config, process, discovery).await,
    }
}

/// Both ports respond during the wait, so that nodes and clients move on to another manager without a timeout.
async fn ask_others(
    config: &ManagerConfig,
    process: &Process,
    discovery: &Discovery,
) -> Result<Option<AssignedId>, RoleError> {
    let (servers, stopped) = stopper();
    let serve = |listener: &Listener, routes: Routes, connections_max| {
        let listener = listener.try_clone();
        let listener =
            listener.map_err(|error| RoleError::Failed(format!("cannot serve a port: {error}")))?;
        let (server, routes) = (listening::server_with(&config.network), or_starting(routes));
        let serving = listening::serve(server, routes, listener, connections_max, stopped.clone());
        Ok::<_, RoleError>(tokio::spawn(serving))
    };
    let limits = &process.connections_max;
    let greetings = Routes::new(RaftServer::new(WithoutId));
    let internal = serve(&process.internal, greetings, limits.internal)?;
    let public = serve(&process.public, Routes::default(), limits.public)?;
    let mut reported = String::new();
    let waiting = |why: String| {
        if why != reported {
            tracing::info!("raft: waiting: {why}");
            process
                .admin
                .set_readiness(Readiness::NotReady(format!("waiting: {why}")));
            reported = why;
        }
    };
    let id = tokio::select! {
        id = discovery.find_id(waiting) => Some(id),
        () = process.stop.wait() => None,
    };
    servers.stop();
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, futures::future::join(internal, public)).await;
    Ok(id)
}

/// Refuses all other calls with `STARTING`, which callers retry elsewhere.
fn or_starting(routes: Routes) -> Routes {
    let starting = || async {
        let failure = Failure::no(
            Reason::Starting,
            "this manager has not joined a cluster yet",
        );
        Status::from(failure).into_http::<tonic::body::Body>()
    };
    routes.into_axum_router().fallback(starting).into()
}
