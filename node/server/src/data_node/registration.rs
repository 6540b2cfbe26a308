//! How a data node registers: what it says of itself, and how long it tries.

use super::manager_client::{self, ManagerClient};
use std::io::{BufRead, Read};
use std::time::Duration;
use understudy_ports::admin::Readiness;
use understudy_ports::clock;
use understudy_ports::config::{NodeConfig, StartedBy};
use understudy_ports::process::{Process, RoleError, advertised, boot_id};
use understudy_ports::wire::manager_calls::{RegisterRequest, RegisterResponse};
use understudy_proto::failure::Reason;
use understudy_proto::{ClientId, ClusterId, RequestId, Revision, Sequence, StoreId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::refusal::{FOLDER_OF, REVISION};
use understudy_protocol::tables::{Address, BootId, LaunchId, Registration};

/// How long one call to a manager may take.
const CALL_LIMIT: Duration = Duration::from_secs(2);
/// The agent writes the process id right after the start.
const AGENT_PATIENCE: Duration = Duration::from_secs(1);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(200);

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

/// Whether an agent started exactly this process, so that it sees its end. What a script started inherits the script's
/// environment, and may have the agent as its parent once the script has ended; it does not have the process id that the
/// agent wrote into the pipe.
fn is_child_of(agent: &StartedBy) -> bool {
    if agent.launch_id.is_empty() || agent.pid == 0 {
        return false;
    }
    let parent = rustix::process::getppid().map(|pid| pid.as_raw_pid().cast_unsigned());
    let (tell, told) = std::sync::mpsc::channel();
    // A thread, since the agent may hang; it ends with the process at the latest.
    std::thread::spawn(move || {
        let mut line = String::new();
        let _ = std::io::stdin().lock().take(16).read_line(&mut line);
        let _ = tell.send(line);
    });
    let line = told.recv_timeout(AGENT_PATIENCE).unwrap_or_default();
    let ours = std::process::id();
    let is_child = parent == Some(agent.pid) && line.trim_end().parse::<u32>().ok() == Some(ours);
    if !is_child {
        tracing::warn!(
            "an agent's child started this process, or the agent is gone: no exit of it is reported"
        );
    }
    is_child
}

/// The configured name, or else the machine's.
fn name_of(config: &NodeConfig) -> String {
    match config.name.as_str() {
        "" => rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned(),
        name => name.to_string(),
    }
}

/// Tries until a manager takes it. `None`: told to stop before that. `patience`: how long the name may still be that of the
/// process with the store that was replaced; it certainly ended, since this one has its folder.
/// `named`: a person chose the node's name. Returns what was registered too: the name may be another one.
pub(super) async fn register(
    managers: &ManagerClient,
    cluster: Option<ClusterId>,
    registration: Registration,
    patience: Duration,
    mut named: bool,
    process: &Process,
) -> Result<Option<(RegisterResponse, Registration)>, RoleError> {
    let client = ClientId::from_parts(clock::unix_ms(), rand::random());
    let id = RequestId {
        client,
        sequence: Sequence(1),
    };
    let mut request = RegisterRequest { id, registration };
    let mut told = false;
    let began = tokio::time::Instant::now();
    loop {
        let failure = match managers.register(cluster, &request, CALL_LIMIT).await {
            Ok(response) => return Ok(Some((response, request.registration.clone()))),
            Err(failure) => failure,
        };
        if let Some(owner) = failure.metadata.get(FOLDER_OF) {
            if named {
                return Err(RoleError::FolderUnusable(failure.message));
            }
            // The machine's name is another one by now, as that of a container is that was made anew.
            tracing::info!(
                name = owner,
                "the node keeps the name that its data folder has in the cluster"
            );
            request.registration.name.clone_from(owner);
            request.id.sequence = Sequence(request.id.sequence.0 + 1);
            named = true;
            continue;
        }
        if let Some(revision) = failure
            .metadata
            .get(REVISION)
            .and_then(|it| it.parse().ok())
        {
            // A process may live there as far as the managers know. It certainly ended, since this one has its folder.
            request.registration.revision = Some(Revision(revision));
            request.id.sequence = Sequence(request.id.sequence.0 + 1);
            continue;
        }
        match failure.reason {
            _ if manager_client::is_of_another_cluster(&failure) => {
                return Err(RoleError::FolderUnusable(format!(
                    "the managers are of another cluster than the folder: {}",
                    failure.message
                )));
            }
            Reason::AlreadyExists if began.elapsed() < patience => {
                if !told {
                    tracing::info!(%failure, "waiting until the process with the old store counts as down");
                    told = true;
                }
                // It was answered: under this id the answer would stay the same.
                request.id.sequence = Sequence(request.id.sequence.0 + 1);
            }
            Reason::FieldInvalid
            | Reason::AlreadyExists
            | Reason::NotAllowed
            | Reason::PermissionDenied
            | Reason::Unauthenticated => {
                return Err(RoleError::Failed(format!(
                    "the managers refuse this node: {}",
                    failure.message
                )));
            }
            _ if !told => {
                tracing::info!(%failure, "no manager takes the registration yet; trying on");
                told = true;
            }
            _ => {}
        }
        let waits_for = format!("registers with the managers: {}", failure.message);
        process.admin.set_readiness(Readiness::NotReady(waits_for));
        if failure.reason == Reason::NoManager {
            // All may have been replaced while this node was away.
            managers.ask_nodes().await;
        }
        tokio::select! {
            () = process.stop.wait() => return Ok(None),
            () = tokio::time::sleep(PAUSE) => {}
        }
    }
}
