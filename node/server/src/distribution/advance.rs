//! The steps of a distribution as a server has them: objects are wire messages, and offers have deadlines.

use bytes::Bytes;
use std::time::{Duration, Instant};
use understudy_ports::wire;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_response as told;
use understudy_proto::{LogPosition, RequestId, v1};
use understudy_protocol::feed::{self, Waiting};

/// A relay is offered an update again if the deadline has moved by more than this, because it reports the remaining time to others.
const MORE_TIME: Duration = Duration::from_secs(1);

pub type Advance = feed::Advance<v1::Object, Offer>;
pub type Change = feed::Change<v1::Object>;

/// An update that waits for consent.
#[derive(Clone, Debug)]
pub struct Offer {
    pub update: RequestId,
    /// The record that opened it.
    pub opened: LogPosition,
    /// It certainly waits now, whatever state a subscriber has. A relay hears of it again when it begins another stream.
    pub is_open: bool,
    /// The time for consent, as it was when it was heard of.
    pub time: Duration,
    /// About when that is over.
    pub until: Instant,
    /// What it would make of each object that it writes, in the order of their keys; `None`: it would be gone.
    pub objects: Vec<(Bytes, Option<v1::Object>)>,
}

impl feed::Offer for Offer {
    fn name(&self) -> Waiting {
        (self.update, self.opened)
    }

    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.objects.iter().map(|(key, _)| key)
    }

    fn writes(&self, key: &Bytes) -> bool {
        let found = self.objects.binary_search_by(|(other, _)| other.cmp(key));
        found.is_ok()
    }

    fn is_open(&self) -> bool {
        self.is_open
    }

    fn extends(&self, earlier: &Offer) -> bool {
        self.until > earlier.until + MORE_TIME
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

    /// Its time begins anew.
    pub(super) fn renewed(&self) -> Offer {
        Offer {
            until: Instant::now() + self.time,
            ..self.clone()
        }
    }

    /// What of it is in a scope. `None`: nothing.
    pub fn within(&self, scope: &Scope) -> Option<told::Offer> {
        let left = self.until.checked_duration_since(Instant::now());
        // It is open after its time: nobody decides at the moment, and whoever does so next gives the time once more.
        let left = left.filter(|left| !left.is_zero()).unwrap_or(self.time);
        let mut offer = told::Offer {
            update: Some(wire::request_id(self.update)),
            opened: Some(wire::log_position(self.opened)),
            left_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            ..told::Offer::default()
        };
        for (key, object) in self.objects.iter().filter(|(key, _)| scope.holds(key)) {
            match object {
                Some(object) => offer.objects.push(object.clone()),
                None => offer.deleted.push(key.clone()),
            }
        }
        let some = !offer.objects.is_empty() || !offer.deleted.is_empty();
        some.then_some(offer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn who_comes_late_has_the_rest_of_the_time_or_all_of_the_next_primarys() {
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
