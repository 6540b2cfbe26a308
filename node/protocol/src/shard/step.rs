//! One step of a replica: the state that both roles share, the driver's environment, and the effects so far.

use super::effect::{Context, Effect};
use super::local::LocalReplica;
use super::message::Message;
use crate::dedup::DedupEntry;
use crate::object::Object;
use crate::record::LogEntry;
use crate::store::StoreError;
use crate::time::Duration;
use bytes::Bytes;
use std::ops::Deref;
use understudy_proto::{Epoch, NodeId, RequestId, ShardId};

/// A function that takes `&Step` neither changes `local` nor emits an effect. The queries that a driver makes between
/// steps take the replica and the context separately, because they have no step.
pub struct Step<'a> {
    pub local: &'a mut LocalReplica,
    pub context: &'a Context<'a>,
    pub out: &'a mut Vec<Effect>,
}

impl<'a> Deref for Step<'a> {
    type Target = Context<'a>;

    fn deref(&self) -> &Context<'a> {
        self.context
    }
}

impl Step<'_> {
    pub fn shard(&self) -> ShardId {
        self.local.shard()
    }

    pub fn interval(&self) -> Duration {
        self.local.interval()
    }

    /// See [`LocalReplica::newest`].
    pub fn newest(&self, key: &[u8]) -> Result<Option<Object>, StoreError> {
        self.local.newest(self.context, key)
    }

    /// See [`LocalReplica::dedup`].
    pub fn dedup(&self, id: RequestId) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        self.local.dedup(self.context, id)
    }

    /// See [`LocalReplica::committed_with_prefix`].
    pub fn committed_with_prefix(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Object)>, StoreError> {
        self.local.committed_with_prefix(self.context, prefix)
    }

    /// See [`LocalReplica::build_record`].
    pub fn build_record<B>(&self, epoch: Epoch, body: B) -> LogEntry<B> {
        self.local.build_record(self.context, epoch, body)
    }

    /// See [`LocalReplica::ignore_if_damaged`].
    pub fn ignore_if_damaged(&self, error: StoreError) -> Result<(), StoreError> {
        self.local.ignore_if_damaged(error)
    }

    /// Sends a message to the shard's replica on another node.
    pub fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Effect::Send { to, message });
    }
}
