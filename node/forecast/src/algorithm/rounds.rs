//! The part that the eager (synchronous) replication models share. The server that accepts an update is its
//! coordinator. In each round, the coordinator sends changes to every replica and waits for acks.
//!
//! With constant interaction, all changes of a transaction go in one round. With linear interaction, each write has its
//! own round. With voting, a final round announces the decision. If any replica may take updates, replicas lock the
//! objects, and refuse a change whose object is already locked.

use super::pending::Pending;
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Server, Shard, StepContext};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// The size of a message that carries no changes.
const CONTROL_BYTES: u64 = 60;

#[derive(Debug)]
pub struct Rounds {
    linear: bool,
    voting: bool,
    /// The running transactions. Messages name one by its handle, which is called `run`.
    runs: Pending<RunningTransaction>,
    writes: Pending<PendingWrite>,
    /// The lock holder by server and object. `None` if the model needs no locks.
    locks: Option<BTreeMap<(Server, u32), Holder>>,
}

/// A transaction's client and sequence number. A transaction that is resent after an outage already holds its locks.
type Holder = (usize, u64);

/// A transaction at the server that coordinates it.
#[derive(Debug)]
struct RunningTransaction {
    transaction: Rc<Transaction>,
    at: Server,
    /// The number of operations executed so far.
    executed: usize,
    /// The replicas that have not yet acknowledged the current round.
    waiting_for: Vec<Server>,
    /// True if the coordinator has no disk write outstanding.
    on_disk: bool,
    decided: bool,
}

#[derive(Debug)]
enum PendingWrite {
    Coordinator(u64),
    Replica {
        transaction: Rc<Transaction>,
        from: Server,
        run: u64,
    },
}

#[derive(Debug)]
pub enum Message {
    Change {
        run: u64,
        transaction: Rc<Transaction>,
        /// The operations that this round is about.
        operations: Range<usize>,
    },
    Agreed(u64),
    Refused(u64),
    Decision {
        run: u64,
        transaction: Rc<Transaction>,
        commit: bool,
    },
}

impl Rounds {
    pub fn new(scenario: &Scenario, locks: bool) -> Rounds {
        Rounds {
            linear: scenario.replication.linear,
            voting: scenario.replication.voting,
            runs: Pending::new(),
            writes: Pending::new(),
            locks: locks.then(BTreeMap::new),
        }
    }

    /// Starts an update with this server as its coordinator.
    pub fn begin(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        let run = self.runs.put(RunningTransaction {
            transaction,
            at: ctx.at(),
            executed: 0,
            waiting_for: Vec::new(),
            on_disk: true,
            decided: false,
        });
        self.advance(run, ctx);
    }

    pub fn on_message(
        &mut self,
        from: Server,
        message: Message,
        ctx: &mut StepContext<'_, Message>,
    ) {
        match message {
            Message::Change {
                run,
                transaction,
                operations,
            } => self.on_change(from, run, transaction, operations, ctx),
            Message::Agreed(run) => {
                if let Some(running) = self.runs.get(run) {
                    running.waiting_for.retain(|replica| *replica != from);
                    self.advance(run, ctx);
                }
            }
            Message::Refused(run) => self.abort(run, ctx),
            Message::Decision {
                run,
                transaction,
                commit,
            } => {
                self.unlock(ctx.at(), &transaction);
                if commit {
                    ctx.on_applied(&transaction);
                    ctx.send(from, CONTROL_BYTES, Message::Agreed(run));
                }
            }
        }
    }

