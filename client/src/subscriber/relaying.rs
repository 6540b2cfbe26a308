//! What a relay is told of its own subscription, so that it can serve others from it, and its way to the server that it follows.

use bytes::Bytes;
use std::time::Instant;
use tokio::sync::mpsc;
use understudy_proto::SubscriberId;
use understudy_proto::v1::subscribe_request::Kind;
use understudy_proto::v1::subscribe_response::{Begun, Offer, Settled};

pub use super::files::Files;
pub use super::kept::Kept;
pub use super::machine::Saved;

/// With what a relay starts.
#[derive(Clone, Debug)]
pub struct Own {
    /// That of its cache.
    pub id: SubscriberId,
    /// The ids of the cluster and of the namespace that the cache is of. `None`: it is new.
    pub of: Option<(Bytes, u64)>,
    /// When what it has was the newest state, in milliseconds since 1970. 0: that is not known.
    pub fresh_ms: u64,
    /// The large files that states and open updates name: whole when these are told.
    pub files: Files,
}

/// Told on the thread of the subscription, in the order of the log. Nothing may wait there.
pub trait Relaying: Send + Sync {
    /// Before anything else.
    fn begins_with(&self, own: &Own);

    /// A stream begins. What is said into `say` goes to the server behind `begun`.
    fn begins(&self, say: mpsc::Sender<Kind>);

    /// A server answers. An error: this one is not to be followed.
    fn begun(&self, begun: &Begun) -> Result<(), String>;

    /// This waits for consent, and would change the state that was told last. On each stream it is offered again.
    fn offered(&self, offer: &Offer);

    /// It waits no more. If it was taken, the state that follows is what it makes.
    fn settled(&self, settled: &Settled);

    /// The contents of the cache, whose scope may still be that of an earlier start. `cut_off`: the previous state is not in its log.
    fn has(&self, saved: &Saved<Kept>, cut_off: bool);

    /// The newest state was that of the cluster then.
    fn fresh(&self, at: Instant);
}
