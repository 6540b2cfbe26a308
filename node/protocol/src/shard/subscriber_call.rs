//! The requests that a distribution's primary receives from subscribers and from callers that cancel an update, with
//! its replies and status reports. A *distribution* is a namespace whose updates can require the consent of its
//! subscribers.
//!
//! Subscribers report states, not events. So a subscriber that repeats its last message loses nothing when the primary
//! changes.

use crate::consent::{Consent, Subscriber};
use crate::time::Duration;
use bytes::Bytes;
use understudy_proto::{LogPosition, RequestId, SubscriberId};

/// A request to a distribution's primary.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SubscriberRequest {
    /// Registers a subscriber with its scope, so that it is consulted on later updates. A repeated request renews the
    /// registration.
    Subscribe(SubscriberId, Subscriber),
    /// Keeps these subscribers alive. Must be sent well within their expiry time.
    Renew(Vec<SubscriberId>),
    /// Removes a subscriber that will not return under this id. Rejected while an open update consults the subscriber.
    Leave(SubscriberId),
    /// A subscriber's vote on an update. Must be repeated until the log has the outcome, because a new primary collects
    /// all votes again.
    Answer(ConsentAnswer),
    /// Cancels an open update.
    Cancel(RequestId),
}

/// A subscriber's vote on an update.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsentAnswer {
    pub subscriber: SubscriberId,
    pub update: RequestId,
    /// The record that opened the update. The same request may have been opened before, and then declined or lost in a
    /// failover.
    pub opened: LogPosition,
    /// The reason for declining. `None` means that the subscriber has the new values on disk, and its application
    /// accepts them.
    pub refusal: Option<String>,
}

/// The reply to a `SubscriberRequest`. Any record that the request caused is committed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SubscriberReply {
    /// The subscriber is registered as of this record, and is consulted on updates that are opened later.
    Subscribed(LogPosition),
    /// The subscribers in `unknown` are not registered, and must subscribe again.
    Renewed { unknown: Vec<SubscriberId> },
    /// The subscriber was removed, its vote was received, or the update was cancelled.
    Done,
}

/// The status of a distribution at its primary, for operators.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DistributionReport {
    pub subscribers: Vec<KnownSubscriber>,
    pub open: Vec<OpenReport>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownSubscriber {
    pub id: SubscriberId,
    pub subscriber: Subscriber,
    pub since: LogPosition,
}

/// The status of an update that waits for consent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenReport {
    pub update: RequestId,
    pub opened: LogPosition,
    pub consent: Consent,
    /// The keys that the update writes, in sorted order.
    pub writes: Vec<Bytes>,
    /// The time remaining until the update times out.
    pub time_left: Duration,
    /// The number of subscribers that the update consults.
    pub consulted: usize,
    pub accepted: usize,
    /// The subscribers that declined, with their reasons.
    pub refused: Vec<(SubscriberId, String)>,
    /// The subscribers that have not voted yet.
    pub waits_for: Vec<SubscriberId>,
}
