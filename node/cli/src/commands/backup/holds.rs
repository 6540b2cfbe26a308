//! Holds the logs of the shards: while a command runs, and from one backup of a chain to the next.

use crate::commands::client::ClientFlags;
use crate::commands::exit::{CommandError, CommandResult, Exit};
use crate::commands::output::{Rows, note};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use understudy_client::proto::failure::Reason;
use understudy_client::{Cluster, Error, v1};
use understudy_proto::limits::LOG_HOLD_MS_MAX;
use understudy_protocol::tables::backups::check_hold_name;

const RUNNING_PREFIX: &str = "running-";
/// The hold of a command that has died ends after this time.
const RUNNING_MS: u64 = 15_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(3);
/// Limits the commands to the managers while many small namespaces are read.
const MOVE_INTERVAL: Duration = Duration::from_millis(200);
/// A hold ends by itself, so dropping it is not worth a long wait.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct HoldFlags {
    /// Keep the logs until the next backup, so that it can be incremental. Use one name for all backups of a chain
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub hold: Option<String>,
    /// Give up the hold in a shard when it keeps more than this much of the shard's log
    #[arg(long, value_name = "NUMBER", requires = "hold", default_value_t = 16 << 30, value_parser = clap::value_parser!(u64).range(1..))]
    pub hold_bytes: u64,
    /// End the hold if no backup renews it within this time, at most 31 days
    #[arg(long, value_name = "NUMBER", requires = "hold", default_value_t = 48 * 3_600_000, value_parser = clap::value_parser!(u64).range(1_000..=LOG_HOLD_MS_MAX))]
    hold_ms: u64,
}

fn parse_name(text: &str) -> Result<String, String> {
    check_hold_name(text)?;
    match text.starts_with(RUNNING_PREFIX) {
        true => Err(format!(
            "names that begin with {RUNNING_PREFIX} belong to running backups"
        )),
        false => Ok(text.to_string()),
    }
}

impl HoldFlags {
    /// Moves the chain's hold to the start of a complete backup.
    pub async fn keep(&self, cluster: &Cluster, since_ms: u64) -> Result<(), CommandError> {
        let Some(name) = self.hold.clone() else {
            return Ok(());
        };
        let request = v1::HoldLogsRequest {
            name,
            duration_ms: self.hold_ms,
            since_ms,
            bytes_max: self.hold_bytes,
            namespace_id: 0,
        };
        let held = cluster.hold_logs(request).await;
        let what = "the backup is complete, but holding the logs";
        held.map(drop)
            .map_err(|error| CommandError::of(what, &error))
    }
}

/// A hold that lasts as long as this value, or a little longer if it is not released.
pub struct RunningHold {
    cluster: Cluster,
    request: watch::Sender<v1::HoldLogsRequest>,
    now_ms: Arc<AtomicU64>,
    /// Empty if the cluster has refused the hold.
    renewal: JoinSet<()>,
}

impl RunningHold {
    /// Holds the logs of one namespace, or of all if `namespace_id` is 0. A `since_ms` of 0 means now, and a `bytes_max` of 0
    /// no limit. If the cluster refuses, the result holds nothing, and comes with the error.
    pub async fn try_take(
        cluster: Cluster,
        namespace_id: u64,
        (since_ms, bytes_max): (u64, u64),
    ) -> (RunningHold, Result<(), Error>) {
        let mut request = v1::HoldLogsRequest {
            name: format!("{RUNNING_PREFIX}{:016x}", rand::random::<u64>()),
            duration_ms: RUNNING_MS,
            since_ms,
            bytes_max,
            namespace_id,
        };
        let taken = cluster.hold_logs(request.clone()).await;
        let now_ms = taken.as_ref().map_or(0, |it| it.now_ms);
        if since_ms == 0 {
            request.since_ms = now_ms;
        }
        let (request, changes) = watch::channel(request);
        let (now_ms, mut renewal) = (Arc::new(AtomicU64::new(now_ms)), JoinSet::new());
        if taken.is_ok() {
            renewal.spawn(renew(cluster.clone(), changes, now_ms.clone()));
        }
        let hold = RunningHold {
            cluster,
            request,
            now_ms,
            renewal,
        };
        (hold, taken.map(drop))
    }

    /// Like `try_take`, for a command that also works without the hold. A cluster of an earlier release gives no warning.
    pub async fn take(cluster: Cluster, namespace_id: u64, limits: (u64, u64)) -> RunningHold {
        let (hold, taken) = RunningHold::try_take(cluster, namespace_id, limits).await;
        if let Err(error) = taken
            && !is_unknown_request(&error)
            && error
                .failure()
                .is_none_or(|it| it.reason != Reason::NotAllowed)
        {
            note!("the logs are not held, and may be trimmed too early: {error}");
        }
        hold
    }

    /// Returns a time before that of all later records, or 0 if nothing is held.
    pub fn now_ms(&self) -> u64 {
        self.now_ms.load(Relaxed)
    }

    /// From now on, holds only this namespace's records from `since_ms` on.
    pub fn advance(&self, namespace_id: u64, since_ms: u64) {
        // The request waits for the next renewal if only its time changes.
        self.request.send_if_modified(|it| {
            it.since_ms = since_ms;
            std::mem::replace(&mut it.namespace_id, namespace_id) != namespace_id
        });
    }

    pub async fn release(mut self) {
        if !self.renewal.is_empty() {
            self.renewal.shutdown().await;
            let name = self.request.borrow().name.clone();
            drop(timeout(DROP_TIMEOUT, drop_hold(&self.cluster, name)).await);
        }
    }
}

/// Failures are ignored: leases do not end without a leader, and a later renewal creates the hold again.
async fn renew(
    cluster: Cluster,
    mut request: watch::Receiver<v1::HoldLogsRequest>,
    now_ms: Arc<AtomicU64>,
) {
    loop {
        sleep(MOVE_INTERVAL).await;
        drop(timeout(RENEW_INTERVAL, request.changed()).await);
        let newest = request.borrow_and_update().clone();
        if let Ok(response) = cluster.hold_logs(newest).await {
            now_ms.store(response.now_ms, Relaxed);
        }
    }
}

/// Whether the managers are of a release without holds and records of backups. The commands send only valid requests.
pub fn is_unknown_request(error: &Error) -> bool {
    let reason = error.failure().map(|it| it.reason);
    matches!(reason, Some(Reason::FieldInvalid | Reason::Unimplemented))
}

async fn drop_hold(cluster: &Cluster, name: String) -> Result<(), Error> {
    let request = v1::HoldLogsRequest {
        name,
        ..v1::HoldLogsRequest::default()
    };
    cluster.hold_logs(request).await.map(drop)
}

#[derive(Debug, clap::Args)]
pub struct DropArgs {
    /// The name of the hold. The chain's next backup may then have to save shards in full
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    client: ClientFlags,
}

pub async fn run_drop(args: DropArgs) -> CommandResult {
    let context = args.client.connect().await?;
    let dropped = drop_hold(&context.client.cluster(), args.name.clone()).await;
    dropped.map_err(|error| CommandError::of("dropping the hold", &error))?;
    let facts = || Rows::facts([("dropped", args.name.clone())]);
    context
        .output
        .print_done(&json!({ "dropped": args.name }), facts);
    Ok(Exit::Done)
}
