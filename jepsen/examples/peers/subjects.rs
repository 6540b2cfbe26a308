//! Everything that is measured, and the order in which a round does that.

use crate::etcd_loads::Load;
use crate::{etcd_clients as etcd, redis, understudy};

/// Who is asked what, and by how many clients at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subject {
    Understudy {
        clients: usize,
        in_flight: usize,
        what: understudy::What,
    },
    /// Puts of larger values, by as many clients, into a new cluster.
    UnderstudyLarge {
        value_kib: usize,
    },
    Redis {
        clients: usize,
        what: redis::What,
    },
    /// One connection with so many on the way.
    RedisPipeline {
        in_flight: usize,
    },
    Etcd {
        clients: usize,
        what: etcd::What,
    },
    /// By etcd's protocol, with the same clients.
    Spoken(Server, Load),
    /// Puts of Understudy's own client into the namespace of etcd's clients.
    Native,
    Echo,
    /// With syncs, without any server.
    Writer {
        value_kib: usize,
    },
}

/// Who answers etcd's protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Server {
    Understudy,
    Etcd,
}

/// Of a row that does not say otherwise, each with one request on the way.
pub const CLIENTS: usize = 64;

const fn understudy(clients: usize, in_flight: usize, what: understudy::What) -> Subject {
    Subject::Understudy {
        clients,
        in_flight,
        what,
    }
}

const fn redis(clients: usize, what: redis::What) -> Subject {
    Subject::Redis { clients, what }
}

const fn etcd(clients: usize, what: etcd::What) -> Subject {
    Subject::Etcd { clients, what }
}

pub const fn ours(load: Load) -> Subject {
    Subject::Spoken(Server::Understudy, load)
}

pub const fn theirs(load: Load) -> Subject {
    Subject::Spoken(Server::Etcd, load)
}

pub const PUTS: Load = Load::Calls(etcd::What::Put);
pub const GETS: Load = Load::Calls(etcd::What::Get);

pub const LAZY: Subject = understudy(CLIENTS, 1, understudy::What::Put);
pub const LAZY_OF_FEW: Subject = understudy(4, CLIENTS / 4, understudy::What::Put);
pub const LAZY_ALONE: Subject = understudy(1, 1, understudy::What::Put);
pub const IN_SYNC: Subject = understudy(CLIENTS, 1, understudy::What::PutEverywhere);
pub const IN_SYNC_ALONE: Subject = understudy(1, 1, understudy::What::PutEverywhere);
pub const TRANSACTION: Subject = understudy(CLIENTS, 1, understudy::What::Transaction);
pub const READ: Subject = understudy(CLIENTS, 1, understudy::What::Get);
pub const LAZY_16: Subject = Subject::UnderstudyLarge { value_kib: 16 };
pub const LAZY_256: Subject = Subject::UnderstudyLarge { value_kib: 256 };
pub const REDIS_SET: Subject = redis(CLIENTS, redis::What::Set);
pub const REDIS_ALONE: Subject = redis(1, redis::What::Set);
pub const REDIS_WAIT: Subject = redis(CLIENTS, redis::What::SetEverywhere);
pub const REDIS_GET: Subject = redis(CLIENTS, redis::What::Get);
pub const REDIS_PIPELINE: Subject = Subject::RedisPipeline { in_flight: CLIENTS };
pub const ETCD_PUT: Subject = etcd(CLIENTS, etcd::What::Put);
pub const ETCD_ALONE: Subject = etcd(1, etcd::What::Put);
pub const ETCD_GET: Subject = etcd(CLIENTS, etcd::What::Get);
pub const WRITER_16: Subject = Subject::Writer { value_kib: 16 };
pub const WRITER_256: Subject = Subject::Writer { value_kib: 256 };

/// Those that are compared stand near each other, and a system is started as rarely as that allows. `LAZY` comes right after a
/// start, so that its bytes are those before anything is compacted.
pub const ORDER: [Subject; 35] = [
    ETCD_PUT,
    REDIS_SET,
    LAZY,
    TRANSACTION,
    Subject::Echo,
    LAZY_OF_FEW,
    IN_SYNC,
    REDIS_PIPELINE,
    REDIS_WAIT,
    REDIS_GET,
    REDIS_ALONE,
    LAZY_ALONE,
    IN_SYNC_ALONE,
    READ,
    ETCD_GET,
    ETCD_ALONE,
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
];
