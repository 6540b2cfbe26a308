//! The rows of the result table. A row compares several subjects by several figures. A subject is one system under one
//! load, and a figure is a metric such as throughput. A round measures every subject once.

use crate::etcd_loads::Load;
use crate::etcd_ranges::Read;
use crate::figures::Figure;
use crate::subjects::*;
use crate::transfers::Transfers;

pub struct Row {
    pub number: u8,
    pub title: &'static str,
    /// The labelled subjects. The first is the reference for the ratios.
    pub lines: &'static [(&'static str, Subject)],
    pub figures: &'static [Figure],
}

const SPEED: &[Figure] = &[
    Figure::PerSecond,
    Figure::P50,
    Figure::P99,
    Figure::ServerCpu,
    Figure::ClientCpu,
];

/// The speed of moving money, and the counts that explain it.
const LEDGER: &[Figure] = &[
    Figure::PerSecond,
    Figure::P50,
    Figure::P99,
    Figure::ServerCpu,
    Figure::Syncs,
    Figure::Segments,
    Figure::Sent,
    Figure::OnDisk,
];

/// The figures of a load that does not saturate the servers.
const COST: &[Figure] = &[
    Figure::PerSecond,
    Figure::P50,
    Figure::P99,
    Figure::ServerShare,
    Figure::Memory,
];

const LARGE_VALUES: &[Figure] = &[
    Figure::DiskRate,
    Figure::ValueRate,
    Figure::ServerCpu,
    Figure::MaintenanceShare,
    Figure::NodeMemory,
];

/// The figures of a first read, and of its repetitions.
const READ_COST: &[Figure] = &[
    Figure::First,
    Figure::FirstServerCpu,
    Figure::P50,
    Figure::ServerCpu,
];

