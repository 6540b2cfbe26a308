//! Generates random sequences of calls as transcript lines. Each sequence has its own keys and leases, so that many can
//! run at once.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use understudy_etcd::messages::etcdserverpb::WatchCreateRequest;

pub const CALLS: usize = 10;
pub const KEYS: [&str; 4] = ["a", "b", "c", "d"];

pub enum Step {
    Call(String),
    /// A watch, which starts at the named write's revision if there is one.
    Watch(WatchCreateRequest, Option<String>),
}

pub struct Sequence {
    seed: u64,
    random: ChaCha8Rng,
}

impl Sequence {
    pub fn new(seed: u64) -> Sequence {
        let random = ChaCha8Rng::seed_from_u64(seed);
        Sequence { seed, random }
    }

    /// Picks one of three clients and its next step. `writes` is the number of writes so far.
    pub fn next(&mut self, writes: usize) -> (usize, Step) {
        let client = self.below(3);
        let call = match self.below(20) {
            0..=4 => self.put(),
            5 | 6 => self.delete(),
            7..=9 => self.get(writes),
            10..=13 => self.txn(writes, 2),
            14 => format!("grant {} {}", self.lease(), 900 + self.below(3)),
            15 => format!("revoke {}", self.lease()),
            16 => format!("{} {}", self.one_of(&["lease", "renew"]), self.lease()),
            _ => return (client, self.watch(writes)),
        };
        (client, Step::Call(call))
    }

    /// Returns setup calls, so that most later calls find a lease and keys.
    pub fn first_calls(&self) -> [String; 2] {
        let (seed, lease) = (self.seed, self.seed * 2 + 1);
        [
            format!("grant {lease} 900"),
            format!("txn ? put {seed}/c 1; put {seed}/b 2 lease={lease}"),
        ]
    }

    /// Returns final calls that put each key and then delete all, so that every watch ends with one of these events.
    pub fn last_calls(&self) -> [String; 2] {
        let seed = self.seed;
        let puts = KEYS.map(|key| format!("put {seed}/{key} last prev=yes"));
        [
            format!("txn ? {}", puts.join("; ")),
            format!("delete {seed}/ {seed}0"),
        ]
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.random_range(0..bound as u32) as usize
    }

    fn one_of(&mut self, words: &[&'static str]) -> &'static str {
        words[self.below(words.len())]
    }

    fn sometimes(&mut self, option: impl FnOnce(&mut Sequence) -> String) -> String {
        match self.below(4) {
            0 => format!(" {}", option(self)),
            _ => String::new(),
        }
    }

    fn key(&mut self) -> String {
        let key = self.one_of(&KEYS);
        format!("{}/{key}", self.seed)
    }

    /// Returns one key or a range, which may be empty.
    fn keys(&mut self) -> String {
        match self.below(4) {
            0 => format!("{0}/ {0}0", self.seed),
            1 => format!("{} {}", self.key(), self.key()),
            _ => self.key(),
        }
    }

    /// Returns a lease id, mostly the one that was granted first.
    fn lease(&mut self) -> u64 {
        self.seed * 2 + 1 + u64::from(self.below(3) == 0)
    }

    /// Returns the revision of an earlier write, or one that never exists.
    fn revision(&mut self, writes: usize) -> String {
        format!("r{}", 1 + self.below(writes + 1))
    }

    fn put(&mut self) -> String {
        let put = format!("put {} {}", self.key(), self.one_of(&["1", "2", "-"]));
        let keep = match self.below(12) {
            0 => " keep=value",
            1 => " keep=lease",
            _ => "",
        };
        put + keep
            + &self.sometimes(|this| format!("lease={}", this.lease()))
            + self.one_of(&["", " prev=yes"])
    }

    fn delete(&mut self) -> String {
        format!("delete {}{}", self.keys(), self.one_of(&["", " prev=yes"]))
    }

    fn get(&mut self, writes: usize) -> String {
        let bounds = ["min-mod", "max-mod", "min-create", "max-create"];
        let options = [
            self.sometimes(|this| format!("limit={}", this.below(3))),
            self.sometimes(|this| format!("at={}", this.revision(writes))),
            self.sometimes(|this| format!("order={}", this.one_of(&["up", "down"]))),
            self.sometimes(|this| {
                format!("by={}", this.one_of(&["version", "create", "mod", "value"]))
            }),
            self.sometimes(|this| format!("only={}", this.one_of(&["keys", "count"]))),
            self.sometimes(|this| format!("{}={}", this.one_of(&bounds), this.revision(writes))),
        ];
        format!("get {}{}", self.keys(), options.concat())
    }

    fn comparison(&mut self, writes: usize) -> String {
        let target = self.one_of(&["version", "create", "mod", "value", "lease"]);
        let to = match target {
            "create" | "mod" if self.below(3) > 0 => self.revision(writes),
            // Revision 2 belongs to whichever sequence writes first.
            "create" | "mod" => (self.below(3) % 2).to_string(),
            "lease" if self.below(2) > 0 => self.lease().to_string(),
            _ => self.below(3).to_string(),
        };
        format!(
            "{target} {} {} {to}",
            self.keys(),
            self.one_of(&["=", "!", "<", ">"])
        )
    }

    fn txn(&mut self, writes: usize, depth: usize) -> String {
        let comparisons: Vec<String> = (0..self.below(3))
            .map(|_| self.comparison(writes))
            .collect();
        let (success, failure) = (self.branch(writes, depth), self.branch(writes, depth));
        format!("txn {} ? {success} : {failure}", comparisons.join(", "))
    }

    fn branch(&mut self, writes: usize, depth: usize) -> String {
        let ops = (0..self.below(4)).map(|_| match self.below(7) {
            0 | 1 => self.put(),
            2 => self.delete(),
            3 if depth > 0 => format!("({})", self.txn(writes, depth - 1)),
            _ => self.get(writes),
        });
        ops.collect::<Vec<_>>().join("; ")
    }

    fn watch(&mut self, writes: usize) -> Step {
        let (seed, key) = (self.seed, self.key());
        let range_end = match self.below(2) {
            0 => String::new(),
            _ => format!("{seed}0"),
        };
        let watch = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: self.below(2) == 0,
            filters: [0, 1].get(self.below(6)).copied().into_iter().collect(),
            ..WatchCreateRequest::default()
        };
        let from = (self.below(3) == 0).then(|| format!("r{}", 1 + self.below(writes)));
        Step::Watch(watch, from)
    }
}
