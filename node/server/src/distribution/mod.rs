//! Serves the subscribers of a distribution: a namespace whose objects are pushed to subscribers, which may have to
//! consent to updates. A node serves them from its store, and a relay (a caching proxy) from its cache.
//!
//! A [`Feed`] tracks the subscribers of one namespace and broadcasts to them. The task that reads the log pushes each
//! [`Advance`] into the feed. A [`SubscriberStream`] serves one subscriber. `understudy_protocol::feed` decides what
//! the subscriber is sent, and a [`Source`] supplies the data that it lacks when it connects. This module does not
//! decide on updates that need consent: [`Feed::answers`] returns the subscribers' answers for forwarding to the
//! primary.

mod advance;
mod answers;
pub mod begin;
mod feed;
mod files;
mod messages;
mod parts;
pub mod progress_delta;
mod send_permit;
mod source;
mod stream;
mod subscribers;

pub use advance::{Advance, Change, Offer};
pub use answers::ReceivedAnswer;
pub use begin::Role;
pub use feed::{Feed, FreshUpTo, Membership};
pub use parts::PART_BYTES;
pub use source::{CatchUpItem, Source};
pub use stream::{SubscribeOut, SubscriberStream};
pub use subscribers::{Departure, Present, keep_first_by_name};
pub use understudy_protocol::feed::{Decided, SubscriberState, UpdateId};
