//! Subscribers of a distribution, as whoever has its state serves them: a node from its store, a relay from its cache.
//!
//! The [`Feed`] is what all subscribers of one namespace hear, and who they are; whoever reads the log pushes each [`Advance`] into it.
//! A [`SubscriberStream`] is one of them. `understudy_protocol::feed` decides what it is sent, and [`Source`] gives what it
//! lacks when it comes. Nothing here decides on updates that need consent: [`Feed::answers`] gives what subscribers say to whoever does.

mod advance;
mod answers;
pub mod begin;
mod feed;
mod files;
mod messages;
pub mod moves;
mod parts;
mod source;
mod stream;
mod subscribers;
mod turn;

pub use advance::{Advance, Change, Offer};
pub use answers::Said;
pub use begin::Role;
pub use feed::{Feed, FreshUpTo, Place};
pub use parts::PART_BYTES;
pub use source::{Piece, Source};
pub use stream::{SubscribeOut, SubscriberStream};
pub use subscribers::{Left, Present};
pub use understudy_protocol::feed::{Decided, SubscriberState, Waiting};
