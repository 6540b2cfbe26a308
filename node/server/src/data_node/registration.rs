//! A data node's registration with the managers: its contents, and the retries. An *agent* is a supervisor process that
//! starts the node and reports its exit to the managers.

use super::manager_client::{self, ManagerClient};
use std::io::{BufRead, Read};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::failure::Reason;
use understudy_proto::{ClientId, ClusterId, RequestId, Revision, Sequence, StoreId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::refusal::{DIR_OF, REVISION};
use understudy_protocol::tables::{Address, BootId, LaunchId, Registration};
use understudy_runtime::admin::Readiness;
use understudy_runtime::clock;
use understudy_runtime::config::{NodeConfig, StartedBy};
use understudy_runtime::process::{Process, RoleError, advertised, boot_id};
use understudy_wire::manager_calls::{RegisterRequest, RegisterResponse};

/// The timeout of one call to a manager.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The wait for the pid on standard input, which the agent writes right after the start.
const AGENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time for which registration is retried while a process with another store holds the node's name. It exceeds the
/// time until a dead process counts as down with the longest heartbeat interval: 2.5 times 60 s.
const NAME_TIMEOUT: Duration = Duration::from_secs(300);

/// Builds the registration. `knows` is the highest feature level that this build supports. `revision` is set by
/// `register` if the managers demand it. `forgot_by`, left unset here, is the newest revision of the managers' tables
/// at which this store deleted the dedup entries of a closed session.
pub(super) fn registration(
    config: &NodeConfig,
    process: &Process,
    store: StoreId,
    store_damaged: bool,
) -> Registration {
    let inside = advertised(&config.advertise.inside, process.bound.public);
    let outside = match config.advertise.outside.as_str() {
        "" => inside.clone(),
        outside => outside.to_string(),
    };
    let internal = advertised(&config.advertise.internal, process.bound.internal);
    let (launch, agent) = match is_child_of(&config.agent) {
        true => (
            config.agent.launch_id.clone(),
            config.agent.address.as_str(),
        ),
        false => (format!("{:032x}", rand::random::<u128>()), ""),
    };
    Registration {
        name: name_of(config),
        store,
        public: Address { inside, outside },
        internal: Address {
            inside: internal.clone(),
            outside: internal,
        },
        site: config.site.clone(),
        labels: config.labels.clone(),
        capacity: 1,
        launch: LaunchId(launch),
        boot: BootId(boot_id()),
        agent: agent.to_string(),
        store_damaged,
        knows: FeatureLevel::KNOWN,
        revision: None,
        forgot_by: None,
        node: None,
    }
}

/// Returns whether an agent started this process directly, and so will see its exit.
///
/// The parent's pid does not prove that. If the agent starts a script that starts the node, the node inherits the
/// agent's variables, and may be reparented to the agent when the script exits. So the agent also writes its child's
/// pid to the child's standard input, and that pid must be this process's.
fn is_child_of(agent: &StartedBy) -> bool {
    if agent.launch_id.is_empty() || agent.pid == 0 {
        return false;
    }
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_pid().cast_unsigned());
    let (sender, receiver) = std::sync::mpsc::channel();
    // Read on a thread, because the agent may hang. The thread ends with the process at the latest.
    std::thread::spawn(move || {
        let mut line = String::new();
        let _ = std::io::stdin().lock().take(16).read_line(&mut line);
        let _ = sender.send(line);
    });
    let line = receiver.recv_timeout(AGENT_TIMEOUT).unwrap_or_default();
    let ours = std::process::id();
    let is_child = parent == Some(agent.pid) && line.trim_end().parse::<u32>().ok() == Some(ours);
    if !is_child {
        // This process is at best a grandchild of the agent (started by a script), or the agent has exited.
        tracing::warn!(
            "registration: an agent's child started this process, or the agent is gone; no agent will report this process's exit"
        );
    }
    is_child
}

/// Returns the configured name, or else the host name.
fn name_of(config: &NodeConfig) -> String {
    match config.name.as_str() {
        "" => rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        name => name.to_string(),
    }
}

