//! Telling the managers that a process ended: at once, to all of them, and again until it is in their tables or does not
//! matter any more.
//!
//! Whichever manager takes it passes it to the one that leads. It names the launch and nothing else, so that a report that comes
//! late or twice can only be about that one start. Between reports the managers are asked who they are, because they change; and
//! when none takes a report, the nodes that they told of are asked for others at once.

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
use understudy_ports::access::Access;
use understudy_ports::channels::Channels;
use understudy_ports::identity::{Channel, ServerId};
use understudy_ports::known_managers::KnownManagers;
use understudy_ports::wire::manager_calls::{ExitReportState, NodeRequest, NodeResponse};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;
use understudy_proto::no_answer::{NoAnswer, why_no_answer};
use understudy_proto::v1::heartbeat_client::HeartbeatClient;
use understudy_proto::v1::{ControlRequest, ManagerList, ManagersVersion};
use understudy_protocol::control::message::{self, ExitReport};
use understudy_protocol::tables::LaunchId;

const CALL_LIMIT: Duration = Duration::from_secs(1);
/// So long no manager may take a report before the nodes are asked whether there are others.
const SILENT: Duration = Duration::from_millis(200);
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MOST: Duration = Duration::from_secs(1);
/// A process whose launch no manager knows may have been about to register; after so long it was not.
const UNKNOWN_PATIENCE: Duration = Duration::from_secs(10);
/// No lease is longer: after so long without a manager the report ends no wait any more.
const PATIENCE: Duration = Duration::from_secs(600);

/// How often the managers are asked who they are, and whether grants are on. A change of all of them takes longer than this.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// The same until the managers have told of a node, which alone could tell of others in their place.
const FOLLOW_FIRST: Duration = Duration::from_millis(500);

/// Clones share the connections.
#[derive(Clone, Debug)]
pub struct Reporter {
    channels: Channels,
    managers: KnownManagers,
    /// Addresses of which it was told that no manager answers there.
    strangers: Arc<Mutex<BTreeSet<String>>>,
    /// How many reports no manager has taken yet.
    untold: watch::Sender<usize>,
}

/// Counts one report as untold until it is dropped.
struct Untold(watch::Sender<usize>);

impl Untold {
    fn new(count: &watch::Sender<usize>) -> Untold {
        count.send_modify(|count| *count += 1);
        Untold(count.clone())
    }
}

impl Drop for Untold {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Reporter {
    /// Without managers nothing is told: then the agent only starts processes.
    pub fn new(channels: Channels, managers: KnownManagers) -> Reporter {
        Reporter {
            channels,
            managers,
            strangers: Arc::default(),
            untold: watch::Sender::new(0),
        }
    }

    /// Follows the changes of the managers, and whether callers need a role here; for as long as the agent runs.
    pub async fn follow_managers(self, access: Access) {
        while !self.managers.addresses().is_empty() {
            let asked = self.managers.addresses();
            let asked = asked.iter().map(|manager| self.hear_of_managers(manager));
            let answered = futures::future::join_all(asked).await;
            let mut answers = answered.iter().flatten().peekable();
            if answers.peek().is_some() {
                // One that says so may know more than the others.
                access.ask_for_roles(answers.any(|asks_for_roles| *asks_for_roles));
            } else {
                // All may have been replaced while this agent was away.
                self.managers.ask_nodes(&self.channels, None).await;
            }
            sleep(match self.managers.knows_nodes() {
                true => FOLLOW_EVERY,
                false => FOLLOW_FIRST,
            })
            .await;
        }
    }

    /// Whether callers need a role. `None`: it did not answer.
    async fn hear_of_managers(&self, manager: &str) -> Option<bool> {
        let mut client = self.client(manager).ok()?;
        // Without a version: nodes come and go without a new one.
        let request = ControlRequest {
            cluster_id: self.required_cluster(manager),
            managers: Some(ManagersVersion::default()),
            ..ControlRequest::default()
        };
        match timeout(CALL_LIMIT, client.managers(request)).await {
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
                self.tell_of_stranger(manager, &status);
                // One of an earlier version does not know the question.
                let is_earlier =
                    status.code() == Code::Unimplemented && Failure::from_status(&status).is_none();
                is_earlier.then_some(false)
            }
            Err(_) => None,
        }
    }

