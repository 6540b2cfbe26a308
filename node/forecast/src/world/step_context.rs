//! One step of a data thread as an algorithm sees it: the state that the algorithm can read, and the actions that it
//! can request.
//!
//! A step handles the thread's whole mailbox. The output is released when the step ends: one envelope (a batch of
//! messages) for each server, and one disk sync for all writes.

use super::environment::Environment;
use super::{Placement, Server, Shard};
use crate::costs::Unit;
use crate::result::Component;
use crate::transaction::Transaction;
use std::rc::Rc;

/// The share of a write's CPU time that a node spends outside its data threads, mostly in moving the write into RocksDB.
const BACKGROUND_SHARE: f64 = 0.6;
/// The cost of trimming a record from a full log and of compacting it away, as a share of `record_us`.
const TRIM_RECORDS: f64 = 0.8;

/// An algorithm's handle to the current server and step.
#[derive(Debug)]
pub struct StepContext<'w, M> {
    pub(super) environment: &'w mut Environment,
    pub(super) output: &'w mut StepOutput<M>,
    pub(super) at: Server,
    /// The thread's index within its server, and the server's thread count.
    pub(super) thread: (usize, usize),
    /// True while a message from another server is being handled.
    pub(super) is_replicating: bool,
}

/// The amount of data in one disk write.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    pub updates: u64,
    /// The number of storage rows. An update of one object has three: one for its record, and two for the object.
    pub rows: u64,
    pub bytes: u64,
}

impl Volume {
    pub const ROWS_PER_OBJECT: u64 = 2;
}

/// The output and cost of a step.
#[derive(Debug)]
pub(super) struct StepOutput<M> {
    pub sends: Vec<Outgoing<M>>,
    /// The ids that the algorithm gave to its disk writes. `written_bytes` is their total size.
    pub writes: Vec<u64>,
    pub written_bytes: u64,
    /// The CPU time that the writes will take on the background thread.
    pub background_cpu: u64,
    /// True if a client waits for one of the writes.
    pub awaited: bool,
    pub answers: Vec<(Rc<Transaction>, Outcome)>,
    /// Processor time by [`Component`].
    pub cpu: [u64; Component::COUNT],
    /// The time spent waiting for the store, without using the CPU.
    pub io_wait: u64,
}

#[derive(Debug)]
pub(super) struct Outgoing<M> {
    pub to: Server,
    /// The receiving shard, if it is not the sending one. `to` may then be the sender's own server.
    pub shard: Option<Shard>,
    pub bytes: u64,
    /// True if a client waits for the message.
    pub awaited: bool,
    pub message: ServerMessage<M>,
}

/// A message from one server to another.
#[derive(Debug)]
pub(super) enum ServerMessage<M> {
    Message(M),
    /// A forwarded client transaction, and its response on the way back.
    Forwarded(Rc<Transaction>),
    Answered(Rc<Transaction>, Outcome),
}

/// The response to a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Done,
    /// The transaction was aborted because it conflicted with another.
    Aborted,
    /// The transaction cannot run now and should be retried.
    Retry,
    /// The transaction should be sent to this server.
    Redirect(Server),
}

impl<M> Default for StepOutput<M> {
    fn default() -> StepOutput<M> {
        StepOutput {
            sends: Vec::new(),
            writes: Vec::new(),
            written_bytes: 0,
            background_cpu: 0,
            awaited: false,
            answers: Vec::new(),
            cpu: [0; Component::COUNT],
            io_wait: 0,
        }
    }
}

impl<M> StepOutput<M> {
    /// Returns the duration of the step.
    pub fn duration(&self) -> u64 {
        self.cpu.iter().sum::<u64>() + self.io_wait
    }

    /// Clears the output for the next step, keeping its allocations.
    pub fn clear(&mut self) {
        self.sends.clear();
        self.writes.clear();
        self.answers.clear();
        (self.written_bytes, self.io_wait, self.awaited) = (0, 0, false);
        (self.cpu, self.background_cpu) = ([0; Component::COUNT], 0);
    }
}

