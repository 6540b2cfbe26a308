//! The latest changes of primaries, as this manager saw them in the tables.
//!
//! They are in memory only. Every manager follows them, whether it leads or not, so a new leader lacks nothing that it saw; one
//! that starts asks the others for what came before. Nothing is decided by them.

use crate::raft::{Group, TablesView};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use understudy_ports::channels::Channels;
use understudy_ports::clock;
use understudy_ports::identity::{MemberId, ServerId};
use understudy_proto::limits::FAILOVERS_KEPT;
use understudy_proto::v1::cluster_client::ClusterClient;
use understudy_proto::v1::{FailoverInfo, ListFailoversRequest, ListFailoversResponse};
use understudy_proto::{Epoch, Incarnation, ProcessId, Revision, ShardId};
use understudy_protocol::tables::{Begun, Changed, NodeState, ShardRow, Tables};

/// How often the others are asked, and how long each may take.
const ATTEMPTS: u32 = 10;
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// The tables' clock is raised every second. Further behind, what is applied happened long ago.
const CLOCK_BEHIND_MS: u64 = 10_000;

/// Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Failovers {
    history: Arc<Mutex<History>>,
}

#[derive(Debug, Default)]
struct History {
    /// The changes of the tables up to this one are in. `None`: nothing was looked at yet.
    seen: Option<Revision>,
    shards: BTreeMap<ShardId, ObservedShard>,
    /// The oldest first, each shard and epoch once.
    past: VecDeque<FailoverInfo>,
    complete_since_ms: u64,
}

/// A shard as it was last seen.
#[derive(Debug)]
struct ObservedShard {
    epoch: Epoch,
    primary: Option<ProcessId>,
    /// Since when a failover is under way, as far as that was seen, and why.
    begun: Option<(Option<u64>, &'static str)>,
}

impl Failovers {
    /// Follows the tables for as long as the process runs.
    pub async fn follow(self, group: Group, channels: Channels) {
        let mut recovered = group.recovered();
        // It fails when the group has stopped.
        if recovered.wait_for(|recovered| *recovered).await.is_err() {
            return;
        }
        let Ok(view) = group.stale() else { return };
        let mut revisions = view.revisions();
        self.look(&view);
        tokio::spawn(self.clone().ask_others(group, channels));
        let mut ended = std::pin::pin!(view.state_machine_ended());
        loop {
            tokio::select! {
                _ = revisions.changed() => self.look(&view),
                () = &mut ended => return,
            }
        }
    }

    fn look(&self, view: &TablesView) {
        let mut history = self.history.lock();
        view.look(|tables| history.follow(tables, clock::unix_ms()));
    }

    /// With all that the tables say by now.
    pub fn list(&self, view: &TablesView, asked: &ListFailoversRequest) -> ListFailoversResponse {
        self.look(view);
        let history = self.history.lock();
        let wanted =
            |info: &&FailoverInfo| asked.namespace.is_empty() || info.namespace == asked.namespace;
        let limit = match asked.limit {
            0 => FAILOVERS_KEPT,
            limit => limit as usize,
        };
        let latest = history.past.iter().rev().filter(wanted).take(limit);
        ListFailoversResponse {
            failovers: latest.cloned().collect(),
            complete_since_ms: history.complete_since_ms,
        }
    }

    /// What came before this process started, from a manager that has seen it.
    async fn ask_others(self, group: Group, channels: Channels) {
        let request = ListFailoversRequest {
            stale: true,
            ..ListFailoversRequest::default()
        };
        for _ in 0..ATTEMPTS {
            let mut has_news = false;
            let others = group.managers().into_iter();
            let others = others.filter(|manager| manager.id != group.id());
            for manager in others.filter(|manager| !manager.node.public_address.is_empty()) {
                let expected = ServerId::new(group.cluster(), MemberId::Manager(manager.id));
                let Ok(channel) = channels.get(&manager.node.public_address, expected) else {
                    continue;
                };
                let mut client = ClusterClient::new(channel);
                let asking = timeout(ANSWER_LIMIT, client.list_failovers(request.clone()));
                if let Ok(Ok(answer)) = asking.await {
                    has_news |= self.history.lock().take_in(answer.into_inner());
                }
            }
            // Only after all were asked: one that started just before this one knows little more.
            if has_news {
                return;
            }
            sleep(ANSWER_LIMIT).await;
        }
    }
}

impl History {
    fn follow(&mut self, tables: &Tables, now_ms: u64) {
        let at_ms = match tables.clock_ms() {
            clock if clock > 0 && now_ms.saturating_sub(clock) > CLOCK_BEHIND_MS => clock,
            _ => now_ms,
        };
        match self.seen.map(|seen| tables.changes_after(seen)) {
            Some(Ok(changes)) => {
                for change in changes {
                    match &change.what {
                        Changed::Shard(shard, row) => self.changed(tables, *shard, row, at_ms),
                        Changed::ShardDeleted(shard) => drop(self.shards.remove(shard)),
                        _ => {}
                    }
                }
            }
            // The first look, or some changes are gone: what each shard was is compared with what it is.
            first_or_gone => {
                if first_or_gone.is_none() {
                    self.complete_since_ms = at_ms;
                }
                self.shards
                    .retain(|shard, _| tables.shard(*shard).is_some());
                for (shard, row) in tables.shards() {
                    self.changed(tables, *shard, row, at_ms);
                }
            }
        }
        self.seen = Some(tables.revision());
    }

