//! The context of one controller step: its time, the tables and the settings, and the actions that it produces.

use super::controller::{Action, ControlSettings};
use super::message::{HandOver, HandOverRequest, SHARDS_PER_REQUEST_MAX, Seal, SealRequest};
use crate::tables::command::ROW_CHANGES_MAX;
use crate::tables::{Command, RowChange, RowOp, Tables};
use crate::time::Instant;
use std::collections::BTreeMap;
use understudy_proto::ids::{ProcessId, Revision, ShardId};

pub(super) struct StepContext<'a> {
    pub(super) now: Instant,
    pub(super) tables: &'a Tables,
    pub(super) settings: &'a ControlSettings,
    pub(super) out: &'a mut Vec<Action>,
    changes: Vec<RowChange>,
    seals: BTreeMap<ProcessId, Vec<Seal>>,
    hand_overs: BTreeMap<ProcessId, Vec<HandOver>>,
}

impl<'a> StepContext<'a> {
    pub(super) fn new(
        now: Instant,
        tables: &'a Tables,
        settings: &'a ControlSettings,
        out: &'a mut Vec<Action>,
    ) -> StepContext<'a> {
        StepContext {
            now,
            tables,
            settings,
            out,
            changes: Vec::new(),
            seals: BTreeMap::new(),
            hand_overs: BTreeMap::new(),
        }
    }

    pub(super) fn propose(&mut self, command: Command) {
        self.out.push(Action::Propose(command));
    }

    /// Proposes one change of a shard's row, conditional on `revision`.
    pub(super) fn change(&mut self, shard: ShardId, revision: Revision, op: RowOp) {
        self.changes.push(RowChange {
            shard,
            revision,
            op,
        });
    }

    pub(super) fn seal(&mut self, to: ProcessId, seal: Seal) {
        self.seals.entry(to).or_default().push(seal);
    }

    pub(super) fn hand_over(&mut self, to: ProcessId, hand_over: HandOver) {
        self.hand_overs.entry(to).or_default().push(hand_over);
    }

    /// Emits the collected changes and requests, in as few messages as the limits allow.
    pub(super) fn finish(self, term: u64) {
        for chunk in self.changes.chunks(ROW_CHANGES_MAX) {
            let command = Command::ChangeRows(chunk.to_vec());
            self.out.push(Action::Propose(command));
        }
        for (to, seals) in self.seals {
            for chunk in seals.chunks(SHARDS_PER_REQUEST_MAX) {
                self.out.push(Action::Seal(SealRequest {
                    to,
                    term,
                    seals: chunk.to_vec(),
                    longest: self.tables.settings().lease_ever,
                }));
            }
        }
        for (to, hand_overs) in self.hand_overs {
            for chunk in hand_overs.chunks(SHARDS_PER_REQUEST_MAX) {
                self.out.push(Action::HandOver(HandOverRequest {
                    to,
                    term,
                    hand_overs: chunk.to_vec(),
                    limit: self.settings.hand_over_limit,
                }));
            }
        }
    }
}
