//! Reports the exit of a process to all managers at once, and retries until their tables record it or the report no
//! longer matters.
//!
//! Any manager that accepts a report forwards it to the leader. A report names only the *launch id*, the random id of
//! one start of a process, so a late or duplicate report cannot affect a later start. Between reports the agent polls
//! the managers for the current list of managers. If no manager accepts a report, the agent at once queries the known
//! nodes for other managers.

use super::launch::Launch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::{NoAnswer, why_no_answer};
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::{ControlRequest, ManagerList, ManagersVersion};
use understudy_protocol::control::message::{self, ExitReport};
use understudy_protocol::tables::LaunchId;
use understudy_runtime::access::Access;
use understudy_runtime::channels::Channels;
use understudy_runtime::identity::{Channel, ServerId};
use understudy_runtime::known_managers::KnownManagers;
use understudy_wire::manager_calls::{ExitReportState, NodeRequest, NodeResponse};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// If no manager accepts a report within this time, the nodes are queried for other managers.
const DISCOVERY_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time for which a launch that no manager knows is reported again, because its registration may still be in
/// flight.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a report is abandoned. No lease is longer, so a later report would not shorten any wait.
const REPORT_TIMEOUT: Duration = Duration::from_secs(600);

/// The interval for polling the list of managers and whether grants are on. Replacing all managers takes longer than
/// this.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval until a node is known. Only a node could name new managers if all were replaced.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The sender of exit reports. Clones share the connections.
#[derive(Clone, Debug)]
pub struct Reporter {
    channels: Channels,
    managers: KnownManagers,
    /// Addresses for which a warning was logged that the server there is not a manager.
    non_managers: Arc<Mutex<BTreeSet<String>>>,
    /// The number of reports that no manager has accepted yet.
    pending: watch::Sender<usize>,
}

/// A guard that counts one report as pending until it is dropped.
struct PendingReport(watch::Sender<usize>);

impl PendingReport {
    fn new(count: &watch::Sender<usize>) -> PendingReport {
        count.send_modify(|count| *count += 1);
        PendingReport(count.clone())
    }
}

impl Drop for PendingReport {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Reporter {
    /// Creates a reporter. Without managers it reports nothing, and the agent only starts processes.
    pub fn new(channels: Channels, managers: KnownManagers) -> Reporter {
        Reporter {
            channels,
            managers,
            non_managers: Arc::default(),
            pending: watch::Sender::new(0),
        }
    }

    /// Tracks the list of managers and whether callers of this agent need a role, for as long as the agent runs.
    pub async fn follow_managers(self, access: Access) {
        while !self.managers.addresses().is_empty() {
            let addresses = self.managers.addresses();
            let calls = addresses.iter().map(|manager| self.poll_manager(manager));
            let results = futures::future::join_all(calls).await;
            let mut responses = results.iter().flatten().peekable();
            if responses.peek().is_some() {
                // One manager that requires roles is enough, because it may be ahead of the others.
                access.set_requires_roles(responses.any(|asks_for_roles| *asks_for_roles));
            } else {
                // All managers may have been replaced while this agent was down.
                self.managers.query_nodes(&self.channels, None).await;
            }
            sleep(match self.managers.knows_nodes() {
                true => POLL_INTERVAL,
                false => FIRST_POLL_INTERVAL,
            })
            .await;
        }
    }

