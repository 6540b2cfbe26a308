//! Injects faults into a local cluster under load, and measures the outage that clients see. The faults are killing or
//! freezing a primary, transferring a primary, and killing the managers' leader.
//!
//! A *gap* starts just before the fault, and ends when a client gets an acknowledgement from another primary. It is
//! measured for the first and for the last of the affected shards.

use super::TemporaryCluster;
use super::load_monitor::LoadMonitor;
use anyhow::Context;
use rustix::process::Signal;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use understudy_client::Client;
use understudy_proto::NodeId;
use understudy_proto::v1::ShardInfo;

/// How long the old primary keeps serving before the transfer.
const BEFORE_HAND_OVER: Duration = Duration::from_millis(100);

/// The measurements after a primary was killed, frozen or transferred.
#[derive(Clone, Debug, Serialize)]
pub struct PrimaryLoss {
    pub server: String,
    pub node: u64,
    pub pid: u32,
    /// The time of the fault since the start of the load.
    pub at_ms: u64,
    /// The shards of which the node was the primary.
    pub shards: Vec<u32>,
    /// The time until the first of these shards acknowledged a write again.
    pub first_gap_ms: f64,
    /// The time until the last of these shards did.
    pub gap_ms: f64,
    /// The shards that did not recover within the timeout.
    pub not_back: Vec<u32>,
    /// The maximum over the shards of the time between the old primary's last acknowledgement and the new primary's
    /// first.
    pub pause_ms: f64,
}

/// The measurements after the managers' leader was killed.
#[derive(Clone, Debug, Serialize)]
pub struct LeaderLoss {
    pub server: String,
    pub manager: u64,
    pub pid: u32,
    pub at_ms: u64,
    /// The time until the other managers reported a new leader.
    pub new_leader_ms: Option<f64>,
    /// The longest time without any acknowledgement, from the fault to the end of the observation.
    pub gap_ms: f64,
    /// The number of writes that failed in that time.
    pub failed_writes: u64,
}

/// The target process of a fault.
#[derive(Clone, Debug)]
pub struct Victim {
    pub server: String,
    pub pid: u32,
    /// The id of the node or manager.
    pub id: u64,
    /// The shards of which it is the primary.
    pub shards: Vec<u32>,
}

/// Returns the node that is the primary of the most shards of the namespace.
pub async fn busiest_primary(
    local: &TemporaryCluster,
    client: &Client,
    namespace: &str,
) -> anyhow::Result<Victim> {
    let shards = client.cluster().shards(Some(namespace)).await?.shards;
    let mut by_primary: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for ShardInfo { index, primary, .. } in shards {
        if primary != 0 {
            by_primary.entry(primary).or_default().push(index);
        }
    }
    // A tie goes to the last node. Any choice would do, and this one is deterministic.
    let busiest = by_primary
        .into_iter()
        .max_by_key(|(_, shards)| shards.len());
    let (id, shards) = busiest.context("no shard has a primary")?;
    let nodes = client.cluster().nodes().await?.nodes;
    let info = nodes.into_iter().find(|info| info.node == id);
    let info = info.with_context(|| format!("the managers do not know node {id}"))?;
    victim(local, &info.internal_address, id, shards).await
}

/// Returns the managers' leader.
pub async fn manager_leader(local: &TemporaryCluster, client: &Client) -> anyhow::Result<Victim> {
    let status = client.cluster().status().await?;
    let mut managers = status.managers.into_iter();
    let leader = managers.find(|manager| manager.id == status.leader);
    let leader = leader.context("the managers name no leader")?;
    victim(local, &leader.internal_address, leader.id, Vec::new()).await
}

async fn victim(
    local: &TemporaryCluster,
    address: &str,
    id: u64,
    shards: Vec<u32>,
) -> anyhow::Result<Victim> {
    let server = local.member_at(address)?.name.clone();
    let pid = local.pid_of(&server).await?;
    Ok(Victim {
        pid: pid.with_context(|| format!("{server} does not run"))?,
        server,
        id,
        shards,
    })
}

/// Kills all nodes except the victim, and returns their names. The victim then acknowledges lazy writes that reach no
/// replica. Freezing the others would not work, because the data would wait for them in their socket buffers.
pub async fn kill_all_but(
    local: &mut TemporaryCluster,
    victim: &Victim,
) -> anyhow::Result<Vec<String>> {
    let others: Vec<(String, u32)> = local
        .nodes()
        .filter(|(name, _)| *name != victim.server)
        .collect();
    for (name, pid) in &others {
        local.kill(name, *pid).await?;
    }
    Ok(others.into_iter().map(|(name, _)| name).collect())
}

