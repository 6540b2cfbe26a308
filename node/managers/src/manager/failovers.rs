//! The recent changes of primaries, as this manager observed them in the tables.
//!
//! The history is kept in memory only, and no decision depends on it. Every manager follows the tables, so a new leader has the
//! history too. A manager that starts fetches the earlier history from the others. Changes of primaries and of nodes also go to the
//! log (`event_log`), except those that a manager replays when it starts.

use super::event_log::{Event, EventLog, FORCED, HAND_OVER, Phase};
use super::metrics::FailoverMetrics;
use crate::raft::{Group, TablesView};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use understudy_proto::limits::FAILOVERS_KEPT;
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::{FailoverInfo, ListFailoversRequest, ListFailoversResponse};
use understudy_proto::{Epoch, Incarnation, NodeId, ProcessId, Revision, ShardId};
use understudy_protocol::tables::{
    Changed, Growth, Namespace, NodeRow, NodeState, PendingFailover, ShardRow, Tables,
};
use understudy_runtime::admin::Admin;
use understudy_runtime::channels::Channels;
use understudy_runtime::clock;
use understudy_runtime::identity::{MemberId, ServerId};

/// The number of attempts to fetch the earlier history from the other managers.
const ATTEMPTS: u32 = 10;
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);
/// The tables' clock advances every second. If the clock is further behind than this, the entries being applied are old.
const CLOCK_BEHIND_MS: u64 = 10_000;

/// The history of failovers. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Failovers {
    history: Arc<Mutex<History>>,
}

#[derive(Debug, Default)]
struct History {
    /// The last revision of the tables that was processed, or `None` before the first update.
    revision: Option<Revision>,
    shards: BTreeMap<ShardId, ObservedShard>,
    nodes: BTreeMap<NodeId, NodeRow>,
    /// The growths in progress, by the names of their namespaces.
    growths: BTreeMap<String, Growth>,
    /// The completed failovers, oldest first, with one entry for each shard and epoch.
    past: VecDeque<FailoverInfo>,
    /// The time from which the history lacks no failover.
    complete_since_ms: u64,
    /// The events that were found in the tables and are not logged yet.
    events: Vec<Event>,
    /// `None` until this manager has caught up with the leader after its start.
    log: Option<EventLog>,
    /// Like the log, the metrics omit the failovers that are replayed at the start.
    metrics: FailoverMetrics,
}

/// A shard as it was last seen.
#[derive(Debug)]
struct ObservedShard {
    epoch: Epoch,
    primary: Option<ProcessId>,
    /// The start time, if it was observed, and the reason of the failover in progress.
    failover: Option<(Option<u64>, &'static str)>,
}

impl Failovers {
    pub fn register_metrics(&self, admin: &Admin) {
        let metrics = self.history.lock().metrics.clone();
        admin.register(|registry| metrics.register(registry));
    }

    /// Follows the tables for as long as the process runs.
    pub async fn follow(self, group: Group, channels: Channels) {
        let mut recovered = group.recovered();
        // The wait fails when the group has stopped.
        if recovered.wait_for(|recovered| *recovered).await.is_err() {
            return;
        }
        let Ok(view) = group.stale() else { return };
        let mut revisions = view.revisions();
        self.update(&view);
        tokio::spawn(self.clone().fetch_earlier(group.clone(), channels));
        // A follower may still be applying what it missed while it was down. These changes are history too.
        if !group.leader().here && group.read(CATCH_UP_TIMEOUT).await.is_ok() {
            self.update(&view);
        }
        self.history.lock().log = Some(EventLog::default());
        let mut summaries = tokio::time::interval(SUMMARY_INTERVAL);
        let mut ended = std::pin::pin!(view.state_machine_ended());
        loop {
            tokio::select! {
                _ = revisions.changed() => self.update(&view),
                _ = summaries.tick() => self.history.lock().log_summaries(),
                () = &mut ended => return,
            }
        }
    }

    fn update(&self, view: &TablesView) {
        let mut history = self.history.lock();
        view.with(|tables| history.follow(tables, clock::unix_ms()));
        // The tables are unlocked by now, so logging does not delay the state machine.
        history.log_events();
    }

