//! The subjects, which are the individual measurements, and their order within a round.

use crate::etcd_loads::Load;
use crate::etcd_ranges::Read;
use crate::payments::ACCOUNTS;
use crate::transfers::Transfers;
use crate::{etcd_clients as etcd, redis, understudy};

/// One measurement: a system, an operation and a number of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subject {
    Understudy {
        clients: usize,
        in_flight: usize,
        op: understudy::Op,
    },
    /// Puts of large values by `CLIENTS` clients into a new cluster.
    UnderstudyLarge {
        value_kib: usize,
    },
    /// Puts by `CLIENTS` clients into a new cluster that holds this many objects.
    UnderstudyLoaded {
        keys: u64,
    },
    Redis {
        clients: usize,
        op: redis::Op,
    },
    /// Pipelined writes on one connection.
    RedisPipeline {
        in_flight: usize,
    },
    Etcd {
        clients: usize,
        op: etcd::Op,
    },
    /// A load over the etcd API, with the same clients for both systems.
    EtcdApi(Server, Load),
    /// Payments by `CLIENTS` clients in a new cluster.
    Payments(Ledger),
    /// Transfers by `CLIENTS` clients in a new cluster.
    Transfers(Bank, Transfers),
    /// Puts by Understudy's own client into the namespace that backs the etcd API.
    Native,
    /// Lazy puts by `CLIENTS` clients to the minimal server, which shows the lowest cost of a replicated put.
    Minimal,
    /// Sequential writes and syncs to a file, without a server.
    Writer {
        value_kib: usize,
    },
}

impl Subject {
    pub fn measures_understudy(self) -> bool {
        matches!(
            self,
            Subject::Understudy { .. }
                | Subject::UnderstudyLarge { .. }
                | Subject::UnderstudyLoaded { .. }
                | Subject::EtcdApi(Server::Understudy, _)
                | Subject::Payments(Ledger::Understudy)
                | Subject::Transfers(Bank::Understudy { .. }, _)
                | Subject::Native
        )
    }

    pub fn measures_postgres(self) -> bool {
        matches!(
            self,
            Subject::Payments(Ledger::Postgres) | Subject::Transfers(Bank::Postgres, _)
        )
    }
}

/// The system that serves the etcd API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Server {
    Understudy,
    Etcd,
}

/// The system that keeps the accounts of payments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ledger {
    Understudy,
    Postgres,
    Redis,
}

/// The system that keeps the accounts of transfers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bank {
    Understudy { shards: u32 },
    Postgres,
    Redis,
}

pub const SHARDED: Bank = Bank::Understudy { shards: 16 };
pub const ONE_SHARD: Bank = Bank::Understudy { shards: 1 };

pub const NO_FEE: Transfers = Transfers {
    accounts: ACCOUNTS,
    fee: 0,
};
pub const WITH_FEE: Transfers = Transfers { fee: 1, ..NO_FEE };
pub const MANY_ACCOUNTS: Transfers = Transfers {
    accounts: 1_000_000,
    fee: 0,
};
/// So few accounts that most transfers wait for a lock.
pub const HOT_ACCOUNTS: Transfers = Transfers {
    accounts: 10,
    fee: 0,
};

/// The default number of clients. Each has one request in flight.
pub const CLIENTS: usize = 64;

const fn understudy(clients: usize, in_flight: usize, op: understudy::Op) -> Subject {
    Subject::Understudy {
        clients,
        in_flight,
        op,
    }
}

const fn redis(clients: usize, op: redis::Op) -> Subject {
    Subject::Redis { clients, op }
}

const fn etcd(clients: usize, op: etcd::Op) -> Subject {
    Subject::Etcd { clients, op }
}

/// Returns the subject that runs `load` against Understudy's etcd API.
pub const fn ours(load: Load) -> Subject {
    Subject::EtcdApi(Server::Understudy, load)
}

/// Returns the subject that runs `load` against etcd.
pub const fn theirs(load: Load) -> Subject {
    Subject::EtcdApi(Server::Etcd, load)
}

pub const PUTS: Load = Load::Calls(etcd::Op::Put);
pub const GETS: Load = Load::Calls(etcd::Op::Get);

