//! The objects of the whole namespace at every *moment*, as if it had one log. Each committed record is a moment.
//!
//! All changes of a transaction appear at the moment of its decision. A read, or a transaction that only reads, must match
//! one moment between its arrival and its response. So the history is strictly serializable, and no search is needed.

use super::Objects;
use crate::evaluate::{Evaluated, evaluate};
use crate::object::{Object, Value};
use crate::outcome::Outcome;
use crate::record::conflict::is_reserved;
use crate::request::Request;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Write;
use understudy_proto::LogPosition;

/// A state of an object, and the moment from which it holds.
type State = (u64, Option<Object>);

#[derive(Debug, Default)]
pub(super) struct Timeline {
    now: u64,
    states: BTreeMap<Bytes, Vec<State>>,
}

/// Returns the position of a write that is decided, and whose record has not been seen yet.
pub fn promised() -> LogPosition {
    LogPosition::new(u64::MAX, u64::MAX)
}

/// Returns the object's values, and whether it expires. Its positions are not known in advance.
pub fn content(object: &Object) -> (Vec<(&Bytes, &Value)>, bool) {
    let values = object.visible_components().iter();
    (
        values.map(|it| (&it.name, &it.value)).collect(),
        object.expires_at_ms().is_some(),
    )
}

impl Timeline {
    pub fn now(&self) -> u64 {
        self.now
    }

    pub fn advance(&mut self) {
        self.now += 1;
    }

    pub fn keys(&self) -> Vec<Bytes> {
        self.states.keys().cloned().collect()
    }

    /// Sets the object's state. If the same content was promised, this one replaces it from the moment of the promise on.
    pub fn set(&mut self, key: &Bytes, object: Option<&Object>) {
        let states = self.states.entry(key.clone()).or_default();
        match states.last_mut() {
            Some((_, last)) if last.as_ref() == object => {}
            Some((_, last))
                if last.as_ref().is_some_and(|it| {
                    it.last.pair == promised() && Some(content(it)) == object.map(content)
                }) =>
            {
                *last = object.cloned();
            }
            _ => states.push((self.now, object.cloned())),
        }
    }

    /// Returns the object's states from the one that holds at `moment` on.
    fn states_since(&self, key: &Bytes, moment: u64) -> &[State] {
        let states = self.states.get(key).map_or(&[][..], Vec::as_slice);
        let begun = states.partition_point(|(from, _)| *from <= moment);
        &states[begun.saturating_sub(1)..]
    }

    pub fn at(&self, key: &Bytes, moment: u64) -> Option<&Object> {
        let (from, object) = self.states_since(key, moment).first()?;
        object.as_ref().filter(|_| *from <= moment)
    }

    fn evaluate_at(&self, request: &Request, moment: u64) -> Evaluated {
        let lookup = |key: &Bytes| Ok::<_, Infallible>(self.at(key, moment).cloned());
        let Ok(evaluated) = evaluate(request, promised(), lookup);
        evaluated
    }

    /// Runs a transaction now, checks its outcome, and promises its changes. Returns all objects that it names.
    pub fn run(&mut self, request: &Request, outcome: &Outcome) -> Result<Objects, String> {
        let evaluated = self.evaluate_at(request, self.now);
        if !evaluated.outcome.is_same_as(outcome) {
            let (keys, expected) = (request.keys().collect(), evaluated.outcome);
            let states = self.describe(&keys, self.now);
            return Err(format!("it gives {expected:?} at its decision{states}"));
        }
        for (key, object) in &evaluated.written.after {
            if !is_reserved(key) {
                self.set(key, object.as_ref());
            }
        }
        let after = |key: &Bytes| (key.clone(), self.at(key, self.now).cloned());
        Ok(request.keys().map(after).collect())
    }

    /// Checks a transaction that only reads, and that arrived at the moment `since`.
    pub fn check_outcome(
        &self,
        request: &Request,
        outcome: &Outcome,
        since: u64,
    ) -> Result<(), String> {
        let fits = |moment| {
            self.evaluate_at(request, moment)
                .outcome
                .is_same_as(outcome)
        };
        self.find_moment(request.keys().collect(), since, fits)
    }

    pub fn check_read(
        &self,
        keys: &[Bytes],
        objects: &[Option<Object>],
        since: u64,
    ) -> Result<(), String> {
        let fits = |moment| {
            let expected = keys.iter().map(|key| self.at(key, moment));
            expected.eq(objects.iter().map(Option::as_ref))
        };
        let found = self.find_moment(keys.iter().collect(), since, fits);
        found.map_err(|what| format!("a read of {keys:?} returns {objects:?}, but {what}"))
    }

    /// Tries `since`, and each later moment at which one of the objects changed.
    fn find_moment(
        &self,
        keys: BTreeSet<&Bytes>,
        since: u64,
        fits: impl Fn(u64) -> bool,
    ) -> Result<(), String> {
        let states = keys.iter().flat_map(|key| self.states_since(key, since));
        let later = states.map(|(from, _)| *from).filter(|from| *from > since);
        if later.chain([since]).any(fits) {
            return Ok(());
        }
        let (now, states) = (self.now, self.describe(&keys, since));
        Err(format!(
            "no moment from {since} to {now} has that result{states}"
        ))
    }

    /// Lists the objects' states for a failure report, one per line.
    fn describe(&self, keys: &BTreeSet<&Bytes>, since: u64) -> String {
        let mut text = String::new();
        for key in keys {
            for (from, object) in self.states_since(key, since) {
                let is_promised = object.as_ref().is_some_and(|it| it.last.pair == promised());
                let note = if is_promised { ", not finished," } else { "" };
                let _ = write!(text, "\n  {key:?} from moment {from}{note} is {object:?}");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::LastWrite;
    use crate::request::{Op, internal_request};

    #[test]
    fn a_read_must_see_all_of_a_decided_transaction_or_overlap_its_decision() {
        let keys = [Bytes::from("a"), Bytes::from("b")];
        let value = Bytes::from("new");
        let put = |key: &Bytes| Op::Put {
            key: key.clone(),
            value: value.clone(),
        };
        let request = internal_request(LogPosition::ZERO, keys.iter().map(put).collect());
        let last = LastWrite {
            pair: LogPosition::new(1, 2),
            request: request.id,
        };
        let new = Some(Object::plain(value.clone(), last));

        let mut timeline = Timeline::default();
        timeline.advance();
        assert!(
            timeline
                .run(&request, &Outcome::ConditionFailed(0))
                .is_err()
        );
        let outcome = timeline.evaluate_at(&request, 1).outcome;
        timeline.run(&request, &outcome).unwrap();
        for key in &keys {
            timeline.advance();
            timeline.set(key, new.as_ref());
        }

        let fits = |objects: [&Option<Object>; 2], since| {
            let objects = objects.map(Option::clone);
            timeline.check_read(&keys, &objects, since).is_ok()
        };
        assert!(fits([&None, &None], 0) && fits([&new, &new], 0) && fits([&new, &new], 1));
        assert!(!fits([&None, &None], 1), "a stale read");
        assert!(!fits([&new, &None], 0), "half a transaction");
    }
}