    /// Brings the history up to date, and returns the requested failovers, newest first.
    pub fn list(&self, view: &TablesView, request: &ListFailoversRequest) -> ListFailoversResponse {
        self.update(view);
        let history = self.history.lock();
        let matches = |info: &&FailoverInfo| {
            request.namespace.is_empty() || info.namespace == request.namespace
        };
        let limit = match request.limit {
            0 => FAILOVERS_KEPT,
            limit => limit as usize,
        };
        let latest = history.past.iter().rev().filter(matches).take(limit);
        ListFailoversResponse {
            failovers: latest.cloned().collect(),
            complete_since_ms: history.complete_since_ms,
        }
    }

    /// Fetches the history from before the start of this process from the other managers.
    async fn fetch_earlier(self, group: Group, channels: Channels) {
        let request = ListFailoversRequest {
            stale: true,
            ..ListFailoversRequest::default()
        };
        for _ in 0..ATTEMPTS {
            let mut merged = false;
            let others = group.managers().into_iter();
            let others = others.filter(|manager| manager.id != group.id());
            for manager in others.filter(|manager| !manager.node.public_address.is_empty()) {
                let expected = ServerId::new(group.cluster(), MemberId::Manager(manager.id));
                let Ok(channel) = channels.get(&manager.node.public_address, expected) else {
                    continue;
                };
                let mut client = ClusterClient::new(channel);
                let call = timeout(FETCH_TIMEOUT, client.list_failovers(request.clone()));
                if let Ok(Ok(response)) = call.await {
                    merged |= self.history.lock().merge(response.into_inner());
                }
            }
            // All managers are asked first, because one that started just before this one knows little more.
            if merged {
                return;
            }
            sleep(FETCH_TIMEOUT).await;
        }
    }
}

impl History {
    fn log_events(&mut self) {
        let events = std::mem::take(&mut self.events);
        if let Some(log) = &mut self.log {
            let now = Instant::now();
            for event in events {
                if let Event::Shard(Phase::Completed, failover) = &event {
                    self.metrics.record(failover);
                }
                log.record(event, now);
            }
        }
    }

    fn log_summaries(&mut self) {
        if let Some(log) = &mut self.log {
            log.flush(Instant::now());
        }
    }

    fn follow(&mut self, tables: &Tables, now_ms: u64) {
        let at_ms = match tables.clock_ms() {
            clock if clock > 0 && now_ms.saturating_sub(clock) > CLOCK_BEHIND_MS => clock,
            _ => now_ms,
        };
        match self.revision.map(|seen| tables.changes_after(seen)) {
            Some(Ok(changes)) => {
                for change in changes {
                    match &change.what {
                        Changed::Shard(shard, row) => self.on_shard(tables, *shard, row, at_ms),
                        Changed::Node(row) => self.on_node(row),
                        Changed::Namespace(namespace) => self.on_namespace(namespace),
                        Changed::ShardDeleted(shard) => drop(self.shards.remove(shard)),
                        _ => {}
                    }
                }
            }
            // On the first update, or if the changes were compacted, each row is compared with its last known state.
            other => {
                if other.is_none() {
                    self.complete_since_ms = at_ms;
                }
                self.shards
                    .retain(|shard, _| tables.shard(*shard).is_some());
                tables.nodes().for_each(|row| self.on_node(row));
                tables.namespaces().for_each(|it| self.on_namespace(it));
                for (shard, row) in tables.shards() {
                    self.on_shard(tables, *shard, row, at_ms);
                }
            }
        }
        self.growths
            .retain(|name, _| tables.namespace_by_name(name).is_some());
        self.revision = Some(tables.revision());
    }

    fn on_node(&mut self, row: &NodeRow) {
        let old = self.nodes.insert(row.id, row.clone()).map(Box::new);
        let new = Box::new(row.clone());
        self.events.push(Event::Node { old, new });
    }

