//! Forced promotion by the operator: a preview of what would be lost, and the command that confirms that preview.
//!
//! Every replica of the shard is queried, the chosen one first. The manager keeps nothing between preview and command.
//! Instead, a state token encodes the revision of the shard's row, the choice, and the log ends of all replicas that
//! responded. The token is computed again and compared when the operator confirms.

use crate::manager::services::tables::{TablesAccess, unknown_namespace};
use crate::raft::{LeaderRequest, LeaderResponse};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use understudy_proto::failure::{Applied, Failure, Reason};
use understudy_proto::v1::{self, PromotionCopy};
use understudy_proto::{Incarnation, LogPosition, NodeId, ProcessId, ReplicaId, ShardId};
use understudy_protocol::control::describe::{
    Beyond, DescribeRequest, DescribedReplica, LACKING_MAX, LogEnd, StateToken, merge_lacking,
};
use understudy_protocol::control::{Awaited, FailoverProgress};
use understudy_protocol::tables::{Command, Forced, NodeState, ShardRow, Tables};
use understudy_wire::tables::{node_ids, primary_id};
use understudy_wire::{log_position, request_id, to_request_id};

/// The default limit on the listed requests that the chosen replica lacks.
const LACKING_DEFAULT: u32 = 100;
/// The timeout for a replica's response.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which the caller waits for the promotion: twice the usual leases.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the leader's report of what a failover waits for.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The responses of all replicas of a shard.
struct DescribedShard {
    shard: ShardId,
    entry: ShardRow,
    chosen: ReplicaId,
    responses: BTreeMap<ReplicaId, Result<DescribedReplica, String>>,
}

impl DescribedShard {
    /// Returns the state token, or `None` if the chosen replica did not respond or is not complete.
    fn state(&self) -> Option<StateToken> {
        let chosen = self.responses.get(&self.chosen)?.as_ref().ok()?;
        if !chosen.complete {
            return None;
        }
        let log_end =
            |replica: &Result<DescribedReplica, String>| replica.as_ref().ok().map(|c| c.log.last);
        let ends = self
            .responses
            .iter()
            .map(|(replica, described)| (*replica, log_end(described)));
        StateToken::compute(self.shard, &self.entry, self.chosen, &ends.collect())
    }

    /// Returns, for each other replica, its records after the point where it diverges from the chosen one.
    fn extra_records(&self) -> BTreeMap<ReplicaId, Beyond> {
        let described = self.responses.iter().filter_map(|(replica, described)| {
            let beyond = described.as_ref().ok()?.beyond.clone()?;
            Some((*replica, beyond))
        });
        described
            .filter(|(replica, _)| *replica != self.chosen)
            .collect()
    }

    /// Returns whether a replica responded that the failover may promote without a new choice by the operator.
    fn has_successor(&self) -> bool {
        let least = self
            .entry
            .forcing()
            .map_or(LogPosition::ZERO, |it| it.least);
        let mut responses = self
            .entry
            .promotable()
            .map(|replica| &self.responses[&replica]);
        responses.any(|it| {
            it.as_ref()
                .is_ok_and(|it| it.complete && it.log.last >= least)
        })
    }

    /// Returns whether the old primary may have a lease from its witnesses that no responding replica can end.
    fn needs_primary_stopped(&self, tables: &Tables) -> bool {
        let witnesses = &self.entry.witnesses;
        let responded =
            |replica: &ReplicaId| self.responses.get(replica).is_some_and(Result::is_ok);
        let may_run =
            |primary: ProcessId| !tables.has_ended(primary) && !responded(&primary.copy());
        self.entry.primary.is_some_and(may_run)
            && !witnesses.is_empty()
            && !witnesses.iter().any(responded)
    }

    fn replica_info(&self, replica: ReplicaId) -> PromotionCopy {
        let entry = &self.entry;
        let role = if entry.primary.map(ProcessId::copy) == Some(replica) {
            "primary"
        } else if entry.is_secondary(replica) {
            "secondary"
        } else {
            "joining"
        };
        let mut info = PromotionCopy {
            node: replica.node.0,
            store_id: replica.store.to_bytes().to_vec().into(),
            role: role.to_string(),
            candidate: entry.candidates().any(|candidate| candidate == replica),
            ..PromotionCopy::default()
        };
        match &self.responses[&replica] {
            Err(why) => info.why = why.clone(),
            Ok(response) => {
                info.answered = true;
                info.last = Some(log_position(response.log.last));
                info.orphans = response.orphans;
                info.complete = response.complete;
                if let Some(beyond) = response.beyond.as_ref().filter(|_| replica != self.chosen) {
                    info.cut = Some(log_position(beyond.cut));
                    info.records_beyond = beyond.records;
                    info.trimmed = beyond.trimmed;
                }
            }
        }
        info
    }
}

