//! The node's heartbeats to the managers, whose responses renew its leases. Sends each heartbeat when it is due, and
//! handles the responses.
//!
//! A node sends heartbeats only while it makes progress: within the last second its disk has completed a synced write,
//! and its data threads have run their loops. So a node with a hung disk loses its leases, like a dead node. A store
//! that refuses writes is still reported. A *probe* is a synced write that only tests the disk.

use super::node::Node;
use crate::shared_control::ControlGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use understudy_proto::{NamespaceId, NodeId};
use understudy_protocol::control::message::{CONFLICT_COUNTS_PER_HEARTBEAT_MAX, HeartbeatResponse};
use understudy_protocol::tables::NodeState;
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::clock;
use understudy_runtime::process::RoleError;

/// The polling interval while a heartbeat is due but cannot be sent, because the disk is slow or too many calls are in
/// flight.
const POLL_INTERVAL: CoreDuration = CoreDuration::from_millis(5);
/// The maximum interval between probes, however rare the heartbeats are. Replication heartbeats (pulses) also need to
/// know that the disk works.
const PROBE_INTERVAL_MAX: CoreDuration = CoreDuration::from_millis(250);
/// The timeout of a call. By then the response to a later heartbeat is more useful.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a change of the tables may take to arrive. If it takes longer, the next start reports the removal.
const TABLES_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of calls in flight.
const CALLS_MAX: usize = 16;
/// The time within which the disk and the threads must have made progress. This is not the heartbeat interval, which
/// may be as short as 50 ms: a synced write takes longer than that while the disk flushes its cache, and must not cost
/// the node its leases.
const PROGRESS_WINDOW: Duration = Duration::from_millis(1_000);
/// A time that exceeds the normal gap between probes, or between iterations of an idle thread. After this long without
/// progress the node polls quickly, so that pulses resume as soon as progress does.
const SLOW_AFTER: CoreDuration = CoreDuration::from_millis(500);

/// Sends heartbeats until the process has to exit, and returns the reason.
pub(super) async fn run(node: Arc<Node>) -> RoleError {
    let (responses, mut inbox) = mpsc::channel::<(NodeId, HeartbeatResponse)>(CALLS_MAX * 2);
    let calls = Arc::new(tokio::sync::Semaphore::new(CALLS_MAX));
    let mut probed_at = Instant::ZERO;
    loop {
        let next = send_due(&node, &calls, &responses, &mut probed_at);
        let pause = Duration::from_micros(next.since(clock::now()).0);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = node.wake_heartbeat.notified() => {}
            Some((from, answer)) = inbox.recv() => {
                if let Some(why) = on_response(&node, from, answer) {
                    return exit_error(&node, why).await;
                }
            }
        }
    }
}

/// A recovery of the managers also makes a node unknown, and a restart then helps. Only the tables show a removal.
async fn exit_error(node: &Node, why: String) -> RoleError {
    tokio::time::sleep(TABLES_DELAY).await;
    match node.directory.read().node(node.me.node) {
        Some(row) if row.state == NodeState::Removed => {
            RoleError::Removed(format!("{why}: it was removed"))
        }
        _ => RoleError::Failed(why),
    }
}

/// Sends the probe and the heartbeat if they are due. Returns the time of the next call.
fn send_due(
    node: &Arc<Node>,
    calls: &Arc<tokio::sync::Semaphore>,
    responses: &mpsc::Sender<(NodeId, HeartbeatResponse)>,
    probed_at: &mut Instant,
) -> Instant {
    let now = clock::now();
    let mut control = lock_control(node);
    // Probe even if no manager responds, because lease requests (beacons) need the progress too.
    let probe_interval = control.interval().min(PROBE_INTERVAL_MAX);
    // If a heartbeat is due, probe a little early. The probe and the heartbeat then share one wake-up from now on.
    let early = match now >= control.next_due() {
        true => probe_interval.scale(1, 4),
        false => CoreDuration::ZERO,
    };
    if now + early >= *probed_at + probe_interval {
        node.writer.probe();
        *probed_at = now;
    }
    let mut next_probe = *probed_at + probe_interval;
    if let Some(progressed_at) = last_progress(node) {
        control.on_progress(progressed_at + CoreDuration(PROGRESS_WINDOW.as_micros() as u64));
        if now.since(progressed_at) > SLOW_AFTER {
            next_probe = next_probe.min(now + POLL_INTERVAL);
        }
    }
    if now < control.next_due() {
        return next_probe.min(control.next_due());
    }
    let Ok(permit) = calls.clone().try_acquire_owned() else {
        return now + POLL_INTERVAL;
    };
    let Some((to, mut request)) =
        control.next_heartbeat(now, clock::unix_ms(), is_progressing(node, now))
    else {
        return now + POLL_INTERVAL;
    };
    let next = next_probe.min(control.next_due());
    drop(control);
    request.conflicts = open_conflicts(node);
    request.in_doubt = node.metrics.transactions.lock().for_heartbeat();
    let (node, responses) = (node.clone(), responses.clone());
    tokio::spawn(async move {
        let _permit = permit;
        match node.managers.heartbeat(to, &request, CALL_TIMEOUT).await {
            Ok(response) => drop(responses.send((to, response)).await),
            Err(failure) => {
                tracing::trace!(%to, %failure, "heartbeat: no response from the manager")
            }
        }
    });
    next
}