    pub fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Message>) {
        for number in numbers {
            match self.writes.take(*number) {
                Some(PendingWrite::Coordinator(run)) => {
                    if let Some(running) = self.runs.get(run) {
                        running.on_disk = true;
                        self.advance(run, ctx);
                    }
                }
                Some(PendingWrite::Replica {
                    transaction,
                    from,
                    run,
                }) => {
                    let is_eager = ctx.placement().is_eager(from, ctx.at());
                    if !self.voting || !is_eager {
                        ctx.on_applied(&transaction);
                    }
                    ctx.send(from, CONTROL_BYTES, Message::Agreed(run));
                }
                None => {}
            }
        }
    }

    /// Stops waiting for replicas that were removed from the shard.
    pub fn on_row(&mut self, shard: Shard, ctx: &mut StepContext<'_, Message>) {
        for number in self.runs.numbers() {
            let run = self.runs.get(number).expect("the transaction is running");
            if run.at == ctx.at() && run.transaction.shard == shard {
                let replicas = ctx.placement().copies(shard);
                run.waiting_for.retain(|replica| replicas.contains(replica));
                self.advance(number, ctx);
            }
        }
    }

    pub fn on_down(&mut self, server: Server) {
        self.runs.retain(|run| run.at != server);
        if let Some(locks) = &mut self.locks {
            locks.retain(|(at, _), _| *at != server);
        }
    }

    // ---- at the coordinator

    /// Starts the next round if the previous one is complete.
    fn advance(&mut self, number: u64, ctx: &mut StepContext<'_, Message>) {
        while let Some(run) = self.runs.get(number)
            && run.waiting_for.is_empty()
            && run.on_disk
        {
            let count = run.transaction.operations.len();
            if run.executed < count {
                self.send_next_changes(number, ctx);
            } else if self.voting && !run.decided {
                run.decided = true;
                let transaction = run.transaction.clone();
                let (eager, _) = ctx.eager_and_later(transaction.shard);
                run.waiting_for = eager.clone();
                self.decide(number, &transaction, eager, true, ctx);
            } else {
                let run = self.runs.take(number).expect("the transaction is running");
                self.unlock(ctx.at(), &run.transaction);
                ctx.answer(&run.transaction);
            }
        }
    }

    /// Executes the next operations and sends them to the replicas.
    fn send_next_changes(&mut self, number: u64, ctx: &mut StepContext<'_, Message>) {
        let run = self.runs.get(number).expect("the transaction is running");
        let transaction = run.transaction.clone();
        let from = run.executed;
        let operations = from..self.end_of_round(&transaction, from);
        ctx.execute_some(&transaction, operations.start, operations.end);
        if !self.lock(ctx.at(), &transaction, &operations) {
            return self.abort(number, ctx);
        }
        let is_last = operations.end == transaction.operations.len();
        let (eager, later) = ctx.eager_and_later(transaction.shard);
        let all_bytes = ctx.update_bytes(&transaction);
        if is_last {
            let write = self.writes.put(PendingWrite::Coordinator(number));
            ctx.write(write, ctx.volume(&transaction));
        }
        let run = self.runs.get(number).expect("the transaction is running");
        run.executed = operations.end;
        run.on_disk = !is_last;
        run.waiting_for = eager.clone();
        let bytes = match self.linear {
            true => all_bytes / transaction.writes,
            false => all_bytes,
        };
        let later = later.into_iter().filter(|_| is_last);
        for replica in eager.into_iter().chain(later) {
            let message = Message::Change {
                run: number,
                transaction: transaction.clone(),
                operations: operations.clone(),
            };
            ctx.send(replica, bytes, message);
        }
    }

    /// Returns where the next round ends: after the next write, or at the transaction's end if that write is the last.
    fn end_of_round(&self, transaction: &Transaction, from: usize) -> usize {
        let count = transaction.operations.len();
        if !self.linear {
            return count;
        }
        let rest = transaction.operations[from..].iter().enumerate();
        let mut writes = rest.filter(|(_, operation)| operation.writes);
        match (writes.next(), writes.next()) {
            (Some((at, _)), Some(_)) => from + at + 1,
            _ => count,
        }
    }

    fn decide(
        &self,
        run: u64,
        transaction: &Rc<Transaction>,
        replicas: Vec<Server>,
        commit: bool,
        ctx: &mut StepContext<'_, Message>,
    ) {
        for replica in replicas {
            let decision = Message::Decision {
                run,
                transaction: transaction.clone(),
                commit,
            };
            ctx.send(replica, CONTROL_BYTES, decision);
        }
    }

    /// Aborts a transaction that the coordinator or another replica refused.
    fn abort(&mut self, number: u64, ctx: &mut StepContext<'_, Message>) {
        let Some(run) = self.runs.take(number) else {
            return;
        };
        self.unlock(ctx.at(), &run.transaction);
        // Before the first round, no other replica knows of the transaction.
        if run.executed > 0 {
            let (eager, _) = ctx.eager_and_later(run.transaction.shard);
            self.decide(number, &run.transaction, eager, false, ctx);
        }
        ctx.abort(&run.transaction);
    }

    // ---- at the other replicas

    fn on_change(
        &mut self,
        from: Server,
        run: u64,
        transaction: Rc<Transaction>,
        operations: Range<usize>,
        ctx: &mut StepContext<'_, Message>,
    ) {
        if !self.lock(ctx.at(), &transaction, &operations) {
            ctx.send(from, CONTROL_BYTES, Message::Refused(run));
        } else if operations.end < transaction.operations.len() {
            ctx.send(from, CONTROL_BYTES, Message::Agreed(run));
        } else {
            let volume = ctx.volume(&transaction);
            let write = self.writes.put(PendingWrite::Replica {
                transaction,
                from,
                run,
            });
            ctx.write(write, volume);
        }
    }

    // ---- locks

    /// Locks the written objects. Returns false if another transaction holds one of them.
    fn lock(&mut self, at: Server, transaction: &Transaction, operations: &Range<usize>) -> bool {
        let Some(locks) = &mut self.locks else {
            return true;
        };
        let me = (transaction.client, transaction.sequence);
        let operations = transaction.operations[operations.clone()].iter();
        let mut written = operations.filter(|operation| operation.writes);
        written.all(|operation| *locks.entry((at, operation.object)).or_insert(me) == me)
    }

    fn unlock(&mut self, at: Server, transaction: &Transaction) {
        if let Some(locks) = &mut self.locks {
            let me = (transaction.client, transaction.sequence);
            for object in transaction.written() {
                if locks.get(&(at, object)) == Some(&me) {
                    locks.remove(&(at, object));
                }
            }
        }
    }
}