/// Returns the lines that run one load against both systems.
const fn side_by_side(load: Load) -> [(&'static str, Subject); 2] {
    [("understudy", ours(load)), ("etcd", theirs(load))]
}

/// Returns the lines that run these transfers in all systems.
const fn transfers(understudy: Bank, load: Transfers) -> [(&'static str, Subject); 3] {
    [
        (
            "understudy, HTTP to any node",
            Subject::Transfers(understudy, load),
        ),
        (
            "postgresql, two standbys",
            Subject::Transfers(Bank::Postgres, load),
        ),
        (
            "redis, fsync always, WAITAOF",
            Subject::Transfers(Bank::Redis, load),
        ),
    ]
}

pub const ROWS: &[Row] = &[
    Row {
        number: 1,
        title: "puts of 256 B, 64 clients with one request each",
        lines: &[
            ("understudy, lazy", LAZY),
            ("redis, fsync always", REDIS_SET),
            ("etcd", ETCD_PUT),
        ],
        figures: SPEED,
    },
    Row {
        number: 2,
        title: "puts of 256 B, 64 requests over few connections",
        lines: &[
            ("understudy, lazy, 4 clients x 16", LAZY_OF_FEW),
            ("redis, fsync always, 1 x 64", REDIS_PIPELINE),
        ],
        figures: SPEED,
    },
    Row {
        number: 3,
        title: "puts of 256 B on three disks, 64 clients",
        lines: &[
            ("understudy, in_sync", IN_SYNC),
            ("redis, fsync always, WAIT 2", REDIS_WAIT),
            ("etcd, on two of three disks", ETCD_PUT),
        ],
        figures: SPEED,
    },
    Row {
        number: 4,
        title: "reads of 256 B, 64 clients",
        lines: &[
            ("understudy, at the primary", READ),
            ("etcd, linearizable", ETCD_GET),
            ("redis, GET", REDIS_GET),
        ],
        figures: SPEED,
    },
    Row {
        number: 5,
        title: "one client alone, one disk",
        lines: &[
            ("understudy, lazy", LAZY_ALONE),
            ("redis, fsync always", REDIS_ALONE),
        ],
        figures: SPEED,
    },
    Row {
        number: 5,
        title: "one client alone, several disks",
        lines: &[("understudy, in_sync", IN_SYNC_ALONE), ("etcd", ETCD_ALONE)],
        figures: SPEED,
    },
    Row {
        number: 6,
        title: "lazy puts beside the least that three nodes must do, 64 clients",
        lines: &[
            ("understudy, lazy", LAZY),
            ("minimal server", Subject::Minimal),
        ],
        figures: SPEED,
    },
    Row {
        number: 7,
        title: "bytes of a put of 256 B, for each copy",
        lines: &[
            ("understudy, lazy", LAZY),
            ("redis, fsync always", REDIS_SET),
            ("etcd", ETCD_PUT),
        ],
        figures: &[Figure::Sent, Figure::Stored, Figure::OnDisk],
    },
    Row {
        number: 8,
        title: "five puts in one transaction, 64 clients",
        lines: &[("5 puts of one shard", TRANSACTION), ("1 put", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 9,
        title: "values of 16 KiB, 64 clients",
        lines: &[("understudy, lazy", LAZY_16), ("one writer", WRITER_16)],
        figures: LARGE_VALUES,
    },
    Row {
        number: 9,
        title: "values of 256 KiB, 64 clients",
        lines: &[("understudy, lazy", LAZY_256), ("one writer", WRITER_256)],
        figures: LARGE_VALUES,
    },
    Row {
        number: 10,
        title: "etcd's clients: puts of 256 B, 64 clients",
        lines: &[
            ("understudy", ours(PUTS)),
            ("etcd", theirs(PUTS)),
            ("understudy, its own client", Subject::Native),
        ],
        figures: SPEED,
    },
    Row {
        number: 11,
        title: "etcd's clients: linearizable gets of 256 B, 64 clients",
        lines: &side_by_side(GETS),
        figures: SPEED,
    },
    Row {
        number: 12,
        title: "etcd's clients: from a put to its event at each member, 64 clients that put",
        lines: &side_by_side(Load::WatchDelay),
        figures: &[Figure::PerSecond, Figure::P50, Figure::P99],
    },
    Row {
        number: 13,
        title: "etcd's clients: from the leader's SIGKILL to the next acknowledged put",
        lines: &side_by_side(Load::Failover),
        figures: &[Figure::Elapsed],
    },
    Row {
        number: 14,
        title: "etcd's clients: renewals of many leases, each every 3.3 s, 100 on a stream",
        lines: &side_by_side(Load::Leases),
        figures: COST,
    },
    Row {
        number: 15,
        title: "etcd's clients: events of many watches, 100 on a stream, 1,000 puts a second",
        lines: &side_by_side(Load::Watches),
        figures: COST,
    },
    Row {
        number: 16,
        title: "etcd's clients: lists of many keys in pages of 500, 1,000 puts a second",
        lines: &side_by_side(Load::List),
        figures: &[
            Figure::Elapsed,
            Figure::P50,
            Figure::P99,
            Figure::ServerShare,
            Figure::Memory,
        ],
    },
    Row {
        number: 17,
        title: "lazy puts of 256 B over many keys, 64 clients",
        lines: &[("1,000,000 keys", LAZY_MILLION), ("10,000 keys", LAZY)],
        figures: &[
            Figure::PerSecond,
            Figure::P50,
            Figure::P99,
            Figure::ServerCpu,
            Figure::MaintenanceShare,
            Figure::OnDisk,
            Figure::NodeMemory,
        ],
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 1",
        lines: &side_by_side(Load::Read(Read::FirstKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 500",
        lines: &side_by_side(Load::Read(Read::Page)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: the count",
        lines: &side_by_side(Load::Read(Read::Count)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: all keys without values",
        lines: &side_by_side(Load::Read(Read::KeysOnly)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: descending, limit 1",
        lines: &side_by_side(Load::Read(Read::LastKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: the newest key by mod revision",
        lines: &side_by_side(Load::Read(Read::NewestKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: one key at an older revision",
        lines: &side_by_side(Load::Read(Read::OldKey)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 500 at an older revision",
        lines: &side_by_side(Load::Read(Read::OldPage)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: limit 1 in a transaction",
        lines: &side_by_side(Load::Read(Read::FirstKeyInTransaction)),
        figures: READ_COST,
    },
    Row {
        number: 18,
        title: "etcd's clients, a large prefix: its deletion",
        lines: &side_by_side(Load::DeletePrefix),
        figures: &[Figure::Elapsed, Figure::ServerCpu],
    },
    Row {
        number: 19,
        title: "payments with an idempotency key on three disks, 64 clients",
        lines: &[
            (
                "understudy, HTTP to any node",
                Subject::Payments(Ledger::Understudy),
            ),
            (
                "postgresql, two standbys",
                Subject::Payments(Ledger::Postgres),
            ),
            (
                "redis, fsync always, WAITAOF",
                Subject::Payments(Ledger::Redis),
            ),
        ],
        figures: LEDGER,
    },
    Row {
        number: 20,
        title: "lazy puts of 256 B as unary gRPC calls, 64 clients",
        lines: &[("one call for each put", UNARY), ("on the stream", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 21,
        title: "lazy puts of 256 B with a time to live, 64 clients",
        lines: &[("with a time to live", EXPIRING), ("without", LAZY)],
        figures: SPEED,
    },
    Row {
        number: 22,
        title: "transfers among 10,000 accounts on three disks, 16 shards, 64 clients",
        lines: &transfers(SHARDED, NO_FEE),
        figures: LEDGER,
    },
    Row {
        number: 23,
        title: "transfers among 10 accounts on three disks, 64 clients",
        lines: &transfers(SHARDED, HOT_ACCOUNTS),
        figures: &[
            Figure::PerSecond,
            Figure::P50,
            Figure::P99,
            Figure::FewestOfClient,
            Figure::MostOfClient,
        ],
    },
    Row {
        number: 24,
        title: "transfers among 10,000 accounts with a fee account, 16 shards, 64 clients",
        lines: &transfers(SHARDED, WITH_FEE),
        figures: LEDGER,
    },
    Row {
        number: 25,
        title: "transfers among 10,000 accounts with a fee account, one shard, 64 clients",
        lines: &transfers(ONE_SHARD, WITH_FEE),
        figures: LEDGER,
    },
    Row {
        number: 26,
        title: "transfers among 10,000 accounts, one shard, 64 clients",
        lines: &transfers(ONE_SHARD, NO_FEE),
        figures: LEDGER,
    },
    Row {
        number: 27,
        title: "transfers among 1,000,000 accounts, one shard, 64 clients",
        lines: &transfers(ONE_SHARD, MANY_ACCOUNTS),
        figures: LEDGER,
    },
    Row {
        number: 28,
        title: "lazy puts of 256 B, 2,000 clients",
        lines: &[("2,000 clients", LAZY_OF_MANY), ("64 clients", LAZY)],
        figures: &[
            Figure::PerSecond,
            Figure::P50,
            Figure::P99,
            Figure::Requests,
            Figure::Segments,
        ],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subject_of_a_row_is_measured_once_a_round() {
        for row in ROWS {
            for (name, subject) in row.lines {
                let times = ORDER.iter().filter(|one| *one == subject).count();
                assert_eq!(times, 1, "{} {name}", row.number);
            }
        }
    }
}