/// Retries until a manager accepts the registration. Returns `None` if a shutdown is requested first. The result
/// includes the accepted registration, whose name may have changed.
///
/// If the node's store was replaced, the managers keep the node's name reserved until the old process counts as down.
/// The registration is then retried for [`NAME_TIMEOUT`]. A name that stays reserved belongs to another running
/// node. `name_is_fixed` means that the operator chose the name.
pub(super) async fn register(
    managers: &ManagerClient,
    cluster: Option<ClusterId>,
    registration: Registration,
    mut name_is_fixed: bool,
    process: &Process,
) -> Result<Option<(RegisterResponse, Registration)>, RoleError> {
    let client = ClientId::from_parts(clock::unix_ms(), rand::random());
    let id = RequestId {
        client,
        sequence: Sequence(1),
    };
    let mut request = RegisterRequest { id, registration };
    let mut logged = false;
    let mut name_taken_since: Option<Instant> = None;
    loop {
        let failure = match managers.register(cluster, &request, CALL_TIMEOUT).await {
            Ok(response) => return Ok(Some((response, request.registration.clone()))),
            Err(failure) => failure,
        };
        // The data directory is registered under another node name, which the metadata key `DIR_OF` holds.
        if let Some(owner) = failure.metadata.get(DIR_OF) {
            if name_is_fixed {
                return Err(RoleError::DirUnusable(failure.message));
            }
            // The host name has changed, as it does when a container is recreated.
            tracing::info!(
                name = owner,
                "registration: the node keeps the name that its data directory has in the cluster"
            );
            request.registration.name.clone_from(owner);
            request.id.sequence = Sequence(request.id.sequence.0 + 1);
            name_is_fixed = true;
            continue;
        }
        if let Some(revision) = failure
            .metadata
            .get(REVISION)
            .and_then(|it| it.parse().ok())
        {
            // The managers think that an earlier process may still run. It has certainly ended, because this one has
            // its data directory. Echoing the revision of the node's row proves that this registration is current, and
            // not a delayed one from a dead process, so the managers let it replace the earlier process.
            request.registration.revision = Some(Revision(revision));
            request.id.sequence = Sequence(request.id.sequence.0 + 1);
            continue;
        }
        // The first arm means that the data directory belongs to one cluster, and the configured managers to another.
        match failure.reason {
            _ if manager_client::is_other_cluster(&failure) => {
                return Err(RoleError::DirUnusable(format!(
                    "the managers are of another cluster than the data directory: {}",
                    failure.message
                )));
            }
            Reason::AlreadyExists
                if name_taken_since.is_none_or(|since| since.elapsed() < NAME_TIMEOUT) =>
            {
                if name_taken_since.is_none() {
                    tracing::warn!(%failure, "registration: waiting until the process with the old store counts as down");
                    name_taken_since = Some(Instant::now());
                }
                // Use a new request id, because a retry under the old one would get the same response.
                request.id.sequence = Sequence(request.id.sequence.0 + 1);
            }
            Reason::FieldInvalid
            | Reason::AlreadyExists
            | Reason::NotAllowed
            | Reason::PermissionDenied
            | Reason::Unauthenticated => {
                let why = format!("the managers refuse this node: {}", failure.message);
                return Err(match failure.reason {
                    // The other process with this name may still end.
                    Reason::AlreadyExists => RoleError::Failed(why),
                    Reason::NotAllowed if excludes_store(&failure.message) => {
                        RoleError::Removed(why)
                    }
                    _ => RoleError::Config(why),
                });
            }
            _ if !logged => {
                tracing::info!(%failure, "registration: no manager has accepted this node yet; retrying");
                logged = true;
            }
            _ => {}
        }
        let status = format!("registers with the managers: {}", failure.message);
        process.admin.set_readiness(Readiness::NotReady(status));
        if failure.reason == Reason::NoManager {
            // All managers may have been replaced while this node was away.
            managers.discover_via_nodes().await;
        }
        tokio::select! {
            () = process.stop.wait() => return Ok(None),
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }
}

/// The texts of these refusals are part of the managers' replicated state, so they are the same in every release.
fn excludes_store(refusal: &str) -> bool {
    refusal.contains("this node was removed") || refusal.contains("declared this data folder lost")
}
