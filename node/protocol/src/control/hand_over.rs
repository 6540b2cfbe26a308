//! Clean hand-over: a primary holds new requests, waits until the target has everything, promises, and is followed.
//!
//! Until it promised nothing is recorded: if it fails the primary just goes on. From its promise on it is a failover with
//! a preferred target, whose old primary is sealed already; if the target is lost then, the old one is promoted again.

use super::failover::PromiseAnswer;
use super::leader::Leader;
use super::message::{HandOver, HandOverAnswer, HandOverOutcome};
use super::turn::Turn;
use crate::tables::{NodeState, Tables};
use crate::time::Instant;
use std::cmp::Reverse;
use understudy_proto::ids::{CopyId, Epoch, NodeId, ProcessId, ShardId};

/// A hand-over that was asked for and not answered yet.
#[derive(Debug)]
pub(super) struct HandingOver {
    primary: ProcessId,
    pub(super) epoch: Epoch,
    pub(super) target: CopyId,
    since: Instant,
    asked: Instant,
}

impl Leader {
    pub(super) fn start_hand_over(&mut self, turn: &mut Turn, shard: ShardId, target: CopyId) {
        let Some(row) = turn.tables.shard(shard) else {
            return;
        };
        let Some(primary) = row.primary else {
            return;
        };
        let under_way = self.shards.of(shard);
        let under_way = under_way.failover.is_some() || under_way.hand_over.is_some();
        if under_way || !self.may_take_over(turn, shard, target) {
            return;
        }
        let handing = HandingOver {
            primary,
            epoch: row.epoch,
            target,
            since: turn.now,
            asked: turn.now,
        };
        self.shards.change(shard, |it| it.hand_over = Some(handing));
        self.ask_to_hand_over(turn, shard);
    }

    /// Whoever chooses a target chooses among these. One that is refused would be chosen again and again, and the primary would stay.
    pub(super) fn may_take_over(&self, turn: &Turn, shard: ShardId, copy: CopyId) -> bool {
        let row = turn.tables.shard(shard);
        row.is_some_and(|row| row.is_secondary(copy) && row.candidates().any(|c| c == copy))
            && row.is_some_and(|row| self.broken_link(row, copy).is_none())
            && self.is_sound(shard, copy)
            && self.is_usable(turn, copy.node)
            && turn.tables.process_of(copy).is_some()
    }

    fn ask_to_hand_over(&mut self, turn: &mut Turn, shard: ShardId) {
        self.shards.change(shard, |it| {
            let Some(handing) = &mut it.hand_over else {
                return;
            };
            handing.asked = turn.now;
            let hand_over = HandOver {
                shard,
                epoch: handing.epoch,
                new_epoch: handing.epoch.next(),
                target: handing.target,
            };
            turn.hand_over(handing.primary, hand_over);
        });
    }

    pub(super) fn drive_hand_overs(&mut self, turn: &mut Turn) {
        let limit = turn.settings.hand_over_limit.scale(2, 1);
        let (mut ask, mut over) = (Vec::new(), Vec::new());
        for (shard, handing) in self.shards.handing_over() {
            if turn.now.since(handing.since) >= limit {
                over.push(shard);
            } else if turn.now.since(handing.asked) >= turn.settings.ask_again {
                ask.push(shard);
            }
        }
        ask.iter().for_each(|s| self.ask_to_hand_over(turn, *s));
        over.iter().for_each(|s| self.give_up(turn, *s));
        let rested = |at: Instant| at <= turn.now;
        let rested = self
            .shards
            .all()
            .filter(|(_, it)| it.no_hand_over_before.is_some_and(rested));
        let rested: Vec<ShardId> = rested.map(|(shard, _)| shard).collect();
        for shard in rested {
            self.shards
                .change(shard, |it| it.no_hand_over_before = None);
        }
    }

    fn give_up(&mut self, turn: &Turn, shard: ShardId) {
        self.near_writers.failed(shard, turn.now);
        self.shards.change(shard, |it| {
            it.hand_over = None;
            it.no_hand_over_before = Some(turn.now + turn.settings.hand_over_limit);
        });
    }

    pub(super) fn on_hand_over_answer(&mut self, turn: &mut Turn, answer: HandOverAnswer) {
        for (hand_over, outcome) in answer.hand_overs {
            let shard = hand_over.shard;
            let asked = self.shards.of(shard).hand_over.as_ref().is_some_and(|h| {
                h.primary == answer.from
                    && h.epoch == hand_over.epoch
                    && h.target == hand_over.target
            });
            if !asked {
                continue;
            }
            match outcome {
                HandOverOutcome::Failed => self.give_up(turn, shard),
                HandOverOutcome::Promised { last } => {
                    let epoch = hand_over.new_epoch;
                    self.begin(turn, shard, epoch, Some(hand_over.target));
                    self.shards.change(shard, |it| it.hand_over = None);
                    self.shards.change_failover(shard, |failover| {
                        let sealed = PromiseAnswer::Sealed { last };
                        failover.on_answer(epoch, answer.from, sealed, turn.now);
                    });
                    self.drive_failover(turn, shard);
                }
            }
        }
    }

    /// Moves the primary away from a node that stops, drains, or may not hold the namespace.
    pub(super) fn plan_hand_over(&mut self, turn: &mut Turn, shard: ShardId) {
        let Some(target) = self.hand_over_target(turn, shard) else {
            return;
        };
        self.start_hand_over(turn, shard, target);
    }

    fn hand_over_target(&self, turn: &Turn, shard: ShardId) -> Option<CopyId> {
        let row = turn.tables.shard(shard)?;
        let primary = row.primary?;
        let settings = &turn.tables.namespace(row.namespace)?.settings;
        let site = |node: NodeId| turn.tables.node(node).map_or("", |n| n.site.as_str());
        let unwanted = self.is_emptying(turn.tables, primary.node)
            || !settings.allows_site(site(primary.node));
        let not_before = self.shards.of(shard).no_hand_over_before;
        if !unwanted || not_before.is_some_and(|at| turn.now < at) {
            return None;
        }
        let busy = self.shards.handing_over();
        let busy = busy.filter(|(_, h)| h.primary == primary);
        if busy.count() >= turn.settings.hand_overs_max {
            return None;
        }
        let position = |c: CopyId| self.nodes.report(shard, c).map(|r| r.last);
        let near = |c: &CopyId| self.near_writers.wanted(shard) == Some(site(c.node));
        row.secondaries
            .iter()
            .copied()
            .filter(|c| self.may_take_over(turn, shard, *c))
            .min_by_key(|c| {
                let load = self.load(turn.tables, c.node, 0) + self.handing_to(c.node);
                (
                    Reverse(near(c)),
                    settings.site_rank(site(c.node)),
                    load,
                    Reverse(position(*c)),
                )
            })
    }

    pub(super) fn handing_to(&self, node: NodeId) -> usize {
        let to = self.shards.handing_over();
        to.filter(|(_, h)| h.target.node == node).count()
    }

    /// Whether primaries are to move away from that node, and copies, too, if a person wants that.
    pub(super) fn is_emptying(&self, tables: &Tables, node: NodeId) -> bool {
        let says = self.nodes.status(node).map(|h| h.condition());
        let drains = tables
            .node(node)
            .is_some_and(|n| n.drain || n.state == NodeState::Removed);
        drains || says.is_some_and(|c| c != super::message::Condition::Serving)
    }
}