    fn on_namespace(&mut self, namespace: &Namespace) {
        let name = &namespace.name;
        let (step, shards) = match (self.growths.remove(name), namespace.growth) {
            (old, Some(growth)) => {
                self.growths.insert(name.clone(), growth);
                ((old != Some(growth)).then_some("begun"), growth.shards)
            }
            (Some(old), None) if old.first_shard == namespace.first_shard => {
                (Some("switched to the new shards"), old.shards)
            }
            (Some(old), None) => (Some("cancelled"), old.shards),
            (None, None) => return,
        };
        self.events.extend(step.map(|step| Event::Growth {
            namespace: name.clone(),
            shards,
            step,
        }));
    }

    fn on_shard(&mut self, tables: &Tables, shard: ShardId, row: &ShardRow, at_ms: u64) {
        let previous = self.shards.get(&shard);
        let old = previous.and_then(|it| it.primary);
        let ongoing = previous.and_then(|it| it.failover);
        let begun = row.begun.zip(old.or(row.primary));
        let current = ObservedShard {
            epoch: row.epoch,
            primary: row.primary,
            // A failover that is restarted with a higher epoch keeps its first start time.
            failover: begun.map(|(begun, old)| {
                let since = previous.map(|_| at_ms);
                ongoing.unwrap_or((since, reason(tables, old, &begun)))
            }),
        };
        let is_new_epoch = previous.is_some_and(|it| it.epoch < row.epoch);
        // Until a restored shard has its first primary, its row names a process that never existed.
        let real_old = old.filter(|old| old.incarnation > Incarnation::ZERO);
        let info = |from: ProcessId, to: u64, epoch: Epoch, reason: &str| FailoverInfo {
            namespace: namespace(tables, row),
            index: index(tables, shard, row),
            shard: shard.0,
            epoch: epoch.0,
            from: from.node.0,
            to,
            reason: reason.to_string(),
            at_ms,
            took_ms: ongoing.and_then(|(since, _)| Some(at_ms.saturating_sub(since?))),
        };
        if let (None, Some(old), Some(begun), Some((_, why))) =
            (ongoing, real_old, row.begun, current.failover)
        {
            let target = begun.preferred.map_or(0, |replica| replica.node.0);
            // A silent node's failovers are recorded just before the node is recorded as down.
            let state = tables.node(old.node).map(|node| node.state);
            let why = match (why, state) {
                (GAVE_UP, Some(NodeState::Suspect)) => "node-silent",
                _ => why,
            };
            let info = info(old, target, begun.epoch, why);
            self.events.push(Event::Shard(Phase::Started, info));
        }
        if let (true, Some(old), Some(new)) = (is_new_epoch, real_old, row.primary) {
            let why = match ongoing {
                Some((_, why)) if why != GAVE_UP => why,
                // The tables may show a more specific reason by now.
                _ => loss_reason(tables, old),
            };
            let info = info(old, new.node.0, row.epoch, why);
            self.events
                .push(Event::Shard(Phase::Completed, info.clone()));
            self.past.push_back(info);
            self.forget_oldest();
        }
        self.shards.insert(shard, current);
    }

    /// Merges another manager's history. Returns false if that history reaches no further back than this one.
    fn merge(&mut self, other: ListFailoversResponse) -> bool {
        if other.complete_since_ms == 0 || other.complete_since_ms >= self.complete_since_ms {
            return false;
        }
        self.complete_since_ms = other.complete_since_ms;
        let key = |info: &FailoverInfo| (info.shard, info.epoch);
        let mut all: BTreeMap<_, _> = self.past.drain(..).map(|info| (key(&info), info)).collect();
        // The other manager's entries win, because it observed the failovers as they happened.
        all.extend(other.failovers.into_iter().map(|info| (key(&info), info)));
        let mut all: Vec<FailoverInfo> = all.into_values().collect();
        all.sort_by_key(|info| (info.at_ms, info.shard, info.epoch));
        self.past = all.into();
        self.forget_oldest();
        true
    }