fn open_conflicts(node: &Node) -> Vec<(NamespaceId, u64)> {
    let counts = node.metrics.conflicts.latest();
    let counts = counts.iter().map(|(id, count)| (*id, count.size.objects));
    let open = counts.filter(|(_, count)| *count > 0);
    open.take(CONFLICT_COUNTS_PER_HEARTBEAT_MAX).collect()
}

/// Locks the control state and updates its list of managers, because a response may name a leader from a new list.
fn lock_control(node: &Node) -> ControlGuard<'_> {
    let mut control = node.control();
    if let Some(managers) = node.managers.changed_ids() {
        tracing::info!(?managers, "heartbeat: the list of managers changed");
        control.set_managers(managers);
    }
    control
}

/// Returns whether the disk and the threads have made progress within `PROGRESS_WINDOW`.
pub(super) fn is_progressing(node: &Node, now: Instant) -> bool {
    last_progress(node).is_some_and(|at| now.since(at).0 <= PROGRESS_WINDOW.as_micros() as u64)
}

/// Returns the time up to which both the disk and the threads made progress. `None` before the first synced write,
/// while the node is starting.
fn last_progress(node: &Node) -> Option<Instant> {
    let synced = node.writer.progress().last_synced()?;
    Some(synced.min(node.host.last_progress()))
}

/// Handles a heartbeat response. Returns the reason if the process has to exit.
fn on_response(node: &Node, from: NodeId, response: HeartbeatResponse) -> Option<String> {
    let mut control = lock_control(node);
    let outcome = control.on_response(clock::now(), from, response);
    let sent_at = control.accepted_at();
    drop(control);
    if let (Some(sent_at), Some(revision)) = (sent_at, outcome.tables_revision) {
        node.leader_revision.update(sent_at, revision);
        let directory = node.directory.read();
        let is_up_to_date = directory.revision >= revision;
        let floor_ms = outcome.registration_floor_ms;
        let may_forget = is_up_to_date && directory.may_forget_sessions(floor_ms);
        drop(directory);
        if is_up_to_date {
            node.access.confirm(sent_at);
        }
        if may_forget {
            node.directory.write().forget_sessions(floor_ms);
        }
    }
    if let Some(lost) = outcome.store_lost {
        log_store_lost(node, lost);
    }
    for (shard, revision) in outcome.deletable {
        node.host.delete(shard, revision);
    }
    if outcome.superseded {
        let why = "a later process, or another store, is registered for this node, or the cluster uses what this version does not \
                   know; restart the node to see which";
        return Some(why.to_string());
    }
    if outcome.register {
        return Some("the managers no longer know this node".to_string());
    }
    None
}

/// Logs when the store is declared lost or taken back, so that the operator notices a mistake.
fn log_store_lost(node: &Node, lost: bool) {
    if node.store_lost.swap(lost, Relaxed) == lost {
        return;
    }
    let (id, store) = (node.me.node, node.me.store);
    if lost {
        tracing::warn!(
            "the operator declared the store of this node lost: it gets no copies, and its next start is refused. If that was a mistake: \
             'understudy cluster declare-lost {id} {store} --undo'. Otherwise stop this process, and start it with an empty data directory"
        );
    } else {
        tracing::info!("the store of this node was taken back: it gets copies again");
    }
}
