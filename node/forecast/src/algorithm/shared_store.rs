//! A model of servers that share one store. Nothing is replicated or cached, so every operation is a request to the
//! store. A server can take over another server's clients, but the store is a single point of failure.

use super::Algorithm;
use super::pending::Pending;
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Placement, Server, Shard, StepContext};
use std::rc::Rc;

/// The size of a read request or an acknowledgement.
const CONTROL_BYTES: u64 = 60;

#[derive(Debug)]
pub struct SharedStore {
    writes: Pending<(Rc<Transaction>, Server)>,
}

#[derive(Debug)]
pub enum Message {
    /// Asks the store to execute the operation with this index.
    Request(Rc<Transaction>, usize),
    Response(Rc<Transaction>, usize),
}

fn store(placement: &Placement) -> Server {
    placement.primary(Shard(0))
}

impl Algorithm for SharedStore {
    type Message = Message;

    fn new(_: &Scenario) -> SharedStore {
        SharedStore {
            writes: Pending::new(),
        }
    }

    fn runs_at(&self, at: Server, _: &Transaction, _: &Placement) -> Server {
        at
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        self.request(transaction, 0, ctx);
    }

    fn on_message(&mut self, from: Server, message: Message, ctx: &mut StepContext<'_, Message>) {
        match message {
            Message::Request(transaction, index) => self.run(transaction, index, from, ctx),
            Message::Response(transaction, index) => self.advance(transaction, index, ctx),
        }
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Message>) {
        for number in numbers {
            if let Some((transaction, requester)) = self.writes.take(*number) {
                let last = transaction.operations.len() - 1;
                self.respond(transaction, last, requester, ctx);
            }
        }
    }
}

impl SharedStore {
    fn request(
        &mut self,
        transaction: Rc<Transaction>,
        index: usize,
        ctx: &mut StepContext<'_, Message>,
    ) {
        let store = store(ctx.placement());
        if store == ctx.at() {
            return self.run(transaction, index, store, ctx);
        }
        let bytes = match transaction.operations[index].writes {
            true => ctx.update_bytes(&transaction) / transaction.writes,
            false => CONTROL_BYTES,
        };
        ctx.send(store, bytes, Message::Request(transaction, index));
    }

    /// Executes an operation at the store. A transaction's writes are durable before its last operation gets a
    /// response.
    fn run(
        &mut self,
        transaction: Rc<Transaction>,
        index: usize,
        requester: Server,
        ctx: &mut StepContext<'_, Message>,
    ) {
        ctx.execute_some(&transaction, index, index + 1);
        if transaction.is_update() && index + 1 == transaction.operations.len() {
            let volume = ctx.volume(&transaction);
            let number = self.writes.put((transaction, requester));
            ctx.write(number, volume);
        } else {
            self.respond(transaction, index, requester, ctx);
        }
    }

    fn respond(
        &mut self,
        transaction: Rc<Transaction>,
        index: usize,
        requester: Server,
        ctx: &mut StepContext<'_, Message>,
    ) {
        if requester == ctx.at() {
            return self.advance(transaction, index, ctx);
        }
        ctx.send(
            requester,
            CONTROL_BYTES,
            Message::Response(transaction, index),
        );
    }

    fn advance(
        &mut self,
        transaction: Rc<Transaction>,
        index: usize,
        ctx: &mut StepContext<'_, Message>,
    ) {
        match index + 1 < transaction.operations.len() {
            true => self.request(transaction, index + 1, ctx),
            false => ctx.answer(&transaction),
        }
    }
}
