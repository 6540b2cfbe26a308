//! A model of lazy replication in which any replica accepts updates. It responds at once and then forwards the update,
//! so two replicas may change the same object concurrently. The newer change wins, and the conflict is counted.

use super::Algorithm;
use super::pending::Pending;
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Placement, Server, StepContext};
use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Debug)]
pub struct LazyEverywhere {
    writes: Pending<PendingWrite>,
    /// The latest change of each object on each replica.
    newest: BTreeMap<(Server, u32), Change>,
}

/// The id of a change. The greatest one wins on every replica.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Change {
    at_us: u64,
    origin: Server,
    number: u64,
}

/// An update, with its change id and the previous change of each object that it wrote.
#[derive(Clone, Debug)]
pub struct Update {
    transaction: Rc<Transaction>,
    change: Change,
    previous: Vec<Option<Change>>,
}

#[derive(Debug)]
enum PendingWrite {
    Local(Update),
    Replicated(Rc<Transaction>),
}

impl Algorithm for LazyEverywhere {
    type Message = Update;

    fn new(_: &Scenario) -> LazyEverywhere {
        LazyEverywhere {
            writes: Pending::new(),
            newest: BTreeMap::new(),
        }
    }

    fn runs_at(&self, at: Server, transaction: &Transaction, placement: &Placement) -> Server {
        placement.nearest_replica(at, transaction.shard)
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Update>) {
        ctx.execute(&transaction);
        if !transaction.is_update() {
            return ctx.answer(&transaction);
        }
        let change = Change {
            at_us: ctx.now_us(),
            origin: ctx.at(),
            number: transaction.client as u64,
        };
        let written = transaction.written();
        let before = written.map(|object| self.newest.insert((ctx.at(), object), change));
        let update = Update {
            change,
            previous: before.collect(),
            transaction: transaction.clone(),
        };
        let number = self.writes.put(PendingWrite::Local(update));
        ctx.write(number, ctx.volume(&transaction));
    }

    fn on_message(&mut self, _: Server, update: Update, ctx: &mut StepContext<'_, Update>) {
        let (at, transaction) = (ctx.at(), update.transaction);
        for (object, before) in transaction.written().zip(update.previous) {
            let local = self.newest.get(&(at, object)).copied();
            let unseen = local.filter(|local| Some(*local) != before && *local != update.change);
            // Both replicas see the conflict, but only one of them counts it.
            if unseen.is_some_and(|local| local.origin == at && update.change.origin < at) {
                ctx.on_conflict();
            }
            if local < Some(update.change) {
                self.newest.insert((at, object), update.change);
            }
        }
        let volume = ctx.volume(&transaction);
        let number = self.writes.put(PendingWrite::Replicated(transaction));
        ctx.write_in_background(number, volume);
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Update>) {
        for number in numbers {
            match self.writes.take(*number) {
                Some(PendingWrite::Local(update)) => {
                    ctx.answer(&update.transaction);
                    let bytes = ctx.update_bytes(&update.transaction);
                    for replica in ctx.others(update.transaction.shard) {
                        ctx.send_in_background(replica, bytes, update.clone());
                    }
                }
                Some(PendingWrite::Replicated(transaction)) => ctx.on_applied(&transaction),
                None => {}
            }
        }
    }
}