impl<M> StepContext<'_, M> {
    /// Returns the server that runs this step.
    pub fn at(&self) -> Server {
        self.at
    }

    pub fn placement(&self) -> &Placement {
        &self.environment.placement
    }

    /// Returns whether the current thread serves the shard.
    pub fn serves(&self, shard: Shard) -> bool {
        shard.0 % self.thread.1 == self.thread.0
    }

    /// Returns the time since the start of the simulation.
    pub fn now_us(&self) -> u64 {
        self.environment.now / 1_000
    }

    /// Returns the shard's other replicas.
    pub fn others(&self, shard: Shard) -> Vec<Server> {
        let replicas = self.environment.placement.copies(shard).iter();
        replicas
            .copied()
            .filter(|replica| *replica != self.at)
            .collect()
    }

    /// Splits the other replicas into those that an eager algorithm waits for and those that it updates asynchronously.
    pub fn eager_and_later(&self, shard: Shard) -> (Vec<Server>, Vec<Server>) {
        let placement = &self.environment.placement;
        let others = self.others(shard).into_iter();
        others.partition(|replica| placement.is_eager(self.at, *replica))
    }

    /// Charges the cost of executing all operations here, including cache misses.
    pub fn execute(&mut self, transaction: &Transaction) {
        self.execute_some(transaction, 0, transaction.operations.len());
    }

    /// Like `execute`, for the operations in `from..upto`.
    pub fn execute_some(&mut self, transaction: &Transaction, from: usize, upto: usize) {
        let operations = transaction.operations[from..upto].iter();
        self.execute_on(operations.map(|operation| operation.object));
    }

    /// Like `execute`, for one operation on each of these objects.
    pub fn execute_on(&mut self, objects: impl Iterator<Item = u32>) {
        let environment = &mut *self.environment;
        for object in objects {
            self.output.cpu[Component::Transactions as usize] +=
                environment.costs.charge(Unit::Operation, 1.0);
            if let Some(caches) = &mut environment.caches
                && !caches[self.at.0].touch(object)
            {
                self.output.io_wait += environment.costs.read;
                environment.misses += 1;
            }
        }
    }

    /// Charges the cost of deciding an update's outcome and building its record, which is that of storing it.
    pub(crate) fn decide(&mut self, transaction: &Transaction) {
        let records = self.volume(transaction).rows as f64 / 3.0;
        self.charge(Unit::Record, records);
    }

    /// Charges work that belongs to the execution of a transaction.
    pub(crate) fn charge(&mut self, unit: Unit, count: f64) {
        let cpu = self.environment.costs.charge(unit, count);
        self.output.cpu[Component::Transactions as usize] += cpu;
    }

    /// Writes to the disk. `on_durable` reports `number` once the write is durable.
    pub fn write(&mut self, number: u64, volume: Volume) {
        self.output.awaited = true;
        self.write_in_background(number, volume);
    }

    /// Like `write`, when no client waits for the write. The disk may delay it to share a sync with awaited writes.
    pub fn write_in_background(&mut self, number: u64, volume: Volume) {
        let part = match self.is_replicating {
            true => Component::Replication,
            false => Component::Store,
        };
        let costs = &mut self.environment.costs;
        let cpu =
            costs.charge(Unit::Record, volume.rows as f64 / 3.0) + costs.charge_bytes(volume.bytes);
        let later = (cpu as f64 * BACKGROUND_SHARE) as u64;
        self.output.cpu[part as usize] += cpu - later;
        let trimmed = u64::from(self.environment.has_full_logs) * volume.updates;
        self.output.background_cpu +=
            later + costs.charge(Unit::Record, TRIM_RECORDS * trimmed as f64);
        self.output.io_wait += volume.updates * costs.write;
        self.output.writes.push(number);
        self.output.written_bytes += volume.bytes;
    }

    pub fn send(&mut self, to: Server, bytes: u64, message: M) {
        self.push(to, bytes, ServerMessage::Message(message), true);
    }

    /// Sends a message that no client waits for. If another message was just sent, this one is delayed for batching.
    pub fn send_in_background(&mut self, to: Server, bytes: u64, message: M) {
        self.push(to, bytes, ServerMessage::Message(message), false);
    }

    /// Sends a message to another shard's replica on `to`, which may be this server. `awaited` means that a client waits
    /// for the message.
    pub fn send_to_shard(
        &mut self,
        to: Server,
        shard: Shard,
        bytes: u64,
        message: M,
        awaited: bool,
    ) {
        self.output.sends.push(Outgoing {
            to,
            shard: Some(shard),
            bytes,
            awaited,
            message: ServerMessage::Message(message),
        });
    }

    pub(super) fn push(
        &mut self,
        to: Server,
        bytes: u64,
        message: ServerMessage<M>,
        awaited: bool,
    ) {
        self.output.sends.push(Outgoing {
            to,
            shard: None,
            bytes,
            awaited,
            message,
        });
    }

    /// Runs a part of an algorithm that has its own message type. `wrap` converts the messages that it sends.
    pub fn nested<N>(&mut self, wrap: impl Fn(N) -> M, act: impl FnOnce(&mut StepContext<'_, N>)) {
        let mut inner = StepOutput::default();
        act(&mut StepContext {
            environment: &mut *self.environment,
            output: &mut inner,
            at: self.at,
            thread: self.thread,
            is_replicating: self.is_replicating,
        });
        let outer = &mut *self.output;
        outer
            .sends
            .extend(inner.sends.into_iter().map(|sent| Outgoing {
                to: sent.to,
                shard: sent.shard,
                bytes: sent.bytes,
                awaited: sent.awaited,
                message: match sent.message {
                    ServerMessage::Message(message) => ServerMessage::Message(wrap(message)),
                    ServerMessage::Forwarded(transaction) => ServerMessage::Forwarded(transaction),
                    ServerMessage::Answered(transaction, outcome) => {
                        ServerMessage::Answered(transaction, outcome)
                    }
                },
            }));
        outer.writes.append(&mut inner.writes);
        outer.answers.append(&mut inner.answers);
        outer.written_bytes += inner.written_bytes;
        outer.background_cpu += inner.background_cpu;
        outer.awaited |= inner.awaited;
        outer.io_wait += inner.io_wait;
        for (sum, part) in outer.cpu.iter_mut().zip(inner.cpu) {
            *sum += part;
        }
    }

    // ---- transaction outcomes

    /// Acknowledges the transaction to its client.
    pub fn answer(&mut self, transaction: &Rc<Transaction>) {
        if transaction.is_update() {
            self.environment
                .propagation
                .on_acknowledged(transaction, self.environment.now);
        }
        self.reply(transaction, Outcome::Done);
    }

    /// Aborts a transaction that conflicted with another. The client does not retry.
    pub fn abort(&mut self, transaction: &Rc<Transaction>) {
        self.reply(transaction, Outcome::Aborted);
    }

    /// Rejects the transaction for now. The client retries.
    pub fn refuse(&mut self, transaction: &Rc<Transaction>) {
        self.reply(transaction, Outcome::Retry);
    }

    pub(super) fn reply(&mut self, transaction: &Rc<Transaction>, outcome: Outcome) {
        let entry = transaction.entry_server.get();
        if entry == self.at {
            self.output.answers.push((transaction.clone(), outcome));
        } else {
            let bytes = self.environment.sizes.forwarded_answer(transaction);
            let response = ServerMessage::Answered(transaction.clone(), outcome);
            self.push(entry, bytes, response, true);
        }
    }

    /// Records that a replica other than the executing one has applied the update.
    pub fn on_applied(&mut self, transaction: &Transaction) {
        self.environment
            .propagation
            .on_applied(transaction, self.environment.now);
    }

    /// Records that a second disk has the update, although its replica may not have applied it yet.
    pub fn on_stored(&mut self, transaction: &Transaction) {
        self.environment
            .propagation
            .on_stored(transaction, self.environment.now);
    }

    /// Records that two replicas changed the same object concurrently.
    pub fn on_conflict(&mut self) {
        self.environment.conflicts += 1;
    }

    /// Returns how much a replica writes for a transaction.
    pub fn volume(&self, transaction: &Transaction) -> Volume {
        Volume {
            updates: 1,
            rows: 1 + Volume::ROWS_PER_OBJECT * transaction.writes,
            bytes: self.update_bytes(transaction),
        }
    }

    /// Returns the approximate size of a transaction's updates, in a message or on disk.
    pub fn update_bytes(&self, transaction: &Transaction) -> u64 {
        self.environment.sizes.updates(transaction)
    }
}
