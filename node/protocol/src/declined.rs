//! The reason why an update that needed its subscribers' consent did not take effect. It is logged with the outcome, so
//! every retry gets the same response.

use crate::codec::{Malformed, Put, Reader};
use bytes::BufMut;
use understudy_proto::SubscriberId;

/// The outcome of an update that was declined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Declined {
    pub cause: DeclineCause,
    /// The subscribers that declined or did not respond in time. The list has a size limit.
    pub subscribers: Vec<Refusal>,
    /// The number of such subscribers that are not listed.
    pub unlisted: u64,
}

/// The event that ended the update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeclineCause {
    /// A subscriber declined. If one acceptance was enough, all subscribers declined.
    Refused,
    /// A subscriber did not respond in time.
    TimeOver,
    Cancelled,
}

/// A subscriber that did not accept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub subscriber: SubscriberId,
    /// The subscriber's display name.
    pub name: String,
    /// Empty if the subscriber did not respond.
    pub reason: String,
}

impl DeclineCause {
    pub fn as_str(self) -> &'static str {
        match self {
            DeclineCause::Refused => "refused",
            DeclineCause::TimeOver => "time-over",
            DeclineCause::Cancelled => "cancelled",
        }
    }

    fn tag(self) -> u8 {
        match self {
            DeclineCause::Refused => 1,
            DeclineCause::TimeOver => 2,
            DeclineCause::Cancelled => 3,
        }
    }

    fn of_tag(tag: u8) -> Result<DeclineCause, Malformed> {
        Ok(match tag {
            1 => DeclineCause::Refused,
            2 => DeclineCause::TimeOver,
            3 => DeclineCause::Cancelled,
            _ => return Err(Malformed("unknown decline cause")),
        })
    }
}

impl Declined {
    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        let size = |refusal: &Refusal| 24 + refusal.name.len() + refusal.reason.len();
        16 + self.subscribers.iter().map(size).sum::<usize>()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.cause.tag());
        out.put_varint(self.subscribers.len() as u64);
        for refusal in &self.subscribers {
            out.put_slice(&refusal.subscriber.to_bytes());
            out.put_bytes_field(refusal.name.as_bytes());
            out.put_bytes_field(refusal.reason.as_bytes());
        }
        out.put_varint(self.unlisted);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Declined, Malformed> {
        Ok(Declined {
            cause: DeclineCause::of_tag(reader.u8()?)?,
            subscribers: reader.list(|reader| {
                let id = SubscriberId::from_slice(&reader.take(16)?);
                Ok(Refusal {
                    subscriber: id.ok_or(Malformed("id of a subscriber"))?,
                    name: reader.text()?,
                    reason: reader.text()?,
                })
            })?,
            unlisted: reader.varint()?,
        })
    }
}
