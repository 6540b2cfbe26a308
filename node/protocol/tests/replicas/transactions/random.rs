//! Runs transfers and reads among few accounts, with failovers and with messages that are lost, repeated and reordered.

use super::cluster::Cluster;
use super::requests::{add, add_no_result, at_least};
use understudy_protocol::outcome::Outcome;
use understudy_protocol::request::{Op, Request};
use understudy_protocol::shard::effect::Caller;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Each shard coordinates some of the transfers among these accounts.
const ACCOUNTS: [&str; 6] = ["a0", "b1", "c2", "d0", "e1", "f2"];
const TOTAL: i64 = 300;

struct Run {
    cluster: Cluster,
    seed: u64,
    draws: u64,
    /// Each transfer, with the callers of its attempts.
    transfers: Vec<(Request, Vec<Caller>)>,
    reads: Vec<Caller>,
}

impl Run {
    fn below(&mut self, limit: usize) -> usize {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) as usize % limit
    }

    fn step(&mut self) {
        let shard = self.below(3) as u32;
        match self.below(100) {
            0..7 => self.transfer(),
            7..10 => self.retry(),
            10..13 => self.reads.push(self.cluster.read(&ACCOUNTS)),
            13 => self.cluster.pause(shard),
            14 => self.cluster.pause_acks(shard),
            15..22 => self.cluster.resume(shard),
            22 => self.cluster.fail_over(shard),
            23..28 => self.cluster.wait(50),
            _ => self.move_message(),
        }
    }

    fn transfer(&mut self) {
        let from = ACCOUNTS[self.below(ACCOUNTS.len())];
        let (amount, payees) = (1 + self.below(30) as i64, 1 + self.below(2) as i64);
        let mut ops = vec![add(from, -amount * payees)];
        ops.extend(
            (0..payees).map(|_| add_no_result(ACCOUNTS[self.below(ACCOUNTS.len())], amount)),
        );
        let request = self
            .cluster
            .request(ops, vec![at_least(from, amount * payees)]);
        let caller = self.cluster.submit(&request);
        self.transfers.push((request, vec![caller]));
    }

    fn retry(&mut self) {
        let at = self.below(self.transfers.len() + 1);
        if let Some((request, callers)) = self.transfers.get_mut(at) {
            callers.push(self.cluster.submit(request));
        }
    }

    fn move_message(&mut self) {
        if self.cluster.in_flight.is_empty() {
            return;
        }
        let at = self.below(self.cluster.in_flight.len());
        let sent = self.cluster.in_flight.remove(at);
        match self.below(10) {
            0 => return,
            1 => self.cluster.in_flight.push(sent.clone()),
            _ => {}
        }
        self.cluster.deliver(sent);
    }

    /// Retries every transfer, and checks the responses and balances. Returns the number of successful reads.
    fn check(mut self) -> usize {
        let (cluster, seed) = (&mut self.cluster, self.seed);
        (0..3).for_each(|shard| cluster.resume(shard));
        cluster.settle();
        let mut expected = [100, 100, 100, 0, 0, 0];
        for (request, callers) in &self.transfers {
            let last = cluster.submit(request);
            cluster.run();
            let last = cluster.answer(last);
            for answer in callers.iter().flat_map(|it| &cluster.replies[it]) {
                let response = (&answer.outcome, answer.pair);
                assert_eq!(response, (&last.outcome, last.pair), "seed {seed}");
            }
            let is_applied = matches!(last.outcome, Outcome::Applied(_));
            for op in request.ops.iter().filter(|_| is_applied) {
                if let Op::Add { key, delta, .. } = op {
                    expected[usize::from(key[0] - b'a')] += delta;
                }
            }
        }
        cluster.settle();
        let balances = ACCOUNTS.map(|name| cluster.balance(name));
        assert_eq!(balances, expected, "seed {seed}");
        assert!((0..3).all(|shard| cluster.conflicts(shard).is_empty()));

        self.reads.retain(|it| cluster.reads[it].is_ok());
        for values in self.reads.iter().map(|it| cluster.values(*it)) {
            assert_eq!(values.iter().sum::<i64>(), TOTAL, "seed {seed}");
            assert!(values.iter().all(|it| *it >= 0), "seed {seed}");
        }
        self.reads.len()
    }
}

#[test]
fn each_transfer_runs_once_and_each_read_sees_the_total() {
    let reads = (0..200).map(|seed| {
        let mut run = Run {
            cluster: Cluster::new(),
            seed,
            draws: 0,
            transfers: Vec::new(),
            reads: Vec::new(),
        };
        (0..500).for_each(|_| run.step());
        run.check()
    });
    assert!(reads.sum::<usize>() > 500);
}
