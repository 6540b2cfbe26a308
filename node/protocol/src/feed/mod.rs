//! Computes the ordered messages that a node or a relay sends to a connected subscriber of a distribution (a namespace
//! that is pushed to its subscribers).
//!
//! The server turns each step of its state into one [`Advance`] for all subscribers. A [`Follower`] tracks one
//! subscriber and computes its [`Message`]s from that. An *offer* is an update that waits for the subscribers' consent.
//! Both types are generic over objects and offers: servers use wire messages and a clock, the simulator its own types.
//!
//! # Why a subscriber has the state of the log (I10)
//!
//! A position identifies a record and all records before it, so it identifies a state. A subscriber gets changes only if the step covers
//! every change since the subscriber's position. A node reads a step from its log, so the step covers every position inside it. A relay
//! compares two of its own states and cannot see a key that was created and deleted between them, so its step covers only the first state.
//! Every other subscriber has to catch up separately.

mod advance;
mod follower;

pub use advance::{Advance, Change, Decided, Delta, Difference, Offer, UpdateId};
pub use follower::{Follower, Message, Role, SubscriberState};
