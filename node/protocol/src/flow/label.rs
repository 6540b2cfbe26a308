//! Classifies messages for a send queue. The queue itself holds each message in the form that its driver sends.

use crate::shard::message::Message;
use understudy_proto::LogPosition;

/// The kind and priority of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Label {
    pub(super) priority: Priority,
    pub(super) kind: Kind,
}

/// Send priorities, most urgent first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Priority {
    /// Records that a writer waits for, and the small messages of the protocol.
    Awaited,
    /// New records of a lazy shard, and responses to a scrub (a comparison of the replicas' contents).
    Live,
    /// Data that brings a replica up to date.
    CatchUp,
}

pub(super) const PRIORITIES: [Priority; 3] = [Priority::Awaited, Priority::Live, Priority::CatchUp];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Records {
        stream: u64,
        first: Option<LogPosition>,
    },
    /// The primary's response to a replica's subscription, which starts a new stream of records.
    Branch {
        stream: u64,
    },
    /// A chunk of a full copy or a delta.
    Chunk,
    /// A page of orphans.
    Orphans,
    Other,
}

impl Label {
    #[inline]
    pub fn of(message: &Message) -> Label {
        let (priority, kind) = match message {
            Message::Records(sent) => {
                let priority = match (sent.catches_up, sent.may_wait) {
                    (true, _) => Priority::CatchUp,
                    (false, true) => Priority::Live,
                    (false, false) => Priority::Awaited,
                };
                let (stream, first) = (sent.stream, sent.records.first().map(|r| r.position()));
                (priority, Kind::Records { stream, first })
            }
            Message::Branch(branch) => {
                let stream = branch.stream;
                (Priority::Awaited, Kind::Branch { stream })
            }
            Message::CopyChunk(_) | Message::Delta(_) => (Priority::CatchUp, Kind::Chunk),
            Message::Submit(submit) if !submit.orphans.is_empty() => {
                (Priority::CatchUp, Kind::Orphans)
            }
            Message::Scrubbed(_) => (Priority::Live, Kind::Other),
            _ => (Priority::Awaited, Kind::Other),
        };
        Label { priority, kind }
    }

    /// Whether the message neither affects other queued messages nor counts as catch-up data.
    #[inline]
    pub(super) fn is_plain(self) -> bool {
        self.priority != Priority::CatchUp && !matches!(self.kind, Kind::Branch { .. })
    }

    pub(super) fn is_records_of(self, priority: Priority) -> bool {
        self.priority == priority && matches!(self.kind, Kind::Records { .. })
    }
}
