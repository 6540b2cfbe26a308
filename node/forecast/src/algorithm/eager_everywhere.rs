//! A model of eager replication in which any replica accepts updates.
//!
//! With voting, every replica locks the written objects, and a transaction that meets another one's lock is aborted.
//! Without voting, one replica (the sequencer) orders all updates of a shard, and every replica applies them in that
//! order. An update is then aborted if an object that it writes has changed since it began.

use super::Algorithm;
use super::pending::Pending;
use super::rounds::{self, Rounds};
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Placement, Server, Shard, StepContext};
use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Debug)]
pub struct EagerEverywhere {
    /// `None` without voting.
    rounds: Option<Rounds>,
    /// Whether each write of a transaction is ordered in its own step (linear interaction), instead of all in one
    /// (constant).
    linear: bool,
    writes: Pending<OrderedUpdate>,
    /// The last sequence number assigned in each shard.
    last_seq: Vec<u64>,
    /// The sequence number of the last update of each object.
    object_seq: BTreeMap<u32, u64>,
    /// The last sequence number that each replica has applied.
    applied_seq: BTreeMap<(Server, Shard), u64>,
}

/// An update that is being ordered.
#[derive(Clone, Debug)]
pub struct OrderedUpdate {
    transaction: Rc<Transaction>,
    /// The replica that accepted the update. `start_seq` is that replica's sequence number at the time.
    origin: Server,
    start_seq: u64,
    /// The number of the write that this message is about. With constant interaction, one step covers all writes.
    step: u64,
    is_last: bool,
}

#[derive(Debug)]
pub enum Message {
    Round(rounds::Message),
    /// A request to the sequencer.
    Order(OrderedUpdate),
    /// The sequencer's decision: the sequence number, or `None` if the update is aborted.
    InOrder(OrderedUpdate, Option<u64>),
}

impl Algorithm for EagerEverywhere {
    type Message = Message;

    fn new(scenario: &Scenario) -> EagerEverywhere {
        let voting = scenario.replication.voting;
        EagerEverywhere {
            rounds: voting.then(|| Rounds::new(scenario, true)),
            linear: scenario.replication.linear,
            writes: Pending::new(),
            last_seq: vec![0; scenario.load.shards as usize],
            object_seq: BTreeMap::new(),
            applied_seq: BTreeMap::new(),
        }
    }

    fn runs_at(&self, at: Server, transaction: &Transaction, placement: &Placement) -> Server {
        placement.nearest_replica(at, transaction.shard)
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        if !transaction.is_update() {
            ctx.execute(&transaction);
            return ctx.answer(&transaction);
        }
        if let Some(rounds) = &mut self.rounds {
            return ctx.nested(Message::Round, |ctx| rounds.begin(transaction, ctx));
        }
        ctx.execute(&transaction);
        let reached = self.applied_seq.get(&(ctx.at(), transaction.shard));
        let update = OrderedUpdate {
            origin: ctx.at(),
            start_seq: reached.copied().unwrap_or_default(),
            step: 1,
            is_last: !self.linear || transaction.writes == 1,
            transaction,
        };
        self.request_order(update, ctx);
    }

    fn on_message(&mut self, from: Server, message: Message, ctx: &mut StepContext<'_, Message>) {
        match message {
            Message::Round(message) => {
                let rounds = self.rounds.as_mut().expect("only with voting");
                ctx.nested(Message::Round, |ctx| rounds.on_message(from, message, ctx));
            }
            Message::Order(update) => self.order(update, ctx),
            Message::InOrder(update, seq) => self.deliver(update, seq, ctx),
        }
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Message>) {
        if let Some(rounds) = &mut self.rounds {
            return ctx.nested(Message::Round, |ctx| rounds.on_durable(numbers, ctx));
        }
        for number in numbers {
            let Some(update) = self.writes.take(*number) else {
                continue;
            };
            match update.origin == ctx.at() {
                true => ctx.answer(&update.transaction),
                false => ctx.on_applied(&update.transaction),
            }
        }
    }

    fn on_row(&mut self, shard: Shard, ctx: &mut StepContext<'_, Message>) {
        if let Some(rounds) = &mut self.rounds {
            ctx.nested(Message::Round, |ctx| rounds.on_row(shard, ctx));
        }
    }

    fn on_down(&mut self, server: Server) {
        if let Some(rounds) = &mut self.rounds {
            rounds.on_down(server);
        }
    }
}

impl EagerEverywhere {
    fn request_order(&mut self, update: OrderedUpdate, ctx: &mut StepContext<'_, Message>) {
        let sequencer = ctx.placement().primary(update.transaction.shard);
        if sequencer == ctx.at() {
            return self.order(update, ctx);
        }
        let bytes = self.bytes(&update, ctx);
        ctx.send(sequencer, bytes, Message::Order(update));
    }

    fn bytes(&self, update: &OrderedUpdate, ctx: &StepContext<'_, Message>) -> u64 {
        let all = ctx.update_bytes(&update.transaction);
        match self.linear {
            true => all / update.transaction.writes,
            false => all,
        }
    }

    /// Assigns an update its sequence number, or aborts it if an object that it writes has changed since it began.
    fn order(&mut self, update: OrderedUpdate, ctx: &mut StepContext<'_, Message>) {
        let shard = update.transaction.shard;
        let is_new = |object| self.object_seq.get(&object) > Some(&update.start_seq);
        let seq = match update.is_last && update.transaction.written().any(is_new) {
            true => None,
            false => Some(self.last_seq[shard.0] + u64::from(update.is_last)),
        };
        if let Some(seq) = seq
            && update.is_last
        {
            self.last_seq[shard.0] = seq;
            let written = update.transaction.written();
            self.object_seq.extend(written.map(|object| (object, seq)));
        }
        let bytes = self.bytes(&update, ctx);
        for replica in ctx.others(shard) {
            ctx.send(replica, bytes, Message::InOrder(update.clone(), seq));
        }
        self.deliver(update, seq, ctx);
    }

    /// Handles the sequencer's decision. Every replica does this in the same order.
    fn deliver(
        &mut self,
        update: OrderedUpdate,
        seq: Option<u64>,
        ctx: &mut StepContext<'_, Message>,
    ) {
        let is_mine = update.origin == ctx.at();
        let Some(seq) = seq else {
            if is_mine {
                ctx.abort(&update.transaction);
            }
            return;
        };
        if update.is_last {
            let shard = update.transaction.shard;
            self.applied_seq.insert((ctx.at(), shard), seq);
            let volume = ctx.volume(&update.transaction);
            let number = self.writes.put(update);
            ctx.write(number, volume);
        } else if is_mine {
            let step = update.step + 1;
            let is_last = step == update.transaction.writes;
            let next = OrderedUpdate {
                step,
                is_last,
                ..update
            };
            self.request_order(next, ctx);
        }
    }
}