/// The handlers of `ShowPromotion` and `ForcePromotion`.
pub(super) struct ForcedPromotion<'a>(pub &'a TablesAccess);

impl ForcedPromotion<'_> {
    pub(super) async fn show(
        &self,
        req: v1::ShowPromotionRequest,
        timeout: Duration,
    ) -> Result<v1::ShowPromotionResponse, Failure> {
        let max_lacking = match req.limit {
            0 => LACKING_DEFAULT,
            max_lacking => max_lacking.min(LACKING_MAX as u32),
        };
        let after = req.after.map(|p| LogPosition::new(p.epoch, p.version));
        let (shard, entry) = self.find_shard(&req.namespace, req.shard, timeout).await?;
        let chosen = self.choose_replica(&entry, req.target_node)?;
        let described = self
            .describe_replicas(shard, entry, chosen, after, max_lacking)
            .await;
        let (list, more) = merge_lacking(&described.extra_records(), max_lacking as usize);
        let lacking = list.into_iter().map(|lacking| v1::LackingRequest {
            request_id: Some(request_id(lacking.request)),
            pair: Some(log_position(lacking.pair)),
            nodes: node_ids(&lacking.at),
        });
        let entry = &described.entry;
        let forced = entry.forcing().filter(|_| !entry.awaits_operator());
        let forced = forced.map_or(0, |forced| forced.copy.node.0);
        let view = self.0.group.stale()?;
        let needs_primary_stopped = view.with(|tables| described.needs_primary_stopped(tables));
        let leases_end = !needs_primary_stopped || entry.primary_is_stopped();
        let transactions = view.with(|tables| {
            let namespace = tables.namespace(entry.namespace);
            namespace.is_some_and(|it| it.has_transactions())
        });
        Ok(v1::ShowPromotionResponse {
            transactions,
            finishes_by_itself: leases_end && described.has_successor(),
            needs_primary_stopped,
            state: described.state().map(|s| s.to_string()).unwrap_or_default(),
            epoch: entry.epoch.0,
            revision: entry.revision.0,
            copies: entry
                .copies()
                .map(|replica| described.replica_info(replica))
                .collect(),
            lacking: lacking.collect(),
            more,
            records_beyond: described
                .extra_records()
                .values()
                .map(|b| b.records)
                .max()
                .unwrap_or(0),
            primary: primary_id(entry),
            primary_incarnation: entry.primary.map_or(0, |p| p.incarnation.0),
            begun: entry.begun.is_some(),
            forced_node: forced,
            waits_for: self.waits_for(shard, entry).await,
        })
    }

    pub(super) async fn force(
        &self,
        req: v1::ForcePromotionRequest,
        timeout: Duration,
    ) -> Result<v1::ForcePromotionResponse, Failure> {
        let deadline = Instant::now() + timeout;
        let state: StateToken = req
            .state
            .parse()
            .map_err(|why| Failure::field("state", why))?;
        let (shard, entry) = self.find_shard(&req.namespace, req.shard, timeout).await?;
        let resolve = || {
            let stopped = match req.stopped_node {
                0 => None,
                node => Some(stopped_process(&entry, node, req.stopped_incarnation)?),
            };
            Ok((self.choose_replica(&entry, req.target_node)?, stopped))
        };
        let (chosen, stopped) = match resolve() {
            Ok(resolved) => resolved,
            // This is a retry of a call that was executed. The shard's row has changed since, and no longer has the
            // replicas that the call names.
            Err(_)
                if entry.revision > state.revision
                    && self.was_executed(req.request_id.as_ref())? =>
            {
                return Ok(v1::ForcePromotionResponse {
                    promoted: entry.primary.is_some_and(|p| p.node.0 == req.target_node),
                    epoch: entry.epoch.0,
                    primary: primary_id(&entry),
                    waits_for: self.waits_for(shard, &entry).await,
                });
            }
            Err(failure) => return Err(failure),
        };
        if state.revision > entry.revision {
            let why = "this state token matches no preview of the promotion: look again";
            return Err(Failure::no(Reason::NotAllowed, why));
        }
        // If the token's revision is older, the tables refuse the command or recognise it as a retry.
        if entry.revision == state.revision {
            let described = self.describe_replicas(shard, entry, chosen, None, 0).await;
            let current = described.state();
            if current != Some(state) {
                let why = "a copy has changed since the preview, does not answer, or is broken: look again";
                return Err(Failure::no(Reason::NotAllowed, why));
            }
        }
        let command = Command::ForcePromotion {
            shard,
            revision: state.revision,
            forced: Forced {
                copy: chosen,
                least: state.chosen_end,
                stopped,
            },
        };
        let left = deadline.saturating_duration_since(Instant::now());
        self.0.commit(req.request_id, command, left).await?;
        self.wait_for_promotion(shard, chosen, deadline).await
    }

    /// Waits a limited time for the promotion. If it has not happened by then, the response says what it waits for.
    async fn wait_for_promotion(
        &self,
        shard: ShardId,
        chosen: ReplicaId,
        deadline: Instant,
    ) -> Result<v1::ForcePromotionResponse, Failure> {
        let deadline = deadline
            .checked_sub(PROGRESS_TIMEOUT * 2)
            .unwrap_or_else(Instant::now);
        let deadline = deadline.min(Instant::now() + PROMOTION_TIMEOUT);
        // A linearizable read includes the command, even if this manager is behind the one that executed it.
        let left = deadline.saturating_duration_since(Instant::now());
        let view = self.0.group.read(left).await;
        // The command is committed even if this read fails, so the error must not say that nothing was applied.
        let view = view.map_err(|failure| Failure {
            applied: Applied::Unknown,
            ..failure
        })?;
        let mut revisions = view.revisions();
        loop {
            revisions.borrow_and_update();
            let entry = view.with(|tables| tables.shard(shard).cloned());
            let entry = entry.ok_or_else(|| {
                Failure::unknown(Reason::NotFound, "the shard was deleted meanwhile")
            })?;
            let under_way = entry.forcing().is_some_and(|forced| forced.copy == chosen);
            let promoted = !under_way && entry.primary.map(ProcessId::copy) == Some(chosen);
            if !under_way || timeout_at(deadline, revisions.changed()).await.is_err() {
                let waits_for = match promoted {
                    true => Vec::new(),
                    false => self.waits_for(shard, &entry).await,
                };
                return Ok(v1::ForcePromotionResponse {
                    promoted,
                    epoch: entry.epoch.0,
                    primary: primary_id(&entry),
                    waits_for,
                });
            }
        }
    }

    /// Returns whether a command with this request id was executed.
    fn was_executed(&self, id: Option<&v1::RequestId>) -> Result<bool, Failure> {
        let Some(id) = id else { return Ok(false) };
        let id = to_request_id(Some(id.clone()))?;
        let view = self.0.group.stale()?;
        Ok(view.with(|tables| tables.has_succeeded(id)))
    }

    async fn find_shard(
        &self,
        namespace: &str,
        index: u32,
        timeout: Duration,
    ) -> Result<(ShardId, ShardRow), Failure> {
        let view = self.0.group.read(timeout).await?;
        view.with(|tables| {
            let namespace_row = tables.namespace_by_name(namespace);
            let namespace_row = namespace_row.ok_or_else(|| unknown_namespace(namespace))?;
            let missing = || Failure::no(Reason::NotFound, format!("there is no shard {index}"));
            let shard = namespace_row.shard(index).ok_or_else(missing)?;
            let entry = tables.shard(shard).ok_or_else(missing)?;
            Ok((shard, entry.clone()))
        })
    }

    /// Returns the replica on `node`, if the operator may choose it as primary.
    fn choose_replica(&self, entry: &ShardRow, node: u64) -> Result<ReplicaId, Failure> {
        let missing = || Failure::no(Reason::NotAllowed, "that node has no copy of the shard");
        let view = self.0.group.stale()?;
        let replica = view.with(|tables| tables.replica_at(entry, NodeId(node)));
        let replica = replica.ok_or_else(missing)?;
        view.with(|tables| tables.check_choice(entry, replica))?;
        Ok(replica)
    }

    /// Queries the chosen replica, then the others, which compare their logs with the chosen one's.
    async fn describe_replicas(
        &self,
        shard: ShardId,
        entry: ShardRow,
        chosen: ReplicaId,
        after: Option<LogPosition>,
        limit: u32,
    ) -> DescribedShard {
        let mut described = DescribedShard {
            shard,
            chosen,
            responses: BTreeMap::new(),
            entry,
        };
        let response = self
            .describe_replica(shard, chosen, None, after, limit)
            .await;
        let compare_with: Option<LogEnd> =
            response.as_ref().ok().map(|replica| replica.log.clone());
        described.responses.insert(chosen, response);
        let others: Vec<ReplicaId> = described.entry.copies().filter(|c| *c != chosen).collect();
        let calls = others.iter().map(|replica| {
            let compare_with = compare_with.clone();
            async move {
                (
                    *replica,
                    self.describe_replica(shard, *replica, compare_with, after, limit)
                        .await,
                )
            }
        });
        let responses = futures::future::join_all(calls).await;
        described.responses.extend(responses);
        described
    }

    async fn describe_replica(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        compare_with: Option<LogEnd>,
        after: Option<LogPosition>,
        limit: u32,
    ) -> Result<DescribedReplica, String> {
        let view = self.0.group.stale();
        let view = view.map_err(|failure| failure.message)?;
        let to = view.with(|tables| reachable(tables, replica))?;
        let request = DescribeRequest {
            to,
            shard,
            beside: compare_with,
            after,
            limit,
        };
        let response = self.0.group.describe(&request, DESCRIBE_TIMEOUT).await?;
        response
            .copy
            .ok_or_else(|| "its node has no readable copy".to_string())
    }

    /// Describes what the shard's failover waits for, as far as the leader reports it.
    async fn waits_for(&self, shard: ShardId, entry: &ShardRow) -> Vec<String> {
        if entry.begun.is_none() {
            return Vec::new();
        }
        if entry.awaits_operator() {
            let why = "the operator chooses a copy: after the loss of the managers it is unknown which copy has all writes";
            return vec![why.to_string()];
        }
        let request = LeaderRequest::Failover { shard };
        match self.0.group.ask_leader(request, PROGRESS_TIMEOUT).await {
            Ok(LeaderResponse::Failover(Some(progress))) => describe_progress(&progress, entry),
            _ => Vec::new(),
        }
    }
}