    fn forget_oldest(&mut self) {
        let surplus = self.past.len().saturating_sub(FAILOVERS_KEPT);
        self.past.drain(..surplus);
    }
}

/// The reason for a failover whose old primary still runs.
const GAVE_UP: &str = "gave-up";
/// All reasons that a completed failover can have.
pub(super) const REASONS: [&str; 7] = [
    FORCED,
    GAVE_UP,
    HAND_OVER,
    "node-down",
    "process-ended",
    "restarted",
    "store-replaced",
];

fn reason(tables: &Tables, old: ProcessId, begun: &PendingFailover) -> &'static str {
    match (begun.forced, begun.preferred) {
        (Some(_), _) => FORCED,
        (None, Some(_)) => HAND_OVER,
        (None, None) => loss_reason(tables, old),
    }
}

/// Returns the reason why the primary `old` is replaced, according to the tables.
fn loss_reason(tables: &Tables, old: ProcessId) -> &'static str {
    let Some(node) = tables.node(old.node) else {
        return "node-down";
    };
    match node.state {
        _ if node.store != old.store => "store-replaced",
        _ if node.incarnation != old.incarnation => "restarted",
        _ if node.has_ended(old) => "process-ended",
        NodeState::Down | NodeState::Removed => "node-down",
        // The primary requested a new epoch, or its store accepts no writes.
        _ => GAVE_UP,
    }
}

fn namespace(tables: &Tables, row: &ShardRow) -> String {
    let namespace = tables.namespace(row.namespace);
    namespace.map_or_else(String::new, |namespace| namespace.name.clone())
}

