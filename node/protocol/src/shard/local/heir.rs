//! Passes the data of a child from the parent's replica to the child's. The two may run on different threads, so they
//! communicate only through the child's *marker* in the store ([`MARKER`]).
//!
//! The data belongs to the parent while the marker exists. An *heir*, which the child's row names for good, adopts the data and
//! deletes the marker in one batch. The parent of an heir stays until then, and any other parent drops the data. So either the
//! heir adopts the data or the parent drops it, and the data always has an owner.

use super::generation::GenerationState;
use super::replica::{AssignedRole, LocalReplica, end_of};
use crate::object::{LastWrite, Object, Value};
use crate::record::expiry::shard_state_id;
use crate::shard::effect::{Context, Effect};
use crate::store::{Contents, INHERITED, MARKER, Meta, StoreChange, StoreError};
use bytes::Bytes;
use understudy_proto::{LogPosition, ShardId};

/// Returns the change that writes a child's marker. `None` means that the copy is not final.
pub(super) fn put_marker(contents: Option<Contents>) -> StoreChange {
    let meta = contents.map(|live| Meta {
        live,
        ..Meta::empty()
    });
    let last = LastWrite {
        pair: LogPosition::ZERO,
        request: shard_state_id(),
    };
    let value = meta.map_or_else(Bytes::new, |meta| meta.encode());
    set_marker(Some(Object::plain(value, last)))
}

fn set_marker(object: Option<Object>) -> StoreChange {
    StoreChange::PutObject {
        generation: MARKER.0,
        key: Bytes::from_static(MARKER.1),
        object,
    }
}

/// Returns the changes that remove everything that a parent has written for a child.
pub(super) fn drop_inherited() -> Vec<StoreChange> {
    let generation = INHERITED;
    vec![StoreChange::DropGeneration { generation }, set_marker(None)]
}

fn marker(context: &Context<'_>, child: ShardId) -> Result<Option<Object>, StoreError> {
    context.stored.object(child, MARKER.0, MARKER.1)
}

impl LocalReplica {
    /// Makes the inherited contents live, unless that has happened. Call this before the replica takes a role.
    pub fn adopt_inherited(
        &mut self,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        let is_empty = self.live.position == LogPosition::ZERO && !self.is_staging();
        // The marker may still be on disk while the batch that deletes this replica is in flight.
        if !self.assignment().is_heir || !is_empty || self.live.overlay.hides_store() {
            return Ok(());
        }
        let contents = match self.inherited_contents(context) {
            Ok(Some(contents)) => contents,
            Ok(None) => return Ok(()),
            Err(error) => {
                self.ignore_if_damaged(error)?;
                let mut changes = drop_inherited();
                changes.push(self.put_meta());
                self.persist(changes, out);
                return Ok(());
            }
        };
        self.live = GenerationState::open(&contents, None);
        self.meta.live = contents;
        self.batches.adopt(end_of(&self.live), INHERITED);
        self.damage.on_repaired();
        let changes = vec![self.put_meta(), set_marker(None)];
        self.persist(changes, out);
        Ok(())
    }

    /// Returns `None` for an heir that has adopted its contents, and has deleted them since.
    fn inherited_contents(&self, context: &Context<'_>) -> Result<Option<Contents>, StoreError> {
        let role = self.assigned_role(self.assignment());
        let may_be_empty = matches!(role, AssignedRole::Joining | AssignedRole::Unassigned);
        let meta = match marker(context, self.shard)? {
            None if may_be_empty => return Ok(None),
            marker => marker.and_then(|it| match &it.component(b"")?.value {
                Value::Data(bytes) => Meta::decode(bytes).ok(),
                Value::Counter(_) => None,
            }),
        };
        let shard = self.shard;
        let missing = || format!("shard {shard}: the contents from its parent are incomplete");
        meta.map(|meta| Some(meta.live))
            .ok_or_else(|| StoreError::Corrupt(missing()))
    }

    /// Drops the data of the children that will not adopt it. Returns false if the replica has to try again later.
    pub fn release_children(&mut self, context: &Context<'_>, out: &mut Vec<Effect>) -> bool {
        self.splitting = None;
        let Some(children) = self.meta.children else {
            return true;
        };
        if self.persisted() < self.markers_batch {
            return false;
        }
        let mut changes = Vec::new();
        for child in children.ids() {
            match marker(context, child) {
                Ok(None) => {}
                Err(StoreError::Io(_)) => return false,
                _ if context.clients.is_heir(child, self.id()) => return false,
                _ => changes.push(StoreChange::InChild {
                    child,
                    changes: drop_inherited(),
                }),
            }
        }
        self.meta.children = None;
        changes.push(self.put_meta());
        self.persist(changes, out);
        true
    }
}
