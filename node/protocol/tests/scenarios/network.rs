//! The network of a scenario: one queue per pair of replicas, whose messages the scenario delivers, drops, repeats and
//! defers.

use super::command::{Args, Parsed, link};
use super::trace;
use super::world::World;
use std::collections::VecDeque;
use understudy_proto::NodeId;
use understudy_protocol::shard::effect::Input;
use understudy_protocol::shard::message::Message;

/// The number of rounds after which `settle` fails.
const ROUNDS_MAX: usize = 1_000;

impl World {
    pub(super) fn deliver(&mut self, args: &mut Args) -> Parsed<()> {
        let (from, to) = link(args.next("a link, such as n1->n2,")?)?;
        let queued = self.in_flight(from, to)?.len();
        for _ in 0..args.next_number()?.unwrap_or(queued).min(queued) {
            let message = self
                .in_flight(from, to)?
                .pop_front()
                .expect("as many were counted");
            self.receive(from, to, message)?;
        }
        Ok(())
    }

    pub(super) fn receive(&mut self, from: NodeId, to: NodeId, message: Message) -> Parsed<()> {
        let text = trace::message(&message);
        if self.machine(to)?.replica.is_none() {
            self.log(format!("n{to} is down and misses: {text}"));
            return Ok(());
        }
        self.log(format!("n{to} takes from n{from}: {text}"));
        self.step(to, Input::Message { from, message })
    }

    pub(super) fn drop_messages(&mut self, args: &mut Args) -> Parsed<()> {
        let (from, to) = link(args.next("a link, such as n1->n2,")?)?;
        let count = args.next_number()?.unwrap_or(usize::MAX);
        let queue = self.in_flight(from, to)?;
        let lost: Vec<Message> = queue.drain(..count.min(queue.len())).collect();
        for message in lost {
            self.log(format!("lost: {}", trace::message(&message)));
        }
        Ok(())
    }

    /// Delivers the oldest message and keeps it in flight.
    pub(super) fn repeat(&mut self, args: &mut Args) -> Parsed<()> {
        let (from, to) = link(args.next("a link, such as n1->n2,")?)?;
        let message = self
            .in_flight(from, to)?
            .front()
            .cloned()
            .expect("a queue is never empty");
        self.receive(from, to, message)
    }

    /// Moves the oldest message behind all others of its link.
    pub(super) fn defer(&mut self, args: &mut Args) -> Parsed<()> {
        let (from, to) = link(args.next("a link, such as n1->n2,")?)?;
        let queue = self.in_flight(from, to)?;
        queue.rotate_left(1);
        let text = trace::list(queue.iter(), "; ", trace::message);
        self.log(format!("n{from} -> n{to}: {text}"));
        Ok(())
    }

    pub(super) fn show_network(&mut self) {
        let mut lines = Vec::new();
        for ((from, to), queue) in &self.network {
            for message in queue {
                lines.push(format!("n{from} -> n{to}: {}", trace::message(message)));
            }
        }
        if lines.is_empty() {
            lines.push("nothing is under way".to_string());
        }
        lines.into_iter().for_each(|line| self.log(line));
    }

    pub fn in_flight(&mut self, from: NodeId, to: NodeId) -> Parsed<&mut VecDeque<Message>> {
        let queue = self
            .network
            .get_mut(&(from, to))
            .filter(|queue| !queue.is_empty());
        queue.ok_or_else(|| format!("nothing is under way from n{from} to n{to}"))
    }

    /// Syncs disks and delivers messages, in node order, until nothing is pending.
    pub(super) fn settle(&mut self) -> Parsed<()> {
        for _ in 0..ROUNDS_MAX {
            let disks: Vec<NodeId> = self
                .machines
                .values()
                .filter(|machine| !machine.unsynced.is_empty())
                .map(|machine| machine.node)
                .collect();
            for node in &disks {
                self.sync(*node, None)?;
                self.report(*node)?;
            }
            self.network.retain(|_, queue| !queue.is_empty());
            let links: Vec<_> = self.network.keys().copied().collect();
            for (from, to) in &links {
                while let Ok(queue) = self.in_flight(*from, *to) {
                    let message = queue.pop_front().expect("it is not empty");
                    self.receive(*from, *to, message)?;
                }
            }
            if disks.is_empty() && links.is_empty() {
                return Ok(());
            }
        }
        Err("there is always something left to do".to_string())
    }
}
