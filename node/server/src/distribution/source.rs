//! The interface to the state that subscribers are served from: a node's store or a relay's cache.

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use understudy_proto::failure::Failure;
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_response::Update;
use understudy_protocol::feed::{SubscriberState, UpdateId};

/// One item of the stream that brings a subscriber to the newest state.
#[derive(Debug)]
pub enum CatchUpItem {
    /// There is nothing to send yet, because the source is behind the subscriber or may be too stale.
    Behind,
    /// A part of the state; more follow.
    Part(Update),
    /// The last part, and the updates that wait for consent in that state.
    Last(Update, Vec<UpdateId>),
}

/// The origin of the subscribers' state.
pub trait Source: Send + Sync {
    /// Streams the difference between the subscriber's state, if it has one, and the newest state. A stream that ends without
    /// `CatchUpItem::Last` was interrupted.
    fn catch_up(
        &self,
        scope: &Scope,
        subscriber: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<CatchUpItem, Failure>>;

    /// Returns the large file with this hash, if the object refers to it, or will through an update that waits for
    /// consent.
    fn file(
        &self,
        key: &Bytes,
        hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>>;

    /// Returns the contents of one part of a file, or `None` if the source does not have it.
    fn file_part(
        &self,
        hash: FileHash,
        number: u32,
    ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>>;
}