    fn changed(&mut self, tables: &Tables, shard: ShardId, row: &ShardRow, at_ms: u64) {
        let before = self.shards.get(&shard);
        let old = before.and_then(|known| known.primary);
        let seen = before.and_then(|known| known.begun);
        let begun = row.begun.zip(old.or(row.primary));
        let now = ObservedShard {
            epoch: row.epoch,
            primary: row.primary,
            // Of one that is begun again with a higher epoch the first moment counts.
            begun: begun.map(|(begun, old)| {
                let since = before.map(|_| at_ms);
                seen.unwrap_or((since, reason(tables, old, &begun)))
            }),
        };
        let moved = before.is_some_and(|known| known.epoch < row.epoch);
        // A restore names a process that never was, until the shard has its first primary.
        let was = old.filter(|old| old.incarnation > Incarnation::ZERO);
        if let (true, Some(old), Some(new)) = (moved, was, row.primary) {
            let why = match seen {
                Some((_, why)) if why != GAVE_UP => why,
                // By now the tables may say more.
                _ => why_gone(tables, old),
            };
            self.past.push_back(FailoverInfo {
                namespace: namespace(tables, row),
                index: index(tables, shard, row),
                shard: shard.0,
                epoch: row.epoch.0,
                from: old.node.0,
                to: new.node.0,
                reason: why.to_string(),
                at_ms,
                took_ms: seen.and_then(|(since, _)| Some(at_ms.saturating_sub(since?))),
            });
            self.forget_oldest();
        }
        self.shards.insert(shard, now);
    }

    /// False: the other manager has not seen more than this one.
    fn take_in(&mut self, other: ListFailoversResponse) -> bool {
        if other.complete_since_ms == 0 || other.complete_since_ms >= self.complete_since_ms {
            return false;
        }
        self.complete_since_ms = other.complete_since_ms;
        let key = |info: &FailoverInfo| (info.shard, info.epoch);
        let mut all: BTreeMap<_, _> = self.past.drain(..).map(|info| (key(&info), info)).collect();
        // It saw them as they happened.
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

const GAVE_UP: &str = "gave-up";

fn reason(tables: &Tables, old: ProcessId, begun: &Begun) -> &'static str {
    match (begun.forced, begun.preferred) {
        (Some(_), _) => "forced",
        (None, Some(_)) => "hand-over",
        (None, None) => why_gone(tables, old),
    }
}

/// What the tables say of a process that is to be primary no more.
fn why_gone(tables: &Tables, old: ProcessId) -> &'static str {
    let Some(node) = tables.node(old.node) else {
        return "node-down";
    };
    match node.state {
        _ if node.store != old.store => "store-replaced",
        _ if node.incarnation != old.incarnation => "restarted",
        _ if node.has_ended(old) => "process-ended",
        NodeState::Down | NodeState::Removed => "node-down",
        // It asked for a new epoch, or its store takes no writes.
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

    fn info(shard: u64, epoch: u64, at_ms: u64) -> FailoverInfo {
        FailoverInfo {
            shard,
            epoch,
            at_ms,
            ..FailoverInfo::default()
        }
    }

    #[test]
    fn a_manager_that_starts_takes_in_what_another_one_saw() {
        let mut history = History {
            complete_since_ms: 500,
            past: [info(1, 4, 510)].into(),
            ..History::default()
        };
        let other = |complete_since_ms| ListFailoversResponse {
            failovers: vec![info(1, 4, 505), info(2, 2, 300), info(1, 3, 200)],
            complete_since_ms,
        };
        assert!(!history.take_in(other(600)), "it started later");
        assert!(history.take_in(other(100)));
        assert_eq!(history.complete_since_ms, 100);
        let expected = [info(1, 3, 200), info(2, 2, 300), info(1, 4, 505)];
        assert_eq!(history.past, expected);
    }

    #[test]
    fn the_oldest_make_room() {
        let mut history = History::default();
        let many = FAILOVERS_KEPT as u64 + 5;
        history.past = (1..=many).map(|at| info(at, 2, at)).collect();
        history.forget_oldest();
        assert_eq!(history.past.len(), FAILOVERS_KEPT);
        assert_eq!(history.past[0].at_ms, 6);
    }
}
