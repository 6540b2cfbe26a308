//! The situation in which the clients use one `in_sync` namespace with transactions across shards. The seeds from
//! [`FIRST_SEED`] on have it, together with any other situation except a change of mode, an upgrade and a distribution. Among the
//! seeds of `growth`, only some do.

use super::event::Wake;
use super::growth::Growth;
use super::setup::Cluster;
use super::simulation::{POLL_US, Simulation};
use super::timeout::CONVERGE_US;
use super::workload::{Operation, Step, TransactionMix};
use crate::rng::SeededRng;
use understudy_proto::ShardId;
use understudy_protocol::invariants::TransactionCounts;
use understudy_protocol::transaction::{Layout, Stored, is_transaction_key};

pub const FIRST_SEED: u64 = 1_000_000_000;

/// The random stream of the nodes' choices. `Purpose` is released, and cannot gain a variant.
const STREAM: u64 = 1 << 20;

/// The number of transactions that each client runs at the end.
const PROBES: usize = 3;

/// The least that seeds must reach on average. The actual numbers are several times higher.
const APPLIED_PER_SEED_MIN: u64 = 10;
const SNAPSHOTS_PER_SEED_MIN: u64 = 1;

#[derive(Clone, Copy, Debug)]
pub struct Transactions {
    pub layout: Layout,
    pub mix: TransactionMix,
    /// The chance that a message between shards arrives once more, and its longest delay then.
    pub echo_permille: u32,
    pub echo_us_max: u64,
}

impl Transactions {
    pub fn is_enabled(seed: u64) -> bool {
        seed >= FIRST_SEED && (!Growth::is_enabled(seed) || Growth::has_transactions(seed))
    }

    /// Draws the situation, and gives the cluster the shards of its namespace.
    pub fn draw(rng: &mut SeededRng, cluster: &mut Cluster) -> Transactions {
        cluster.shards = *rng.pick(&[2, 3, 3, 4]);
        cluster.in_sync = [true; 2];
        Transactions {
            layout: Layout {
                first: ShardId(1),
                shards: cluster.shards,
            },
            mix: TransactionMix::draw(rng),
            echo_permille: *rng.pick(&[0, 30, 300]),
            echo_us_max: *rng.pick(&[40_000, 150_000, 3_000_000]),
        }
    }

    pub fn rng(seed: u64) -> SeededRng {
        SeededRng::new(seed, STREAM, 0)
    }
}

/// Reports seeds that ran too few transactions to prove anything.
pub fn coverage_gap(counts: TransactionCounts, seeds: u64) -> Option<String> {
    let (applied, snapshots) = (counts.applied, counts.snapshots);
    (applied < seeds * APPLIED_PER_SEED_MIN || snapshots < seeds * SNAPSHOTS_PER_SEED_MIN).then(
        || {
            format!(
                "only {applied} transactions and {snapshots} reads across shards in {seeds} seeds"
            )
        },
    )
}

impl Simulation {
    /// Reports an intent, a decision or a lock that remains at the shard's primary (I13).
    pub(super) fn unfinished_transaction(&self, shard: ShardId) -> Option<String> {
        self.env.world.transactions?;
        let mut objects = self.objects_of_primary(shard).into_iter();
        if let Some((_, object)) = objects.find(|(key, _)| is_transaction_key(key)) {
            let (position, stored) = (object.last.pair, Stored::of_object(&object));
            return Some(format!("shard {shard} still has {stored:?} of {position}"));
        }
        let primary = self.managers.tables().shard(shard)?.primary?;
        // Every lock and every attempt counts towards the load.
        let bytes = self
            .process_of(primary.node)?
            .replica(shard)?
            .load()
            .pending_bytes;
        (bytes > 0).then(|| {
            format!("shard {shard} still has locks, attempts or pending writes of {bytes} bytes")
        })
    }

    /// Makes all clients write the same keys of all shards at once, through different coordinators. Without faults, only a
    /// deadlock or starvation can make such a transaction fail (I13).
    pub(super) fn run_contended_probes(&mut self) -> Result<(), String> {
        let tags = Vec::from_iter((0..self.layout.shards).map(|shard| self.tag_of(shard)));
        for client in 0..self.clients.len() {
            let smallest = format!("coordinator{{{}}}", tags[client % tags.len()]);
            let keys = tags.iter().map(|tag| format!("{{{tag}}}contended"));
            let add = |key| Operation::Add {
                key,
                component: String::new(),
                delta: 1,
            };
            let probe = Step::Update {
                operations: keys.chain([smallest]).map(add).collect(),
                conditions: Vec::new(),
                copies: 0,
            };
            self.clients[client].probes.extend(vec![probe; PROBES]);
            self.env.wake_client(0, client, Wake::Next);
        }
        let deadline = self.env.now_us() + CONVERGE_US;
        while self.env.now_us() < deadline && !self.is_over() {
            self.run_for(POLL_US);
            if self.clients.iter().any(|it| it.probes_failed > 0) {
                break;
            }
            let mut clients = self.clients.iter();
            if clients.all(|it| it.probes.is_empty() && it.is_idle()) {
                return Ok(());
            }
        }
        Err("a transaction across shards does not complete, although no fault is left".to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::{SeedResult, TraceMode, seeds};

    #[test]
    fn seeds_with_transactions_are_clean_and_reach_every_kind_of_outcome() {
        const SEEDS: u64 = 12;
        let mut sum = TransactionCounts::default();
        for seed in FIRST_SEED..FIRST_SEED + SEEDS {
            let (report, counts) = Simulation::new(seed, None, TraceMode::Nothing).run_and_count();
            assert_eq!(report.result, SeedResult::Clean, "seed {seed}");
            sum += counts.transactions;
        }
        assert_eq!(coverage_gap(sum, SEEDS), None);
        assert!(sum.failed > 0 && sum.read_only > 0, "{sum:?}");
    }

    /// In the first seed, one step renews a lease, votes and hands the shard over. In the second, a compaction removes the
    /// outcome of a probe before its retry.
    #[test]
    fn a_brief_lease_and_a_compacted_outcome_are_no_violations() {
        for seed in [FIRST_SEED + 2_502, FIRST_SEED + 2_891] {
            let report = seeds::run(seed, TraceMode::Nothing);
            assert_eq!(report.result, SeedResult::Clean, "seed {seed}");
        }
    }

    #[test]
    fn a_damaged_primary_may_respond_to_a_read_in_the_step_of_its_hand_over() {
        let report = seeds::run(FIRST_SEED + 3_129, TraceMode::Nothing);
        assert_eq!(report.result, SeedResult::Clean);
    }

    #[test]
    fn a_draining_node_does_not_keep_an_isolated_primary() {
        let report = seeds::run(FIRST_SEED + 11_336, TraceMode::Nothing);
        assert_eq!(report.result, SeedResult::Clean);
    }

    #[test]
    fn coordinators_with_full_memory_do_not_refuse_each_other_for_ever() {
        for seed in [FIRST_SEED + 1_367, FIRST_SEED + 1_891] {
            let report = seeds::run(seed, TraceMode::Nothing);
            assert_eq!(report.result, SeedResult::Clean, "seed {seed}");
        }
    }

    #[test]
    fn a_seed_with_transactions_replays() {
        let hash = || seeds::run(FIRST_SEED + 1, TraceMode::Hash).hash;
        let first = hash();
        assert_ne!(first, 0, "the run panicked");
        assert_eq!(first, hash());
    }
}
