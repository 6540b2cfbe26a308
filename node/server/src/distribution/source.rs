//! What a subscriber can be told by whoever has the state.

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use understudy_proto::failure::Failure;
use understudy_proto::large_file::{FileHash, LargeFile};
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_response::Update;
use understudy_protocol::feed::{SubscriberState, Waiting};

/// A piece of what a subscriber lacks.
#[derive(Debug)]
pub enum Piece {
    /// There is less here than the subscriber has, or nobody knows whether there is anything: there is nothing to tell yet.
    Behind,
    /// A part of the state; more follow.
    Part(Update),
    /// The last part, and what waits for consent in that state.
    Last(Update, Vec<Waiting>),
}

/// Where subscribers get their state from.
pub trait Source: Send + Sync {
    /// What it lacks of the newest state, piece by piece. What ends without a last part broke off.
    fn lacking(
        &self,
        scope: &Scope,
        has: Option<&SubscriberState>,
    ) -> mpsc::Receiver<Result<Piece, Failure>>;

    /// The large file of that hash, if the object names it, or will by an update that waits for consent.
    fn file(
        &self,
        key: &Bytes,
        hash: FileHash,
    ) -> BoxFuture<'static, Result<Option<LargeFile>, Failure>>;

    /// What a part of it holds; `None`: it is not here.
    fn file_part(
        &self,
        hash: FileHash,
        number: u32,
    ) -> BoxFuture<'static, Result<Option<Bytes>, Failure>>;
}
