//! The arguments and the output of one step of the leader.
//!
//! The parts in [`Facts`] are updated with a [`Step`]. All other parts get a [`StepContext`], through which they can read
//! the facts but cannot change them.

use super::agents::Exits;
use super::controller::{Action, ControlSettings};
use super::message::{HandOver, HandOverRequest, SHARDS_PER_REQUEST_MAX, Seal, SealRequest};
use super::nodes::Nodes;
use super::outages::Outages;
use super::shard_index::ShardIndex;
use super::term::Term;
use crate::tables::command::ROW_CHANGES_MAX;
use crate::tables::{Command, RowChange, Tables};
use crate::time::Instant;
use std::collections::BTreeMap;
use understudy_proto::ids::ProcessId;

pub(super) struct Step<'a> {
    pub(super) now: Instant,
    pub(super) tables: &'a Tables,
    pub(super) settings: &'a ControlSettings,
    pub(super) out: Output,
}

impl<'a> Step<'a> {
    pub(super) fn new(now: Instant, tables: &'a Tables, settings: &'a ControlSettings) -> Self {
        Step {
            now,
            tables,
            settings,
            out: Output::default(),
        }
    }

    /// Emits the collected changes and requests, in as few messages as the limits allow.
    pub(super) fn finish(self, term: u64, out: &mut Vec<Action>) {
        out.extend(self.out.actions);
        for chunk in self.out.changes.chunks(ROW_CHANGES_MAX) {
            let command = Command::ChangeRows(chunk.to_vec());
            out.push(Action::Propose(command));
        }
        for (to, seals) in self.out.seals {
            for chunk in seals.chunks(SHARDS_PER_REQUEST_MAX) {
                out.push(Action::Seal(SealRequest {
                    to,
                    term,
                    seals: chunk.to_vec(),
                    longest: self.tables.settings().lease_ever,
                }));
            }
        }
        for (to, hand_overs) in self.out.hand_overs {
            for chunk in hand_overs.chunks(SHARDS_PER_REQUEST_MAX) {
                out.push(Action::HandOver(HandOverRequest {
                    to,
                    term,
                    hand_overs: chunk.to_vec(),
                    limit: self.settings.hand_over_limit,
                }));
            }
        }
    }
}

/// The leader's knowledge of the cluster beyond the tables.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) term: Term,
    pub(super) index: ShardIndex,
    pub(super) nodes: Nodes,
    pub(super) exits: Exits,
    pub(super) outages: Outages,
}

/// A step together with the facts. `availability.rs` has the judgements that follow from them.
pub(super) struct StepContext<'a> {
    pub(super) now: Instant,
    pub(super) tables: &'a Tables,
    pub(super) settings: &'a ControlSettings,
    pub(super) term: &'a Term,
    pub(super) index: &'a ShardIndex,
    pub(super) nodes: &'a Nodes,
    pub(super) exits: &'a Exits,
    pub(super) outages: &'a Outages,
    pub(super) out: &'a mut Output,
}

impl Facts {
    pub(super) fn context<'a>(&'a self, step: &'a mut Step) -> StepContext<'a> {
        StepContext {
            now: step.now,
            tables: step.tables,
            settings: step.settings,
            term: &self.term,
            index: &self.index,
            nodes: &self.nodes,
            exits: &self.exits,
            outages: &self.outages,
            out: &mut step.out,
        }
    }
}

/// The actions of one step. Row changes, seals and hand-overs are collected, and follow all other actions.
#[derive(Default)]
pub(super) struct Output {
    actions: Vec<Action>,
    changes: Vec<RowChange>,
    seals: BTreeMap<ProcessId, Vec<Seal>>,
    hand_overs: BTreeMap<ProcessId, Vec<HandOver>>,
}

impl Output {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub(super) fn propose(&mut self, command: Command) {
        self.push(Action::Propose(command));
    }

    /// Proposes one change of a shard's row.
    pub(super) fn change(&mut self, change: RowChange) {
        self.changes.push(change);
    }

    pub(super) fn seal(&mut self, to: ProcessId, seal: Seal) {
        self.seals.entry(to).or_default().push(seal);
    }

    pub(super) fn hand_over(&mut self, to: ProcessId, hand_over: HandOver) {
        self.hand_overs.entry(to).or_default().push(hand_over);
    }
}
