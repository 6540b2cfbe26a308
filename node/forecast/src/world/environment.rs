//! The state that all servers share: placement, costs, caches, and counters of events that algorithms report.

use super::cache::Cache;
use super::placement::Placement;
use super::propagation::Propagation;
use super::{SWITCH_TURNS, ms, us};
use crate::costs::{PerUnit, Unit};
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
    pub has_full_logs: bool,
    pub propagation: Propagation,
    pub conflicts: u64,
}

/// The costs in nanoseconds, and the servers' work so far.
#[derive(Debug)]
pub struct CostTable {
    of_units: PerUnit,
    pub work: PerUnit,
    pub wake: u64,
    pub client: u64,
    /// The duration of a small sync on an idle machine, and the part of it in which the writer waits for the disk.
    pub whole_sync: u64,
    pub sync: u64,
    pub read: u64,
    pub write: u64,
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
            has_full_logs: scenario.server.full_logs,
            propagation: Propagation::new(&placement),
            placement,
            conflicts: 0,
        }
    }
}

impl CostTable {
    fn new(costs: &Costs) -> CostTable {
        CostTable {
            of_units: costs.of_units().map(|us| us * 1e3),
            work: PerUnit::default(),
            wake: us(costs.wake_us),
            client: us(costs.client_us),
            whole_sync: ms(costs.sync_ms),
            // The writer wakes up twice within a sync.
            sync: ms(costs.sync_ms).saturating_sub(us(
                costs.sync_cpu_us + 2.0 * (SWITCH_TURNS * costs.turn_us + costs.wake_us)
            )),
            read: ms(costs.read_ms),
            write: ms(costs.write_ms),
            disk_byte: 1_000.0 / costs.disk_mbyte,
        }
    }

    /// Counts work of a server, and returns its CPU time.
    pub(crate) fn charge(&mut self, unit: Unit, count: f64) -> u64 {
        self.work[unit as usize] += count;
        self.of(unit, count)
    }

    pub(crate) fn of(&self, unit: Unit, count: f64) -> u64 {
        (count * self.of_units[unit as usize]) as u64
    }

    /// Like `charge`, for handling `bytes` once.
    pub fn charge_bytes(&mut self, bytes: u64) -> u64 {
        self.charge(Unit::Kilobyte, bytes as f64 / 1e3)
    }

    /// Returns the largest size of a round.
    pub fn round_bytes(&self) -> u64 {
        let time = (SYNC_TARGET_MS * 1_000_000).saturating_sub(self.sync);
        let bytes = (time as f64 / self.disk_byte) as u64;
        bytes.clamp(ROUND_KIB_MIN * 1_024, COMMIT_ROUND_BYTES_MAX as u64)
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
