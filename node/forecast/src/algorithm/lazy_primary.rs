//! A model of lazy replication from a primary. The primary responds when the update is on its own disk, or on enough
//! replicas too, and the other replicas get it afterwards.

use super::Algorithm;
use super::pending::Pending;
use crate::scenario::Scenario;
use crate::transaction::Transaction;
use crate::world::{Server, StepContext};
use std::rc::Rc;

/// The size of an acknowledgement.
const ACK_BYTES: u64 = 60;

#[derive(Debug)]
pub struct LazyPrimary {
    /// The number of other replicas that must acknowledge an update before the primary responds.
    wait_for: u64,
    writes: Pending<PendingWrite>,
    /// The updates that wait for acknowledgements, each with the number still missing.
    waiting: Pending<(Rc<Transaction>, u64)>,
}

/// A write that is not durable yet.
#[derive(Debug)]
enum PendingWrite {
    Local(Rc<Transaction>),
    Replicated {
        transaction: Rc<Transaction>,
        primary: Server,
        handle: Option<u64>,
    },
}

#[derive(Debug)]
pub enum Message {
    /// An update, with the handle under which the primary waits for the acknowledgement, if it does.
    Update(Rc<Transaction>, Option<u64>),
    Ack(Option<u64>),
}

impl Algorithm for LazyPrimary {
    type Message = Message;

    fn new(scenario: &Scenario) -> LazyPrimary {
        LazyPrimary {
            wait_for: scenario.replication.wait_for,
            writes: Pending::new(),
            waiting: Pending::new(),
        }
    }

    fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        ctx.execute(&transaction);
        if transaction.is_update() {
            let volume = ctx.volume(&transaction);
            let number = self.writes.put(PendingWrite::Local(transaction));
            ctx.write(number, volume);
        } else {
            ctx.answer(&transaction);
        }
    }

    fn on_message(&mut self, from: Server, message: Message, ctx: &mut StepContext<'_, Message>) {
        match message {
            Message::Update(transaction, handle) => {
                let volume = ctx.volume(&transaction);
                let number = self.writes.put(PendingWrite::Replicated {
                    transaction,
                    primary: from,
                    handle,
                });
                match handle {
                    Some(_) => ctx.write(number, volume),
                    None => ctx.write_in_background(number, volume),
                }
            }
            Message::Ack(None) => {}
            Message::Ack(Some(number)) => {
                let Some((_, missing)) = self.waiting.get(number) else {
                    return;
                };
                *missing -= 1;
                if *missing == 0 {
                    let waiting = self.waiting.take(number);
                    ctx.answer(&waiting.expect("the update is still waiting").0);
                }
            }
        }
    }

    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Message>) {
        for number in numbers {
            match self.writes.take(*number) {
                Some(PendingWrite::Local(transaction)) => self.replicate(transaction, ctx),
                Some(PendingWrite::Replicated {
                    transaction,
                    primary,
                    handle,
                }) => {
                    ctx.on_applied(&transaction);
                    match handle {
                        Some(_) => ctx.send(primary, ACK_BYTES, Message::Ack(handle)),
                        None => ctx.send_in_background(primary, ACK_BYTES, Message::Ack(handle)),
                    }
                }
                None => {}
            }
        }
    }
}

impl LazyPrimary {
    fn replicate(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, Message>) {
        let others = ctx.others(transaction.shard);
        // After an outage there may be fewer replicas than `wait_for`.
        let wait_for = self.wait_for.min(others.len() as u64);
        let handle = (wait_for > 0).then(|| self.waiting.put((transaction.clone(), wait_for)));
        if handle.is_none() {
            ctx.answer(&transaction);
        }
        let bytes = ctx.update_bytes(&transaction);
        for replica in others {
            let update = Message::Update(transaction.clone(), handle);
            match handle {
                Some(_) => ctx.send(replica, bytes, update),
                None => ctx.send_in_background(replica, bytes, update),
            }
        }
    }
}
