//! The primary's entry points for requests: client writes and reads, subscriber calls and scrubs.

use super::Primary;
use crate::shard::effect::{Context, Read, ScrubPage, SubscriberCall, Write};
use crate::shard::local::LocalReplica;
use crate::shard::step::Step;
use crate::store::StoreError;
use bytes::Bytes;
use understudy_proto::LogPosition;

impl Primary {
    pub fn on_write(&mut self, step: &mut Step<'_>, write: Write) -> Result<(), StoreError> {
        let writer = &mut self.writer;
        self.transactions.submit_write(step, writer, write)?;
        self.transactions.advance(step, writer)
    }

    /// Whether a read of these keys depends on transactions across shards.
    #[inline]
    pub fn must_defer_read(
        &self,
        local: &LocalReplica,
        context: &Context<'_>,
        keys: &[Bytes],
    ) -> bool {
        self.writer.has_unknown_locks || self.transactions.must_defer_read(local, context, keys)
    }

    pub fn defer_read(&mut self, step: &mut Step<'_>, read: Read) -> Result<(), StoreError> {
        self.transactions.defer_read(step, &mut self.writer, read)
    }

    /// See [`Writer::prepare_read`](super::writer::Writer::prepare_read).
    pub fn prepare_read(
        &mut self,
        step: &mut Step<'_>,
        keys: &[Bytes],
    ) -> Result<Option<LogPosition>, StoreError> {
        let locks = self.transactions.locks();
        self.writer.prepare_read(step, locks, keys)
    }

    pub fn on_subscriber(
        &mut self,
        step: &mut Step<'_>,
        call: SubscriberCall,
    ) -> Result<(), StoreError> {
        self.writer.on_subscriber(step, call)
    }

    pub fn on_scrub(&mut self, step: &mut Step<'_>, request: ScrubPage) -> Result<(), StoreError> {
        let authority = &self.writer.authority;
        self.writer.followers.on_scrub(step, authority, request)
    }
}
