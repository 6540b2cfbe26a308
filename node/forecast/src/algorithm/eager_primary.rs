//! A model of eager replication from a primary: updates run on the primary, and are acknowledged once the other
//! replicas have them on disk.

use super::Algorithm;
use super::rounds::{Message, Rounds};
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Server, Shard, StepContext};
use std::rc::Rc;

#[derive(Debug)]
pub struct EagerPrimary(Rounds);

impl Algorithm for EagerPrimary {
    type Message = Message;

    fn new(scenario: &Scenario) -> EagerPrimary {
        EagerPrimary(Rounds::new(scenario, false))
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        if transaction.is_update() {
            self.0.begin(transaction, ctx);
        } else {
            ctx.execute(&transaction);
            ctx.answer(&transaction);
        }
    }

    fn on_message(&mut self, from: Server, message: Message, ctx: &mut StepContext<'_, Message>) {
        self.0.on_message(from, message, ctx);
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Message>) {
        self.0.on_durable(numbers, ctx);
    }

    fn on_row(&mut self, shard: Shard, ctx: &mut StepContext<'_, Message>) {
        self.0.on_row(shard, ctx);
    }

    fn on_down(&mut self, server: Server) {
        self.0.on_down(server);
    }
}
