//! A client's transaction: reads and writes of objects.

use crate::ids::{Server, Shard};
use std::cell::Cell;

/// A transaction. All servers that handle it share one instance through `Rc`.
#[derive(Debug)]
pub struct Transaction {
    /// The client's sequence number, starting at 1.
    pub sequence: u64,
    pub client: usize,
    /// The shard of the first operation. It coordinates a transaction across shards.
    pub shard: Shard,
    pub operations: Vec<Operation>,
    /// How many of the operations write.
    pub writes: u64,
    /// The simulated time at which the client first sent the transaction.
    pub(crate) sent: u64,
    /// The server that will respond to the client.
    pub(crate) entry_server: Cell<Server>,
    pub(crate) progress: Cell<Progress>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub object: u32,
    pub shard: Shard,
    pub writes: bool,
}

/// A transaction's progress, tracked only for measurement.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Progress {
    /// The time at which a server acknowledged the transaction.
    pub acknowledged: Option<u64>,
    /// True once the client has the response.
    pub answered: bool,
    /// The number of replicas that have applied the update, not counting the one that executed it.
    pub copies: u32,
    /// True once a second disk has the update.
    pub stored: bool,
    /// The longest delay that the client allowed for its latest retry.
    pub backoff_ms: u64,
}

impl Transaction {
    pub fn is_update(&self) -> bool {
        self.writes > 0
    }

    pub fn spans_shards(&self) -> bool {
        self.operations.iter().any(|each| each.shard != self.shard)
    }

    /// Returns the objects that the transaction writes.
    pub fn written(&self) -> impl Iterator<Item = u32> + '_ {
        let written = self.operations.iter().filter(|operation| operation.writes);
        written.map(|operation| operation.object)
    }
}
