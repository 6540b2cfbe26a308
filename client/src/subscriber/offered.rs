//! Tracks the open updates (writes that wait for the subscribers' consent) that were offered on one stream, and builds
//! the votes on them. A vote is the application's verdict, or a refusal if its check took too long, so that the writer
//! learns about a hanging check.

use super::status::Vote;
use crate::object::{pair, request_id, wire_pair, wire_request_id};
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::v1::subscribe_request::Answer;
use understudy_proto::v1::subscribe_response::{Offer, Settled};
use understudy_proto::{LogPosition, RequestId};

/// A late check is reported this long before the consent timeout, or a tenth of the remaining time if that is less.
const MARGIN_MAX: Duration = Duration::from_secs(2);

/// Updates that wait for consent on one stream.
#[derive(Debug, Default)]
pub struct OpenUpdates(Vec<OpenUpdate>);

#[derive(Debug)]
struct OpenUpdate {
    update: RequestId,
    opened: LogPosition,
    /// The time that the check may take.
    limit: Duration,
    deadline: Instant,
}

impl OpenUpdates {
    pub fn add(&mut self, offer: &Offer, now: Instant) {
        // The keeper rejects an offer without a request id.
        let Some(update) = offer.update.as_ref().and_then(request_id) else {
            return;
        };
        let left = Duration::from_millis(offer.left_ms.into());
        let limit = left - (left / 10).min(MARGIN_MAX);
        self.0.retain(|open| open.update != update);
        self.0.push(OpenUpdate {
            update,
            opened: pair(offer.opened),
            limit,
            deadline: now + limit,
        });
    }

    /// Removes an update that is no longer open.
    pub fn remove(&mut self, settled: &Settled) {
        let update = settled.update.as_ref().and_then(request_id);
        self.0.retain(|open| Some(open.update) != update);
    }

    /// Removes all updates when a full state arrives. The server offers the open ones again after that state.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Returns the next time at which a check becomes overdue.
    pub fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let limits = self.0.iter().map(|open| open.deadline);
        limits.filter(|until| *until > now).min()
    }

    /// Returns the votes to send. `verdicts` come from the application. `download` describes the download that delays
    /// its check, if any.
    pub fn votes(&self, verdicts: &[Vote], download: Option<&str>, now: Instant) -> Vec<Answer> {
        let answer = |open: &OpenUpdate| {
            let is_match =
                |verdict: &&Vote| (verdict.update, verdict.opened) == (open.update, open.opened);
            let timed_out = || {
                let seconds = open.limit.as_secs_f64();
                format!("its application did not check it within {seconds} s")
            };
            let refusal = match verdicts.iter().find(is_match) {
                Some(verdict) => verdict.refusal.clone(),
                None if now >= open.deadline => {
                    Some(download.map_or_else(timed_out, str::to_string))
                }
                None => return None,
            };
            Some(Answer {
                update: Some(wire_request_id(open.update)),
                opened: Some(wire_pair(open.opened)),
                accepted: refusal.is_none(),
                reason: refusal.unwrap_or_default(),
                ..Answer::default()
            })
        };
        self.0.iter().filter_map(answer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn a_vote_is_the_verdict_of_the_application_or_a_timeout() {
        let id = |sequence| RequestId {
            client: ClientId(7),
            sequence: Sequence(sequence),
        };
        let opened = LogPosition::new(1, 4);
        let offer = |sequence, left_ms| Offer {
            update: Some(wire_request_id(id(sequence))),
            opened: Some(wire_pair(opened)),
            left_ms,
            ..Offer::default()
        };
        let verdict = |sequence, opened, refusal: Option<&str>| Vote {
            update: id(sequence),
            opened,
            refusal: refusal.map(str::to_string),
        };
        let begin = Instant::now();
        let after = |ms| begin + Duration::from_millis(ms);
        let mut offered = OpenUpdates::default();
        offered.add(&offer(1, 1_000), begin);
        offered.add(&offer(2, 100_000), begin);
        assert_eq!(offered.next_deadline(begin), Some(after(900)));
        assert_eq!(offered.next_deadline(after(900)), Some(after(98_000)));
        let votes = |offered: &OpenUpdates, verdicts: &[Vote], at| {
            let answers = offered.votes(verdicts, None, at).into_iter();
            answers
                .map(|answer| (answer.accepted, answer.reason))
                .collect::<Vec<_>>()
        };
        assert_eq!(votes(&offered, &[], begin), []);
        let late = "its application did not check it within 0.9 s".to_string();
        assert_eq!(votes(&offered, &[], after(900)), [(false, late)]);
        let awaited = "the file 'x' is on its way";
        let answers = offered.votes(&[], Some(awaited), after(900));
        assert_eq!((answers.len(), &answers[0].reason[..]), (1, awaited));
        // A vote on an earlier opening of the same request does not count.
        let earlier = verdict(1, LogPosition::new(1, 2), None);
        assert_eq!(votes(&offered, &[earlier], begin), []);
        let both = [verdict(1, opened, None), verdict(2, opened, Some("no"))];
        let expected = [(true, String::new()), (false, "no".to_string())];
        assert_eq!(votes(&offered, &both, after(99_000)), expected);
        offered.remove(&Settled {
            update: Some(wire_request_id(id(1))),
            ..Settled::default()
        });
        assert_eq!(votes(&offered, &both, begin).len(), 1);
    }
}