pub const LAZY: Subject = understudy(CLIENTS, 1, understudy::Op::Put);
pub const LAZY_OF_FEW: Subject = understudy(4, CLIENTS / 4, understudy::Op::Put);
pub const LAZY_OF_MANY: Subject = understudy(2_000, 1, understudy::Op::Put);
pub const LAZY_ALONE: Subject = understudy(1, 1, understudy::Op::Put);
pub const IN_SYNC: Subject = understudy(CLIENTS, 1, understudy::Op::PutEverywhere);
pub const IN_SYNC_ALONE: Subject = understudy(1, 1, understudy::Op::PutEverywhere);
pub const UNARY: Subject = understudy(CLIENTS, 1, understudy::Op::UnaryPut);
pub const EXPIRING: Subject = understudy(CLIENTS, 1, understudy::Op::ExpiringPut);
pub const TRANSACTION: Subject = understudy(CLIENTS, 1, understudy::Op::Transaction);
pub const READ: Subject = understudy(CLIENTS, 1, understudy::Op::Get);
pub const LAZY_16: Subject = Subject::UnderstudyLarge { value_kib: 16 };
pub const LAZY_256: Subject = Subject::UnderstudyLarge { value_kib: 256 };
pub const LAZY_MILLION: Subject = Subject::UnderstudyLoaded { keys: 1_000_000 };
pub const REDIS_SET: Subject = redis(CLIENTS, redis::Op::Set);
pub const REDIS_ALONE: Subject = redis(1, redis::Op::Set);
pub const REDIS_WAIT: Subject = redis(CLIENTS, redis::Op::SetEverywhere);
pub const REDIS_GET: Subject = redis(CLIENTS, redis::Op::Get);
pub const REDIS_PIPELINE: Subject = Subject::RedisPipeline { in_flight: CLIENTS };
pub const ETCD_PUT: Subject = etcd(CLIENTS, etcd::Op::Put);
pub const ETCD_ALONE: Subject = etcd(1, etcd::Op::Put);
pub const ETCD_GET: Subject = etcd(CLIENTS, etcd::Op::Get);
pub const WRITER_16: Subject = Subject::Writer { value_kib: 16 };
pub const WRITER_256: Subject = Subject::Writer { value_kib: 256 };

/// The order of measurement. Compared subjects are close together, with as few system starts as that allows. `LAZY` comes directly after a
/// start, so that its byte counts exclude compaction.
pub const ORDER: [Subject; 76] = [
    ETCD_PUT,
    REDIS_SET,
    LAZY,
    UNARY,
    EXPIRING,
    TRANSACTION,
    Subject::Minimal,
    LAZY_OF_FEW,
    IN_SYNC,
    REDIS_PIPELINE,
    REDIS_WAIT,
    REDIS_GET,
    REDIS_ALONE,
    LAZY_ALONE,
    IN_SYNC_ALONE,
    READ,
    LAZY_OF_MANY,
    ETCD_GET,
    ETCD_ALONE,
    Subject::Payments(Ledger::Postgres),
    Subject::Payments(Ledger::Understudy),
    Subject::Payments(Ledger::Redis),
    Subject::Transfers(ONE_SHARD, NO_FEE),
    Subject::Transfers(Bank::Redis, NO_FEE),
    Subject::Transfers(Bank::Postgres, NO_FEE),
    Subject::Transfers(SHARDED, NO_FEE),
    Subject::Transfers(SHARDED, WITH_FEE),
    Subject::Transfers(Bank::Postgres, WITH_FEE),
    Subject::Transfers(Bank::Redis, WITH_FEE),
    Subject::Transfers(ONE_SHARD, WITH_FEE),
    Subject::Transfers(Bank::Postgres, HOT_ACCOUNTS),
    Subject::Transfers(SHARDED, HOT_ACCOUNTS),
    Subject::Transfers(Bank::Redis, HOT_ACCOUNTS),
    Subject::Transfers(Bank::Redis, MANY_ACCOUNTS),
    Subject::Transfers(ONE_SHARD, MANY_ACCOUNTS),
    Subject::Transfers(Bank::Postgres, MANY_ACCOUNTS),
    LAZY_MILLION,
    WRITER_16,
    LAZY_16,
    WRITER_256,
    LAZY_256,
    theirs(PUTS),
    theirs(GETS),
    theirs(Load::WatchDelay),
    theirs(Load::Failover),
    Subject::Native,
    ours(PUTS),
    ours(GETS),
    ours(Load::WatchDelay),
    ours(Load::Failover),
    theirs(Load::Leases),
    ours(Load::Leases),
    theirs(Load::Watches),
    ours(Load::Watches),
    theirs(Load::List),
    ours(Load::List),
    theirs(Load::Read(Read::FirstKey)),
    ours(Load::Read(Read::FirstKey)),
    theirs(Load::Read(Read::Page)),
    ours(Load::Read(Read::Page)),
    theirs(Load::Read(Read::Count)),
    ours(Load::Read(Read::Count)),
    theirs(Load::Read(Read::KeysOnly)),
    ours(Load::Read(Read::KeysOnly)),
    theirs(Load::Read(Read::LastKey)),
    ours(Load::Read(Read::LastKey)),
    theirs(Load::Read(Read::NewestKey)),
    ours(Load::Read(Read::NewestKey)),
    theirs(Load::Read(Read::OldKey)),
    ours(Load::Read(Read::OldKey)),
    theirs(Load::Read(Read::OldPage)),
    ours(Load::Read(Read::OldPage)),
    theirs(Load::Read(Read::FirstKeyInTransaction)),
    ours(Load::Read(Read::FirstKeyInTransaction)),
    theirs(Load::DeletePrefix),
    ours(Load::DeletePrefix),
];
