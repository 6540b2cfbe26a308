//! The state that all servers share: placement, costs, caches, and counters of events that algorithms report.

use super::cache::Cache;
use super::placement::Placement;
use super::propagation::Propagation;
use super::{ms, us};
use crate::defaults::{ROUND_KIB_MIN, SYNC_TARGET_MS};
use crate::scenario::{Costs, Protocol, Scenario};
use crate::transaction::Transaction;
use understudy_proto::limits::COMMIT_ROUND_BYTES_MAX;

/// The approximate overhead of a message and of an operation.
const MESSAGE_BYTES: u64 = 60;
const OPERATION_BYTES: u64 = 30;
/// The further size of HTTP's headers and of JSON: in a request, in a response, and for each operation in either.
const HTTP_REQUEST_BYTES: u64 = 100;
const HTTP_RESPONSE_BYTES: u64 = 300;
const HTTP_OPERATION_BYTES: u64 = 20;

#[derive(Debug)]
pub struct Environment {
    pub now: u64,
    pub placement: Placement,
    pub costs: CostTable,
    pub sizes: Sizes,
    /// `None`: everything is in memory.
    pub caches: Option<Vec<Cache>>,
    pub misses: u64,
    pub propagation: Propagation,
    pub conflicts: u64,
}

/// The costs in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct CostTable {
    /// The CPU time of one iteration of a thread's loop.
    turn: u64,
    pub wake: u64,
    pub message: u64,
    pub operation: u64,
    pub record: u64,
    pub client: u64,
    pub sync: u64,
    pub read: u64,
    pub write: u64,
    byte: f64,
    disk_byte: f64,
}

/// Computes the sizes of messages and disk writes.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    value: u64,
    protocol: Protocol,
}

impl Environment {
    pub fn new(scenario: &Scenario) -> Environment {
        let cache = scenario.server.cache_objects;
        let caches = cache.filter(|objects| *objects < scenario.load.objects);
        let placement = Placement::new(scenario);
        Environment {
            now: 0,
            costs: CostTable::new(&scenario.costs),
            sizes: Sizes {
                value: scenario.load.value_bytes,
                protocol: scenario.load.protocol,
            },
            caches: caches.map(|objects| {
                let each = |_| Cache::new(objects as usize);
                (0..scenario.servers()).map(each).collect()
            }),
            misses: 0,
            propagation: Propagation::new(&placement),
            placement,
            conflicts: 0,
        }
    }
}

impl CostTable {
    fn new(costs: &Costs) -> CostTable {
        CostTable {
            turn: us(costs.turn_us),
            wake: us(costs.wake_us),
            message: us(costs.message_us),
            operation: us(costs.operation_us),
            record: us(costs.record_us),
            client: us(costs.client_us),
            sync: ms(costs.sync_ms),
            read: ms(costs.read_ms),
            write: ms(costs.write_ms),
            byte: costs.byte_ns,
            disk_byte: 1_000.0 / costs.disk_mbyte,
        }
    }

    /// Returns the CPU time for waking a thread. The cost is halved on a busy core, because a loaded node switches
    /// threads half as often for the same messages.
    pub fn of_wakeup(&self, core_was_idle: bool) -> u64 {
        match core_was_idle {
            true => self.turn,
            false => self.turn / 2,
        }
    }

    /// Returns the CPU time for handling `bytes` once.
    pub fn of_bytes(&self, bytes: u64) -> u64 {
        (bytes as f64 * self.byte) as u64
    }

    /// Returns the largest size of a round.
    pub fn round_bytes(&self) -> u64 {
        let time = (SYNC_TARGET_MS * 1_000_000).saturating_sub(self.sync);
        let bytes = (time as f64 / self.disk_byte) as u64;
        bytes.clamp(ROUND_KIB_MIN * 1_024, COMMIT_ROUND_BYTES_MAX as u64)
    }

    /// Returns the disk time for one sync of `bytes`.
    pub fn of_sync(&self, bytes: u64) -> u64 {
        self.sync + self.of_writing(bytes)
    }

    /// Returns the time for which `bytes` occupy the disk's bandwidth.
    pub fn of_writing(&self, bytes: u64) -> u64 {
        (bytes as f64 * self.disk_byte) as u64
    }
}

impl Sizes {
    /// Returns the size of a transaction's updates.
    pub fn updates(&self, transaction: &Transaction) -> u64 {
        MESSAGE_BYTES + transaction.writes * (OPERATION_BYTES + self.value)
    }

    /// Returns the size of a client's request.
    pub fn request(&self, transaction: &Transaction) -> u64 {
        self.forwarded_request(transaction) + self.of_http(HTTP_REQUEST_BYTES, transaction)
    }

    /// Returns the size of the response to a client.
    pub fn answer(&self, transaction: &Transaction) -> u64 {
        self.forwarded_answer(transaction) + self.of_http(HTTP_RESPONSE_BYTES, transaction)
    }

    fn of_http(&self, message: u64, transaction: &Transaction) -> u64 {
        match self.protocol {
            Protocol::Grpc => 0,
            Protocol::Http => message + transaction.operations.len() as u64 * HTTP_OPERATION_BYTES,
        }
    }

    /// Returns the size of a request between servers, which always use gRPC.
    pub fn forwarded_request(&self, transaction: &Transaction) -> u64 {
        let reads = transaction.operations.len() as u64 - transaction.writes;
        self.updates(transaction) + reads * OPERATION_BYTES
    }

    /// Returns the size of the response to that request, including the values read.
    pub fn forwarded_answer(&self, transaction: &Transaction) -> u64 {
        let reads = transaction.operations.len() as u64 - transaction.writes;
        MESSAGE_BYTES + reads * (OPERATION_BYTES + self.value)
    }
}