    /// Updates the list of managers from one manager. Returns whether callers need a role, or `None` if there is no
    /// usable response.
    async fn poll_manager(&self, manager: &str) -> Option<bool> {
        let mut client = self.client(manager).ok()?;
        // Request the list with version zero, because the nodes in it change without a new version.
        let request = ControlRequest {
            cluster_id: self.required_cluster(manager),
            managers: Some(ManagersVersion::default()),
            ..ControlRequest::default()
        };
        match timeout(CALL_TIMEOUT, client.managers(request)).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                if let Some(list) = response.managers {
                    if self.is_misdirected(manager, &list) {
                        return None;
                    }
                    self.managers.update(list, None);
                }
                Some(response.asks_for_roles)
            }
            Ok(Err(status)) => {
                self.warn_if_not_manager(manager, &status);
                // A manager of an earlier version does not implement this call.
                let is_earlier =
                    status.code() == Code::Unimplemented && Failure::from_status(&status).is_none();
                is_earlier.then_some(false)
            }
            Err(_) => None,
        }
    }

    /// Returns the cluster id to send, so that a manager of another cluster refuses the request. The id is empty for a
    /// configured address: an agent belongs to its machine, and outlives a cluster that the operator creates again at
    /// the same addresses.
    fn required_cluster(&self, manager: &str) -> Bytes {
        let cluster = self.managers.cluster_at(manager);
        let cluster = cluster.filter(|_| !self.managers.is_configured(manager));
        cluster.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.to_bytes()))
    }

    /// Returns whether the list comes from an unexpected cluster that does not even have a manager at this address.
    fn is_misdirected(&self, manager: &str, list: &ManagerList) -> bool {
        let expected = self.managers.cluster_at(manager);
        expected.is_some_and(|cluster| list.cluster_id[..] != cluster.to_bytes())
            && !list.managers.iter().any(|known| known.address == manager)
    }

    /// Warns, once per address, if the server at a manager's address is not a manager.
    fn warn_if_not_manager(&self, manager: &str, status: &Status) {
        let no_answer = NoAnswer::of(manager, status);
        let why = match Failure::from_status(status) {
            Some(failure) if failure.reason == Reason::Unimplemented => failure.message,
            None if no_answer.foreign && status.code() != Code::Unimplemented => no_answer.why,
            _ => return,
        };
        if self.non_managers.lock().insert(manager.to_string()) {
            tracing::warn!(
                why,
                "agent: the server at this address is not a manager; check the setting 'managers'"
            );
        }
    }

    fn client(&self, manager: &str) -> Result<HeartbeatClient<Channel>, String> {
        let expected = ServerId::any_member(self.managers.cluster_at(manager));
        let channel = self.channels.get(manager, expected)?;
        Ok(HeartbeatClient::new(channel).max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
    }

    /// Starts reporting that the process of this launch has exited.
    pub fn report_exit(&self, launch: Launch) {
        if self.managers.addresses().is_empty() {
            return;
        }
        let reporter = self.clone();
        let pending = PendingReport::new(&self.pending);
        tokio::spawn(async move { reporter.report_until_recorded(launch, pending).await });
    }

    /// Waits until a manager has accepted each report, for at most `limit`.
    pub async fn flush(&self, limit: Duration) {
        let mut pending = self.pending.subscribe();
        let flushed = timeout(limit, pending.wait_for(|count| *count == 0)).await;
        if flushed.is_err() {
            tracing::warn!("agent: no manager accepted the last exit reports before shutdown");
        }
    }

    async fn report_until_recorded(&self, launch: Launch, pending: PendingReport) {
        let mut pending = Some(pending);
        let began = Instant::now();
        let mut pause = RETRY_DELAY_MIN;
        let mut was_known = false;
        while began.elapsed() < REPORT_TIMEOUT {
            let state = self.report_once(&launch).await;
            if state.is_some() {
                drop(pending.take());
            }
            match state {
                Some(ExitReportState::Ended) => {
                    let ms = began.elapsed().as_millis();
                    return tracing::info!(
                        launch = launch.0,
                        ms,
                        "agent: the managers have recorded the process exit"
                    );
                }
                Some(ExitReportState::NotYet) => was_known = true,
                // If the managers knew the launch earlier, a newer process of the node has registered since. That
                // already counts as the end of this process.
                Some(ExitReportState::Unknown)
                    if was_known || began.elapsed() >= UNKNOWN_TIMEOUT =>
                {
                    return;
                }
                Some(ExitReportState::Unknown) | None => {}
            }
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_DELAY_MAX);
        }
        tracing::warn!(
            launch = launch.0,
            "agent: timed out reporting a process exit to the managers"
        );
    }

    /// Makes one attempt to report. If no manager accepts quickly, all may have been replaced. Then the report also
    /// goes to the managers that the nodes know, while the first calls stay open.
    async fn report_once(&self, launch: &Launch) -> Option<ExitReportState> {
        let sending = self.send_to_all(launch);
        tokio::pin!(sending);
        let first = timeout(DISCOVERY_DELAY, &mut sending).await;
        if let Ok(Some(state)) = first {
            return Some(state);
        }
        let late = async {
            match first {
                Ok(_) => None,
                Err(_) => sending.await,
            }
        };
        let others = async {
            match self.managers.query_nodes(&self.channels, None).await {
                true => self.send_to_all(launch).await,
                false => None,
            }
        };
        tokio::select! {
            Some(state) = late => Some(state),
            Some(state) = others => Some(state),
            else => None,
        }
    }

    /// Sends the report to all managers. Returns on the first response that knows the launch, so that managers that are
    /// down cause no delay.
    async fn send_to_all(&self, launch: &Launch) -> Option<ExitReportState> {
        let managers = self.managers.addresses();
        let calls = managers.iter().map(|m| self.send_to(m, launch));
        let mut responses: FuturesUnordered<_> = calls.collect();
        let mut state = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(ExitReportState::Unknown) => state = state.or(Some(ExitReportState::Unknown)),
                Ok(other) => return Some(other),
                Err(why) => tracing::debug!(why, "agent: a manager did not accept an exit report"),
            }
        }
        state
    }

    async fn send_to(&self, manager: &str, launch: &Launch) -> Result<ExitReportState, String> {
        let mut client = self.client(manager)?;
        let report = ExitReport {
            launch: LaunchId(launch.0.clone()),
            process: None,
        };
        let request = ControlRequest {
            cluster_id: self.required_cluster(manager),
            payload: message::encode(&NodeRequest::Exit(report)).into(),
            managers: None,
            ..ControlRequest::default()
        };
        let response = timeout(CALL_TIMEOUT, client.request(request)).await;
        let response = response.map_err(|_| format!("{manager}: no answer in time"))?;
        let response = response.map_err(|status| match Failure::from_status(&status) {
            Some(failure) => format!("{manager}: {}", failure.message),
            None => why_no_answer(manager, &status),
        })?;
        match message::decode(&response.into_inner().payload)? {
            NodeResponse::Exit(state) => Ok(state),
            other => Err(format!("{manager}: unexpected response type: {other:?}")),
        }
    }
}

#[cfg(test)]
mod tests;