    /// The cluster id with which a manager of another cluster refuses the request. Empty for a configured address: an agent belongs to its
    /// machine, and outlives a cluster that the operator creates again at the same addresses.
    fn required_cluster(&self, manager: &str) -> Bytes {
        let cluster = self.managers.cluster_at(manager);
        let cluster = cluster.filter(|_| !self.managers.is_configured(manager));
        cluster.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(&id.to_bytes()))
    }

    /// Whether the list comes from another cluster than expected, which does not even have a manager at this address.
    fn is_misdirected(&self, manager: &str, list: &ManagerList) -> bool {
        let expected = self.managers.cluster_at(manager);
        expected.is_some_and(|cluster| list.cluster_id[..] != cluster.to_bytes())
            && !list.managers.iter().any(|known| known.address == manager)
    }

    /// Once: something else answers where a manager was to be.
    fn tell_of_stranger(&self, manager: &str, status: &Status) {
        let no_answer = NoAnswer::of(manager, status);
        let why = match Failure::from_status(status) {
            Some(failure) if failure.reason == Reason::Unimplemented => failure.message,
            None if no_answer.foreign && status.code() != Code::Unimplemented => no_answer.why,
            _ => return,
        };
        if self.strangers.lock().insert(manager.to_string()) {
            tracing::warn!(why, "that is no manager; look at the setting 'managers'");
        }
    }

    fn client(&self, manager: &str) -> Result<HeartbeatClient<Channel>, String> {
        let expected = ServerId::any_member(self.managers.cluster_at(manager));
        let channel = self.channels.get(manager, expected)?;
        Ok(HeartbeatClient::new(channel).max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
    }

    /// The process of that launch was seen to end.
    pub fn ended(&self, launch: Launch) {
        if self.managers.addresses().is_empty() {
            return;
        }
        let reporter = self.clone();
        let untold = Untold::new(&self.untold);
        tokio::spawn(async move { reporter.tell_until_known(launch, untold).await });
    }

    /// Returns when a manager took each report, at the latest after so long.
    pub async fn all_told(&self, limit: Duration) {
        let mut untold = self.untold.subscribe();
        let told = timeout(limit, untold.wait_for(|count| *count == 0)).await;
        if told.is_err() {
            tracing::warn!("no manager took the last reports in time");
        }
    }

    async fn tell_until_known(&self, launch: Launch, untold: Untold) {
        let mut untold = Some(untold);
        let began = Instant::now();
        let mut pause = PAUSE_FIRST;
        let mut seen = false;
        while began.elapsed() < PATIENCE {
            let known = self.tell(&launch).await;
            if known.is_some() {
                drop(untold.take());
            }
            match known {
                Some(ExitReportState::Ended) => {
                    let ms = began.elapsed().as_millis();
                    return tracing::info!(
                        launch = launch.0,
                        ms,
                        "the managers know that it ended"
                    );
                }
                Some(ExitReportState::NotYet) => seen = true,
                // A later process of the node registered: that ends it too.
                Some(ExitReportState::Unknown) if seen || began.elapsed() >= UNKNOWN_PATIENCE => {
                    return;
                }
                Some(ExitReportState::Unknown) | None => {}
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MOST);
        }
        tracing::warn!(launch = launch.0, "no manager took the report of its end");
    }

    /// When none takes it, all may have been replaced: then those whom the nodes know are told, at the same time as the others may
    /// still answer.
    async fn tell(&self, launch: &Launch) -> Option<ExitReportState> {
        let telling = self.tell_all(launch);
        tokio::pin!(telling);
        let first = timeout(SILENT, &mut telling).await;
        if let Ok(Some(known)) = first {
            return Some(known);
        }
        let late = async {
            match first {
                Ok(_) => None,
                Err(_) => telling.await,
            }
        };
        let others = async {
            match self.managers.ask_nodes(&self.channels, None).await {
                true => self.tell_all(launch).await,
                false => None,
            }
        };
        tokio::select! {
            Some(known) = late => Some(known),
            Some(known) = others => Some(known),
            else => None,
        }
    }

    /// The first answer counts: the managers that are down are not waited for.
    async fn tell_all(&self, launch: &Launch) -> Option<ExitReportState> {
        let managers = self.managers.addresses();
        let asked = managers.iter().map(|m| self.tell_one(m, launch));
        let mut answers: FuturesUnordered<_> = asked.collect();
        let mut known = None;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(ExitReportState::Unknown) => known = known.or(Some(ExitReportState::Unknown)),
                Ok(other) => return Some(other),
                Err(why) => tracing::debug!(why, "a manager does not take the report of an exit"),
            }
        }
        known
    }

    async fn tell_one(&self, manager: &str, launch: &Launch) -> Result<ExitReportState, String> {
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
        let response = timeout(CALL_LIMIT, client.request(request)).await;
        let response = response.map_err(|_| format!("{manager}: no answer in time"))?;
        let response = response.map_err(|status| match Failure::from_status(&status) {
            Some(failure) => format!("{manager}: {}", failure.message),
            None => why_no_answer(manager, &status),
        })?;
        match message::decode(&response.into_inner().payload)? {
            NodeResponse::Exit(known) => Ok(known),
            other => Err(format!("{manager}: an answer of another kind: {other:?}")),
        }
    }
}

#[cfg(test)]
mod tests;
