//! The server's form of two messages of a distribution. An *advance* is a step from one state of the objects to the
//! next. An *offer* asks subscribers to consent to an update. Compared with the protocol's generic types, objects here
//! are wire messages, and offers have deadlines.

use bytes::Bytes;
use std::time::{Duration, Instant};
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_response as response;
use understudy_proto::{LogPosition, RequestId, v1};
use understudy_protocol::feed::{self, UpdateId};
use understudy_wire as wire;

/// A relay is offered an update again if the deadline has moved by more than this, because it reports the remaining time to others.
const DEADLINE_TOLERANCE: Duration = Duration::from_secs(1);

pub type Advance = feed::Advance<v1::Object, Offer>;
pub type Change = feed::Change<v1::Object>;

/// An update that waits for consent.
#[derive(Clone, Debug)]
pub struct Offer {
    pub update: RequestId,
    /// The log position of the record that opened the update.
    pub opened: LogPosition,
    /// Whether the update is known to be open now, whatever state a subscriber has. A relay is offered the update again
    /// on each new stream.
    pub is_open: bool,
    /// The time allowed for consent, as of when this server learned of the update.
    pub time: Duration,
    /// The approximate end of that time.
    pub until: Instant,
    /// The new state of each object that the update writes, in key order. `None` means a deletion.
    pub objects: Vec<(Bytes, Option<v1::Object>)>,
}

impl feed::Offer for Offer {
    fn name(&self) -> UpdateId {
        (self.update, self.opened)
    }

    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.objects.iter().map(|(key, _)| key)
    }

    fn writes(&self, key: &Bytes) -> bool {
        let index = self.objects.binary_search_by(|(other, _)| other.cmp(key));
        index.is_ok()
    }

    fn is_open(&self) -> bool {
        self.is_open
    }

    fn extends(&self, earlier: &Offer) -> bool {
        self.until > earlier.until + DEADLINE_TOLERANCE
    }
}

impl Offer {
    pub fn new(
        (update, opened): (RequestId, LogPosition),
        time: Duration,
        objects: Vec<(Bytes, Option<v1::Object>)>,
    ) -> Offer {
        Offer {
            update,
            opened,
            is_open: false,
            time,
            until: Instant::now() + time,
            objects,
        }
    }

    /// Returns the offer with its deadline restarted.
    pub(super) fn renewed(&self) -> Offer {
        Offer {
            until: Instant::now() + self.time,
            ..self.clone()
        }
    }

    /// Returns the part of the offer within `scope`, or `None` if that part is empty.
    pub fn within(&self, scope: &Scope) -> Option<response::Offer> {
        let left = self.until.checked_duration_since(Instant::now());
        // An update that is open past its deadline has no primary to decide it. The next primary grants the full time
        // again.
        let left = left.filter(|left| !left.is_zero()).unwrap_or(self.time);
        let mut offer = response::Offer {
            update: Some(wire::request_id(self.update)),
            opened: Some(wire::log_position(self.opened)),
            left_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            ..response::Offer::default()
        };
        for (key, object) in self.objects.iter().filter(|(key, _)| scope.holds(key)) {
            match object {
                Some(object) => offer.objects.push(object.clone()),
                None => offer.deleted.push(key.clone()),
            }
        }
        let overlaps = !offer.objects.is_empty() || !offer.deleted.is_empty();
        overlaps.then_some(offer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn an_offer_reports_the_remaining_time_or_the_full_time_once_overdue() {
        let update = RequestId {
            client: ClientId(1),
            sequence: Sequence(1),
        };
        let objects = vec![("a/1".into(), None)];
        let name = (update, LogPosition::new(1, 4));
        let mut offer = Offer::new(name, Duration::from_secs(30), objects);
        let scope = Scope::new([Bytes::from("a/")]).unwrap();
        let left = |offer: &Offer| offer.within(&scope).unwrap().left_ms;
        offer.until = Instant::now() + Duration::from_secs(10);
        assert!((1..=10_000).contains(&left(&offer)));
        offer.until = Instant::now();
        assert_eq!(left(&offer), 30_000);
        assert!(left(&offer.renewed()) > 20_000);
        assert!(feed::Offer::extends(&offer.renewed(), &offer));
        assert!(!feed::Offer::extends(&offer, &offer));
    }
}