/// Kills a primary, restarts the nodes in `start`, and waits until each of the victim's shards has a new primary.
pub async fn kill_primary(
    local: &mut TemporaryCluster,
    victim: Victim,
    start: &[String],
    monitor: &LoadMonitor,
    timeout: Duration,
) -> anyhow::Result<PrimaryLoss> {
    let at = start_timing(monitor, &victim);
    local.kill(&victim.server, victim.pid).await?;
    for name in start {
        local.restart(name)?;
    }
    measure_gaps(victim, at, monitor, timeout).await
}

/// Freezes a primary with SIGSTOP, and waits until its shards have new primaries. The process stays frozen.
pub async fn freeze_primary(
    local: &TemporaryCluster,
    victim: Victim,
    monitor: &LoadMonitor,
    timeout: Duration,
) -> anyhow::Result<PrimaryLoss> {
    let at = start_timing(monitor, &victim);
    local.signal(&victim.server, Signal::STOP)?;
    measure_gaps(victim, at, monitor, timeout).await
}

/// Transfers the first of the victim's shards to another replica, as an operator would.
pub async fn transfer_primary(
    client: &Client,
    namespace: &str,
    mut victim: Victim,
    monitor: &LoadMonitor,
    timeout: Duration,
) -> anyhow::Result<PrimaryLoss> {
    victim.shards.truncate(1);
    let shard = *victim.shards.first().context("the node is not a primary")?;
    let at = start_timing(monitor, &victim);
    // Let the old primary acknowledge some writes, which mark the start of the pause.
    tokio::time::sleep(BEFORE_HAND_OVER).await;
    client.cluster().transfer(namespace, shard, None).await?;
    measure_gaps(victim, at, monitor, timeout).await
}

fn start_timing(monitor: &LoadMonitor, victim: &Victim) -> Duration {
    monitor.start_timing(NodeId(victim.id), &victim.shards);
    monitor.now()
}

/// Waits until another primary has acknowledged a write on each of the victim's shards, and computes the gaps.
async fn measure_gaps(
    victim: Victim,
    at: Duration,
    monitor: &LoadMonitor,
    timeout: Duration,
) -> anyhow::Result<PrimaryLoss> {
    let began = Instant::now();
    while began.elapsed() < timeout && !monitor.timing().is_some_and(|timed| timed.is_complete()) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let timed = monitor.stop_timing().context("the timing was started")?;
    let gaps = timed
        .recovered_at()
        .iter()
        .filter_map(|(_, recovered)| *recovered);
    let gaps: Vec<f64> = gaps
        .map(|recovered| milliseconds(recovered.saturating_sub(at)))
        .collect();
    let late = timed
        .recovered_at()
        .iter()
        .filter(|(_, recovered)| recovered.is_none());
    let not_back: Vec<u32> = late.map(|(shard, _)| *shard).collect();
    let longest = match not_back.as_slice() {
        [] => gaps.iter().copied().fold(0.0, f64::max),
        _ => milliseconds(timeout),
    };
    Ok(PrimaryLoss {
        server: victim.server,
        node: victim.id,
        pid: victim.pid,
        at_ms: at.as_millis() as u64,
        shards: victim.shards,
        first_gap_ms: gaps.iter().copied().reduce(f64::min).unwrap_or(longest),
        gap_ms: longest,
        not_back,
        pause_ms: timed.longest_pause().map_or(longest, milliseconds),
    })
}

/// Kills the managers' leader, and observes the clients for `watch`.
pub async fn kill_leader(
    local: &mut TemporaryCluster,
    client: &Client,
    victim: Victim,
    monitor: &LoadMonitor,
    watch: Duration,
) -> anyhow::Result<LeaderLoss> {
    let errors = monitor.errors();
    monitor.start_watching_pauses();
    let at = monitor.now();
    local.kill(&victim.server, victim.pid).await?;
    let end = tokio::time::Instant::now() + watch;
    let began = Instant::now();
    let elected = tokio::time::timeout_at(end, another_leader(client, victim.id)).await;
    let new_leader_ms = elected.ok().map(|()| milliseconds(began.elapsed()));
    tokio::time::sleep_until(end).await;
    Ok(LeaderLoss {
        server: victim.server,
        manager: victim.id,
        pid: victim.pid,
        at_ms: at.as_millis() as u64,
        new_leader_ms,
        gap_ms: milliseconds(monitor.longest_pause()),
        failed_writes: monitor.errors() - errors,
    })
}

async fn another_leader(client: &Client, old: u64) {
    let cluster = client.cluster();
    loop {
        let status = cluster.status().await;
        if status.is_ok_and(|status| status.leader != 0 && status.leader != old) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn milliseconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e5).round() / 100.0
}