/// Builds the id of the process that the operator declares stopped. The tables check whether that process is the
/// primary.
fn stopped_process(entry: &ShardRow, node: u64, incarnation: u64) -> Result<ProcessId, Failure> {
    let replica = entry.copies().find(|replica| replica.node.0 == node);
    let replica = replica.ok_or_else(|| {
        let why = "the process that was declared stopped is on a node without a copy of the shard";
        Failure::no(Reason::NotAllowed, why)
    })?;
    Ok(ProcessId {
        node: replica.node,
        store: replica.store,
        incarnation: Incarnation(incarnation),
    })
}

/// Returns the process that serves the replica, or the reason why there is none.
fn reachable(tables: &Tables, replica: ReplicaId) -> Result<ProcessId, String> {
    if tables.is_lost(replica) {
        return Err("the operator declared its store lost".to_string());
    }
    let process = tables.process_of(replica);
    let process = process.ok_or("its node has another store now")?;
    let state = tables.node(replica.node).map(|node| node.state);
    match state {
        Some(NodeState::Down | NodeState::Removed) | None => Err("its node is down".to_string()),
        Some(_) => Ok(process),
    }
}

fn describe_progress(progress: &FailoverProgress, entry: &ShardRow) -> Vec<String> {
    let list = |replicas: &[ReplicaId]| {
        let nodes: Vec<String> = replicas
            .iter()
            .map(|replica| replica.node.to_string())
            .collect();
        nodes.join(", ")
    };
    let old = entry
        .primary
        .map_or_else(String::new, |p| format!("{}@{}", p.node, p.incarnation));
    let describe = |awaited: &Awaited| match awaited {
        Awaited::TheTables => "the managers commit the start of the failover".to_string(),
        Awaited::OneOfTheCandidates(replicas) => {
            format!(
                "one of the copies that may be promoted answers: nodes {}",
                list(replicas)
            )
        }
        Awaited::Seal(replica) => format!(
            "the copy of node {} promises the new epoch, and is complete",
            replica.node
        ),
        Awaited::AsMuchAsShown { have, shown } => format!(
            "the chosen copy has {shown} again, as was shown; it has {have}: show it again and choose again"
        ),
        Awaited::OneOfTheWitnesses(replicas) => format!(
            "one of the witnesses promises the new epoch (nodes {}), or the old primary {old} is reported as ended or said \
             to be stopped: until then it may have a lease from them",
            list(replicas)
        ),
        Awaited::LeaseOfTheManagers { left } => format!(
            "the lease that the managers gave the old primary is over, in at most {} ms",
            left.as_millis()
        ),
    };
    progress.waits_for.iter().map(describe).collect()
}
