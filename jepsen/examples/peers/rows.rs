//! The rows of the result table. A row compares several subjects by several figures. The documentation refers to rows by their numbers.

use crate::cases::{Case, Idle};
use crate::etcd_clients::Op as EtcdOp;
use crate::etcd_loads::Load as EtcdLoad;
use crate::etcd_ranges::Read;
use crate::figures::*;
use crate::payments::{ACCOUNTS, Payments};
use crate::redis::{Load as RedisLoad, Op as RedisOp};
use crate::subjects::Subject::{Etcd, Postgres, Redis, Understudy};
use crate::subjects::{CLIENTS, Load, Subject};
use crate::understudy::Op;

pub struct Row {
    pub number: u8,
    pub title: String,
    /// The labelled subjects. The first is the reference for the ratios.
    pub lines: Vec<(&'static str, Subject)>,
    pub figures: &'static [Figure],
}

/// Selects every figure that the first subject reports.
pub const ALL: &[Figure] = &[];
const SPEED: &[Figure] = &[PER_SECOND, P50, P99, SERVER_CPU, CLIENT_CPU];
/// The speed of moving money, and the counts that explain it.
const LEDGER: &[Figure] = &[
    PER_SECOND, P50, P99, SERVER_CPU, SYNCS, SEGMENTS, SENT, ON_DISK,
];
/// The figures of a load that does not saturate the servers.
const COST: &[Figure] = &[PER_SECOND, P50, P99, SERVER_SHARE, MEMORY];
const LARGE_VALUES: &[Figure] = &[
    DISK_RATE,
    VALUE_RATE,
    SERVER_CPU,
    MAINTENANCE_SHARE,
    NODE_MEMORY,
];
const MANY_KEYS: &[Figure] = &[
    PER_SECOND,
    P50,
    P99,
    SERVER_CPU,
    MAINTENANCE_SHARE,
    ON_DISK,
    NODE_MEMORY,
];
const FAIRNESS: &[Figure] = &[PER_SECOND, P50, P99, FEWEST_OF_CLIENT, MOST_OF_CLIENT];
const BATCHING: &[Figure] = &[PER_SECOND, P50, P99, REQUESTS, SEGMENTS];
const LIST: &[Figure] = &[ELAPSED, P50, P99, SERVER_SHARE, MEMORY];
const BYTES: &[Figure] = &[SENT, STORED, ON_DISK];

const LAZY: Subject = calls(Op::Put, CLIENTS);
const REDIS_SET: Subject = redis(RedisOp::Set, CLIENTS);
const ETCD_PUT: Subject = etcd(EtcdOp::Put, CLIENTS);

/// Returns all rows, in the order of their numbers.
pub fn all() -> Vec<Row> {
    let groups = [puts_and_reads(), etcd_api(), money(), cases()];
    let mut rows: Vec<Row> = groups.into_iter().flatten().collect();
    rows.sort_by_key(|row| row.number);
    rows
}

fn puts_and_reads() -> Vec<Row> {
    let large = |kib: usize| {
        row(9, format!("values of {kib} KiB, 64 clients"), LARGE_VALUES)
            .line("understudy, lazy", Understudy(Load::LargeValues(kib << 10)))
            .line("one writer", Subject::Writer(kib << 10))
    };
    let few_clients = Understudy(Load::Calls(Op::Put, 4, CLIENTS / 4));
    let redis_wait = redis(RedisOp::SetEverywhere, CLIENTS);
    vec![
        row(1, "puts of 256 B, 64 clients with one request each", SPEED)
            .line("understudy, lazy", LAZY)
            .line("redis, fsync always", REDIS_SET)
            .line("etcd", ETCD_PUT),
        row(2, "puts of 256 B, 64 requests over few connections", SPEED)
            .line("understudy, lazy, 4 clients x 16", few_clients)
            .line("redis, fsync always, 1 x 64", Redis(RedisLoad::Pipeline)),
        row(3, "puts of 256 B on three disks, 64 clients", SPEED)
            .line("understudy, in_sync", calls(Op::PutEverywhere, CLIENTS))
            .line("redis, fsync always, WAIT 2", redis_wait)
            .line("etcd, on two of three disks", ETCD_PUT),
        row(4, "reads of 256 B, 64 clients", SPEED)
            .line("understudy, at the primary", calls(Op::Get, CLIENTS))
            .line("etcd, linearizable", etcd(EtcdOp::Get, CLIENTS))
            .line("redis, GET", redis(RedisOp::Get, CLIENTS)),
        row(5, "one client alone, one disk", SPEED)
            .line("understudy, lazy", calls(Op::Put, 1))
            .line("redis, fsync always", redis(RedisOp::Set, 1)),
        row(5, "one client alone, several disks", SPEED)
            .line("understudy, in_sync", calls(Op::PutEverywhere, 1))
            .line("etcd", etcd(EtcdOp::Put, 1)),
        row(6, "lazy puts beside a minimal server, 64 clients", SPEED)
            .line("understudy, lazy", LAZY)
            .line("minimal server", Subject::Minimal),
        row(7, "bytes of a put of 256 B, for each replica", BYTES)
            .line("understudy, lazy", LAZY)
            .line("redis, fsync always", REDIS_SET)
            .line("etcd", ETCD_PUT),
        row(8, "five puts in one transaction, 64 clients", SPEED)
            .line("5 puts of one shard", calls(Op::Transaction, CLIENTS))
            .line("1 put", LAZY),
        large(16),
        large(256),
        row(17, "lazy puts over many keys, 64 clients", MANY_KEYS)
            .line("the keys of --objects", Understudy(Load::ManyKeys))
            .line("10,000 keys", LAZY),
        row(20, "lazy puts as unary gRPC calls, 64 clients", SPEED)
            .line("one call for each put", calls(Op::UnaryPut, CLIENTS))
            .line("on the stream", LAZY),
        row(21, "lazy puts with a time to live, 64 clients", SPEED)
            .line("with a time to live", calls(Op::ExpiringPut, CLIENTS))
            .line("without", LAZY),
        row(28, "lazy puts of 256 B, 2,000 clients", BATCHING)
            .line("2,000 clients", calls(Op::Put, 2_000))
            .line("64 clients", LAZY),
    ]
}

/// Returns the rows in which the same etcd clients call both systems.
fn etcd_api() -> Vec<Row> {
    let both = |number, load, figures, title: &str| {
        row(number, format!("etcd's clients: {title}"), figures)
            .line("understudy", Understudy(Load::EtcdApi(load)))
            .line("etcd", Etcd(load))
    };
    let [puts, gets] = [EtcdOp::Put, EtcdOp::Get].map(|op| EtcdLoad::Calls(op, CLIENTS));
    let read = |read, title| {
        let title = format!("a large prefix, {title}");
        both(18, EtcdLoad::Read(read), ALL, &title)
    };
    vec![
        both(10, puts, SPEED, "puts of 256 B, 64 clients")
            .line("understudy, its own client", Understudy(Load::Native)),
        both(11, gets, SPEED, "linearizable gets of 256 B, 64 clients"),
        both(
            12,
            EtcdLoad::WatchDelay,
            &[PER_SECOND, P50, P99],
            "from a put to its event at each member, 64 clients that put",
        ),
        both(
            13,
            EtcdLoad::Failover,
            ALL,
            "from the leader's SIGKILL to the next acknowledged put",
        ),
        both(
            14,
            EtcdLoad::Leases,
            COST,
            "renewals of many leases, each every 3.3 s, 100 on a stream",
        ),
        both(
            15,
            EtcdLoad::Watches,
            COST,
            "events of many watches, 100 on a stream, 1,000 puts a second",
        ),
        both(
            16,
            EtcdLoad::List,
            LIST,
            "lists of many keys in pages of 500, 1,000 puts a second",
        ),
        read(Read::FirstKey, "limit 1"),
        read(Read::Page, "limit 500"),
        read(Read::Count, "the count"),
        read(Read::KeysOnly, "all keys without values"),
        read(Read::LastKey, "descending, limit 1"),
        read(Read::NewestKey, "the newest key by mod revision"),
        read(Read::OldKey, "one key at an older revision"),
        read(Read::OldPage, "limit 500 at an older revision"),
        read(Read::FirstKeyInTransaction, "limit 1 in a transaction"),
        both(18, EtcdLoad::DeletePrefix, ALL, "deleting a large prefix"),
    ]
}

fn money() -> Vec<Row> {
    let all_three = |number, load: Payments, shards, figures| {
        let title = format!("{load}, {shards} shard(s), three disks, 64 clients");
        let understudy = Understudy(Load::Payments(load, shards));
        let redis = Redis(RedisLoad::Payments(load));
        row(number, title, figures)
            .line("understudy, HTTP to any node", understudy)
            .line("postgresql, two standbys", Postgres(load))
            .line("redis, fsync always, WAITAOF", redis)
    };
    let transfers = |accounts, fee| Payments {
        accounts,
        has_payee: true,
        fee,
    };
    vec![
        all_three(19, Payments::DEBITS, 16, LEDGER),
        all_three(22, transfers(ACCOUNTS, 0), 16, LEDGER),
        // With so few accounts, most transfers wait for a lock.
        all_three(23, transfers(10, 0), 16, FAIRNESS),
        all_three(24, transfers(ACCOUNTS, 1), 16, LEDGER),
        all_three(25, transfers(ACCOUNTS, 1), 1, LEDGER),
        all_three(26, transfers(ACCOUNTS, 0), 1, LEDGER),
        all_three(27, transfers(1_000_000, 0), 1, LEDGER),
        all_three(29, transfers(1_000_000, 0), 16, LEDGER),
    ]
}

/// Returns the rows about costs that grow with the size of a cluster's contents.
fn cases() -> Vec<Row> {
    let case = |case| Understudy(Load::Case(case));
    let beside = |idle| case(Case::Beside(idle));
    vec![
        row(30, "a new cluster, idle and then with 64 writers", ALL)
            .line("understudy", beside(Idle::Nothing))
            .line("etcd, only idle", Subject::IdleEtcd)
            .line("redis, only idle", Redis(RedisLoad::Idle)),
        row(31, "the same with many shards, or many clients", ALL)
            .line("a new cluster", beside(Idle::Nothing))
            .line("many idle shards", beside(Idle::Shards))
            .line("many shards that get the puts", beside(Idle::WrittenShards))
            .line("many connected clients", beside(Idle::Clients)),
        row(32, "the same with the objects of --objects", ALL)
            .line("many objects", beside(Idle::Objects))
            .line("a new cluster", beside(Idle::Nothing)),
        row(33, "one client's puts beside watches of other keys", ALL)
            .line("1,000 watches", case(Case::Watches(1_000)))
            .line("none (aim: CPU ratio 1.1)", case(Case::Watches(0))),
        row(34, "setting one component of 1 kB", ALL)
            .line("of 1,000", case(Case::SetComponent(1_000)))
            .line("of 10", case(Case::SetComponent(10))),
        row(34, "appending 100 B to a value", ALL)
            .line("of about 900 kB", case(Case::AppendToLarge))
            .line("of at most 1 kB", case(Case::AppendToSmall)),
        row(35, "200 puts a second during scans of all objects", ALL)
            .line("understudy", case(Case::Scan)),
        row(36, "copying all objects to an empty node", ALL)
            .line("aim: 13 s CPU for 1,000,000", case(Case::Copy)),
        row(37, "a node's restart after SIGKILL under load", ALL)
            .line("aim: 3,000 ms", case(Case::Restart)),
        row(38, "a watch and a scan over HTTP, in all nodes", ALL)
            .line("256 shards", case(Case::FanOut(256)))
            .line("16 shards", case(Case::FanOut(16))),
        row(39, "1,000 puts a second while a fourth node joins", ALL)
            .line("256 shards", case(Case::Rebalancing)),
        row(40, "puts over HTTP while a namespace grows", ALL)
            .line("from one shard", case(Case::Growth)),
    ]
}

fn row(number: u8, title: impl Into<String>, figures: &'static [Figure]) -> Row {
    Row {
        number,
        title: title.into(),
        lines: Vec::new(),
        figures,
    }
}

impl Row {
    fn line(mut self, label: &'static str, subject: Subject) -> Row {
        self.lines.push((label, subject));
        self
    }
}

const fn calls(op: Op, clients: usize) -> Subject {
    Understudy(Load::Calls(op, clients, 1))
}

const fn redis(op: RedisOp, clients: usize) -> Subject {
    Redis(RedisLoad::Calls(op, clients))
}

const fn etcd(op: EtcdOp, clients: usize) -> Subject {
    Etcd(EtcdLoad::Calls(op, clients))
}

/// Returns the subjects of the rows, each once. They keep the order of the lines, so that compared subjects are measured close together.
pub fn subjects(rows: &[Row]) -> Vec<Subject> {
    let mut subjects = Vec::new();
    for (_, subject) in rows.iter().flat_map(|row| &row.lines) {
        if !subjects.contains(subject) {
            subjects.push(*subject);
        }
    }
    subjects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subject_of_a_row_is_measured_once_a_round() {
        let subjects = subjects(&all());
        for row in all() {
            for (name, subject) in row.lines {
                let times = subjects.iter().filter(|one| **one == subject).count();
                assert_eq!(times, 1, "{} {name}", row.number);
            }
        }
    }
}