fn index(tables: &Tables, shard: ShardId, row: &ShardRow) -> u32 {
    let namespace = tables.namespace(row.namespace);
    let index = namespace.and_then(|namespace| namespace.shard_ids().position(|id| id == shard));
    index.unwrap_or_default() as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ids::{ClientId, LogPosition, RequestId, Sequence, StoreId};
    use understudy_protocol::tables::{
        Command, CommandResponse, Envelope, NamespaceSettings, Registration, RowChange, RowOp,
    };

    /// Tables with a history that follows them. Each command takes 10 ms.
    #[derive(Default)]
    struct Fixture {
        tables: Tables,
        history: History,
    }

    impl Fixture {
        fn run(&mut self, command: Command) -> CommandResponse {
            let index = self.tables.applied() + 1;
            let id = RequestId {
                client: ClientId::from_parts(1, 0),
                sequence: Sequence(index),
            };
            let applied = self.tables.apply(index, &Envelope { id, command });
            self.history.follow(&self.tables, 10 * index);
            self.history.log_events();
            applied.response.unwrap()
        }

        fn register(&mut self, n: u64) -> ProcessId {
            self.run(Command::RegisterNode(Registration {
                name: format!("n{n}"),
                store: StoreId(n.into()),
                ..Registration::default()
            }));
            self.tables.node(NodeId(n)).unwrap().process()
        }

        fn change_all_shards(&mut self, op: RowOp) {
            let rows = self.tables.shards().iter();
            let changes = rows.map(|(shard, row)| RowChange {
                shard: *shard,
                revision: row.revision,
                op: op.clone(),
            });
            let response = self.run(Command::ChangeRows(changes.collect()));
            assert!(
                matches!(response, CommandResponse::Entries { refused: None, .. }),
                "{response:?}"
            );
        }
    }

    /// Returns the log of a manager while node 1, the primary of all shards, is killed and replaced by node 2.
    fn log_of_a_killed_node(shards: u32, state: NodeState) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let format = tracing_subscriber::fmt().with_ansi(false).without_time();
        let format = format.with_target(false).with_level(false);
        let subscriber = format
            .with_writer(Arc::new(file.reopen().unwrap()))
            .finish();
        let _guard = tracing::subscriber::set_default(subscriber);

        let mut fixture = Fixture::default();
        let [old, new, third] = [1, 2, 3].map(|n| fixture.register(n));
        fixture.run(Command::CreateNamespace {
            name: "main".to_string(),
            shards,
            settings: NamespaceSettings::default(),
        });
        fixture.change_all_shards(RowOp::Place {
            primary: old,
            secondaries: vec![new.copy(), third.copy()],
        });
        // Everything up to here was replayed at the start.
        fixture.history.log = Some(EventLog::default());
        fixture.run(Command::SetNodeState {
            node: old.node,
            revision: fixture.tables.node(old.node).unwrap().revision,
            state,
        });
        let (epoch, preferred) = (Epoch(2), None);
        fixture.change_all_shards(RowOp::BeginFailover { epoch, preferred });
        fixture.change_all_shards(RowOp::Promote {
            epoch,
            promoted: new,
            last: LogPosition::ZERO,
            sealed: [new.copy(), third.copy()].into(),
            caught_up: Default::default(),
        });
        fixture.history.log_summaries();
        let log = std::fs::read_to_string(file.path()).unwrap();
        log.lines().map(|line| line.trim().to_string()).collect()
    }

    #[test]
    fn the_log_explains_a_failover_and_summarises_a_large_one() {
        let log = log_of_a_killed_node(1, NodeState::Suspect);
        assert!(log[1].ends_with(r#"reason="node-silent""#), "{log:#?}");

        let log = log_of_a_killed_node(1, NodeState::Down);
        assert_eq!(log.len(), 3, "{log:#?}");
        let down = r#"membership: node is down: its heartbeats have stopped node=1 name="n1""#;
        assert!(log[0].starts_with(down), "{log:#?}");
        let shard = r#"namespace="main" index=0 shard=1 old_primary=1"#;
        let why = r#"epoch=2 reason="node-down""#;
        assert_eq!(log[1], format!("failover: started {shard} {why}"));
        let completed = "failover: completed, new primary promoted";
        assert_eq!(
            log[2],
            format!("{completed} {shard} new_primary=2 {why} took_ms=10")
        );

        // The node's line, 32 shards with a line each, and a summary for each phase.
        let log = log_of_a_killed_node(100, NodeState::Down);
        assert_eq!(log.len(), 35, "{log:#?}");
        assert!(log[33].contains("count=68 old_primary=1"), "{log:#?}");
        let summary =
            r#"count=100 old_primary=1 new_primaries={2} reason="node-down" took_ms_max=10"#;
        assert!(
            log[34].starts_with(completed) && log[34].contains(summary),
            "{log:#?}"
        );
    }

    #[test]
    fn the_growth_of_a_deleted_namespace_is_forgotten() {
        let mut fixture = Fixture::default();
        let name = || "main".to_string();
        fixture.run(Command::CreateNamespace {
            name: name(),
            shards: 1,
            settings: NamespaceSettings::default(),
        });
        let growth = Growth {
            first_shard: ShardId(2),
            shards: 2,
        };
        fixture.history.growths.insert(name(), growth);
        fixture.run(Command::DeleteNamespace { name: name() });
        assert!(fixture.history.growths.is_empty());
    }

    fn info(shard: u64, epoch: u64, at_ms: u64) -> FailoverInfo {
        FailoverInfo {
            shard,
            epoch,
            at_ms,
            ..FailoverInfo::default()
        }
    }

    #[test]
    fn a_starting_manager_merges_the_history_of_another() {
        let mut history = History {
            complete_since_ms: 500,
            past: [info(1, 4, 510)].into(),
            ..History::default()
        };
        let other = |complete_since_ms| ListFailoversResponse {
            failovers: vec![info(1, 4, 505), info(2, 2, 300), info(1, 3, 200)],
            complete_since_ms,
        };
        assert!(!history.merge(other(600)), "it started later");
        assert!(history.merge(other(100)));
        assert_eq!(history.complete_since_ms, 100);
        let expected = [info(1, 3, 200), info(2, 2, 300), info(1, 4, 505)];
        assert_eq!(history.past, expected);
    }

    #[test]
    fn the_oldest_failovers_are_evicted() {
        let mut history = History::default();
        let many = FAILOVERS_KEPT as u64 + 5;
        history.past = (1..=many).map(|at| info(at, 2, at)).collect();
        history.forget_oldest();
        assert_eq!(history.past.len(), FAILOVERS_KEPT);
        assert_eq!(history.past[0].at_ms, 6);
    }
}
