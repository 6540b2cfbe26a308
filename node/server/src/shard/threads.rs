//! Chooses the data thread of each local replica. A replica stays on its thread for as long as the process runs.
//!
//! The managers deal consecutive shards to the nodes in turn, so a node's shards have ids with a common stride. The id
//! modulo the number of threads would then use only some threads, or one.

use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use understudy_proto::{NamespaceId, NodeId, ShardId};

/// The replicas that the threads share equally. Secondaries are grouped by their primary's node, so that they are also
/// spread when that node fails and they take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    pub namespace: NamespaceId,
    pub primary: Option<NodeId>,
}

#[derive(Debug)]
pub(super) struct ShardThreads {
    count: usize,
    table: RwLock<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The thread of each replica that this process has held, and its group while the tables assign it to this node.
    replicas: FxHashMap<ShardId, (usize, Option<Group>)>,
    /// The number of replicas in each of `scopes`, by thread.
    loads: FxHashMap<(Scope, usize), usize>,
}

/// A set of replicas that are spread evenly over the threads.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Scope {
    Group(NamespaceId, Option<NodeId>),
    /// The replicas with this primary, in all namespaces.
    Primary(Option<NodeId>),
    All,
}

/// Returns the scopes in which a replica counts, from the narrowest to all replicas.
fn scopes(group: Group) -> [Scope; 3] {
    let Group { namespace, primary } = group;
    [
        Scope::Group(namespace, primary),
        Scope::Primary(primary),
        Scope::All,
    ]
}

impl ShardThreads {
    pub fn new(count: usize) -> ShardThreads {
        ShardThreads {
            count,
            table: RwLock::default(),
        }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the thread for the shard's commands. That thread refuses them if the node has no replica.
    #[inline]
    pub fn of(&self, shard: ShardId) -> usize {
        if self.count == 1 {
            return 0;
        }
        let table = self.table.read();
        table
            .replicas
            .get(&shard)
            .map_or_else(|| self.by_id(shard), |it| it.0)
    }

    /// Fixes the thread of a replica whose role is not known yet: one that is loaded at startup, or restored.
    pub fn pin(&self, shard: ShardId) -> usize {
        let mut table = self.table.write();
        table
            .replicas
            .entry(shard)
            .or_insert((self.by_id(shard), None))
            .0
    }

    /// Records a shard's new assignment, and returns its thread. `group` is `None` if this node needs no replica.
    pub fn assign(&self, shard: ShardId, group: Option<Group>) -> usize {
        let table = &mut *self.table.write();
        let (thread, old) = match (table.replicas.get(&shard), group) {
            (Some(known), _) => *known,
            (None, None) => return self.by_id(shard),
            (None, Some(group)) => {
                let load = |scope, thread| table.loads.get(&(scope, thread)).copied();
                let least =
                    (0..self.count).min_by_key(|thread| scopes(group).map(|it| load(it, *thread)));
                (least.expect("a node has a data thread"), None)
            }
        };
        for scope in old.into_iter().flat_map(scopes) {
            match table.loads.get_mut(&(scope, thread)) {
                Some(load @ 2..) => *load -= 1,
                _ => drop(table.loads.remove(&(scope, thread))),
            }
        }
        for scope in group.into_iter().flat_map(scopes) {
            *table.loads.entry((scope, thread)).or_default() += 1;
        }
        table.replicas.insert(shard, (thread, group));
        thread
    }

    /// Fibonacci hashing, which spreads the ids of any small stride almost equally.
    fn by_id(&self, shard: ShardId) -> usize {
        let fraction = shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((u128::from(fraction) * self.count as u128) >> 64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the difference between the most and the fewest of these shards on a thread.
    fn imbalance(threads: &ShardThreads, shards: impl Iterator<Item = u64>) -> usize {
        let mut counts = vec![0; threads.count()];
        shards.for_each(|shard| counts[threads.of(ShardId(shard))] += 1);
        counts.iter().max().unwrap() - counts.iter().min().unwrap()
    }

    #[test]
    fn threads_differ_by_at_most_one_primary_of_each_node() {
        for (nodes, count) in (3..=8).flat_map(|nodes| (1..=16).map(move |count| (nodes, count))) {
            let threads = ShardThreads::new(count);
            // Three namespaces of 64 shards. This node is node 0, and has three of every `nodes` shards.
            for shard in (0..192).filter(|shard| shard % nodes < 3) {
                let group = Group {
                    namespace: NamespaceId(shard / 64),
                    primary: Some(NodeId(shard % nodes)),
                };
                let thread = threads.assign(ShardId(shard), Some(group));
                assert_eq!(threads.of(ShardId(shard)), thread);
            }
            for (primary, ids) in
                (0..3).flat_map(|primary| [0..64, 128..192, 0..192].map(|ids| (primary, ids)))
            {
                let shards = ids.filter(|shard| shard % nodes == primary);
                assert!(
                    imbalance(&threads, shards) <= 1,
                    "{nodes} nodes, {count} threads"
                );
            }
        }
    }

    #[test]
    fn stored_replicas_are_spread_for_any_number_of_nodes_and_keep_their_threads() {
        for (nodes, count) in (2..=8).flat_map(|nodes| (2..=16).map(move |count| (nodes, count))) {
            let threads = ShardThreads::new(count);
            let shards = (0..16 * count as u64).map(|index| 1 + index * nodes);
            for shard in shards.clone().map(ShardId) {
                let thread = threads.pin(shard);
                let group = Group {
                    namespace: NamespaceId(1),
                    primary: None,
                };
                assert_eq!(
                    [Some(group), None].map(|group| threads.assign(shard, group)),
                    [thread; 2]
                );
            }
            assert!(
                imbalance(&threads, shards) <= 9,
                "{nodes} nodes, {count} threads"
            );
            assert!(threads.table.read().loads.is_empty());
        }
    }
}
