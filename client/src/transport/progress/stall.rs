//! Decides when an attempt has stalled. The code reads no clock, and is called a few times per timeout.
//!
//! An attempt has stalled in two cases:
//!
//! - **The connection is silent.** No request or response has made progress on it for the timeout. This detects a
//!   frozen server.
//! - **The request is stuck** at a server that serves others. The server has had the whole request for the timeout, and no part of the
//!   response is on its way.
//!
//! Two pings establish the second case. The first is sent behind the request, and its acknowledgement starts the timeout. The second is sent
//! when the timeout is over. Its acknowledgement queues behind everything that the server had sent by then, so a response that has not
//! begun to arrive before it was not sent in time. The traffic of other requests therefore extends an attempt only while it is ahead of it.
//!
//! Requests that share a stream cannot tell whose response is arriving. But the server sends responses in the order in which they become
//! ready. So a request is also stuck if the response to a request that was sent a whole timeout later has arrived.

use super::link::LinkState;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::limits::DEADLINE_MS_MAX;

/// An attempt is checked this many times per timeout. Most attempts end before their first check.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// The limits of one attempt.
#[derive(Clone, Copy, Debug)]
pub struct AttemptLimit {
    pub(super) began: Instant,
    pub(super) timeout: Duration,
    pub(super) deadline: Instant,
}

impl AttemptLimit {
    /// The attempt may go without progress for `timeout`, and ends at `deadline` in any case.
    pub fn new(began: Instant, timeout: Duration, deadline: Instant) -> AttemptLimit {
        let timeout = timeout.min(Duration::from_millis(DEADLINE_MS_MAX));
        AttemptLimit {
            began,
            timeout,
            deadline,
        }
    }

    pub(crate) fn began(&self) -> Instant {
        self.began
    }

    pub(crate) fn first_check(&self) -> Instant {
        self.check_after(self.began)
    }

    fn check_after(&self, now: Instant) -> Instant {
        self.deadline.min(now + self.timeout / CHECKS_PER_TIMEOUT)
    }
}

/// The progress of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CallState {
    /// The whole request was written to the socket.
    pub written: bool,
    /// The last arrival of bytes that may belong to the request's response.
    pub received_at: Option<Instant>,
    /// The start of the newest attempt on the same stream that has its response.
    pub newest_answered: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stalled,
    Wait { until: Instant, ping: bool },
}

#[derive(Debug)]
pub(super) struct Stall {
    limit: AttemptLimit,
    /// The longest that congestion has made the timeout during this attempt.
    silence_max: Duration,
    /// By this time the server had read the whole request.
    delivered_at: Option<Instant>,
    /// The attempt waits for the acknowledgement of a ping that was sent at this time or later.
    pinged_at: Option<Instant>,
}

impl Stall {
    pub fn new(limit: AttemptLimit) -> Stall {
        Stall {
            limit,
            silence_max: limit.timeout,
            delivered_at: None,
            pinged_at: None,
        }
    }

    /// `extended_timeout` is the timeout with the current extension for congestion.
    pub fn check(
        &mut self,
        now: Instant,
        extended_timeout: Duration,
        link: LinkState,
        call: CallState,
    ) -> Verdict {
        self.silence_max = self.silence_max.max(extended_timeout);
        let active_at = latest(self.limit.began, link.active_at.max(call.received_at));
        let end = self.limit.deadline.min(active_at + self.silence_max);
        if now >= end {
            return Verdict::Stalled;
        }
        if self.delivered_at.is_none() {
            self.delivered_at = self.acked_at(link);
        }
        let needs_ping = match self.delivered_at {
            // Without other traffic, the rule for a silent connection ends the attempt first.
            None => call.written && active_at > self.limit.began,
            Some(delivered) => {
                let due = latest(delivered, call.received_at) + self.limit.timeout;
                self.pinged_at = self.pinged_at.filter(|pinged| *pinged >= due);
                let overtaken = call.newest_answered >= Some(delivered + self.limit.timeout);
                if overtaken || self.acked_at(link).is_some() {
                    return Verdict::Stalled;
                }
                now >= due
            }
        };
        let ping = needs_ping && self.pinged_at.is_none();
        if ping {
            self.pinged_at = Some(now);
        }
        let until = end.min(self.limit.check_after(now));
        Verdict::Wait { until, ping }
    }

    /// Returns when the ping that the attempt waits for was acknowledged, if it was.
    fn acked_at(&self, link: LinkState) -> Option<Instant> {
        let round_trip = link.last_round_trip?;
        (round_trip.sent >= self.pinged_at?).then_some(round_trip.acknowledged)
    }
}

fn latest(time: Instant, other: Option<Instant>) -> Instant {
    other.map_or(time, |other| other.max(time))
}

#[cfg(test)]
mod tests {
    use super::super::link::RoundTrip;
    use super::*;

    const NEVER: u64 = u64::MAX;
    const DEADLINE: u64 = 60_000;

    /// The events around an attempt with a timeout of 1 s. All times are milliseconds since its start.
    #[derive(Clone, Copy)]
    struct Scenario {
        active_until: u64,
        written_at: u64,
        /// Acknowledgements queue until then.
        queued_until: u64,
        receives_until: u64,
        /// Requests that are sent later get their responses at once.
        others_answered: bool,
        extended_timeout: u64,
    }

    const QUIET: Scenario = Scenario {
        active_until: 0,
        written_at: 0,
        queued_until: 0,
        receives_until: 0,
        others_answered: false,
        extended_timeout: 1_000,
    };
    const BUSY: Scenario = Scenario {
        active_until: NEVER,
        ..QUIET
    };

    fn stalls_at(scenario: Scenario) -> u64 {
        run(scenario).0
    }

    /// Returns the time of the stall, and that of the last ping.
    fn run(scenario: Scenario) -> (u64, Option<u64>) {
        let began = Instant::now();
        let at = |ms: u64| began + Duration::from_millis(ms);
        let mut stall = Stall::new(AttemptLimit::new(began, at(1_000) - began, at(DEADLINE)));
        let (mut now, mut pinged) = (1_000 / u64::from(CHECKS_PER_TIMEOUT), None);
        loop {
            let acknowledged = pinged.filter(|_| now >= scenario.queued_until);
            let link = LinkState {
                active_at: Some(at(now.min(scenario.active_until))),
                last_round_trip: acknowledged.map(|sent: u64| RoundTrip {
                    sent: at(sent),
                    acknowledged: at(sent.max(scenario.queued_until)),
                }),
            };
            let call = CallState {
                written: now >= scenario.written_at,
                received_at: Some(at(now.min(scenario.receives_until))),
                newest_answered: scenario.others_answered.then(|| at(now)),
            };
            match stall.check(at(now), at(scenario.extended_timeout) - began, link, call) {
                Verdict::Stalled => return (now, pinged),
                Verdict::Wait { until, ping } => {
                    pinged = ping.then_some(now).or(pinged);
                    now = (until - began).as_millis() as u64;
                }
            }
        }
    }

    #[test]
    fn a_silent_server_is_left_one_timeout_after_the_last_progress() {
        let mut frozen = QUIET;
        frozen.queued_until = NEVER;
        assert_eq!((stalls_at(QUIET), stalls_at(frozen)), (1_000, 1_000));
        frozen.active_until = 7_010;
        assert_eq!(stalls_at(frozen), 8_010);
        frozen.extended_timeout = 2_500;
        assert_eq!(stalls_at(frozen), 9_510);
    }

    #[test]
    fn a_late_request_causes_no_ping_on_a_quiet_connection() {
        assert_eq!(run(QUIET), (1_000, None));
    }

    #[test]
    fn only_the_deadline_ends_a_transfer_that_advances() {
        let [mut unwritten, mut in_buffers, mut download] = [BUSY; 3];
        unwritten.written_at = NEVER;
        in_buffers.queued_until = NEVER;
        download.receives_until = NEVER;
        for scenario in [unwritten, in_buffers, download] {
            assert_eq!(stalls_at(scenario), DEADLINE);
        }
    }

    #[test]
    fn other_traffic_extends_an_attempt_only_while_it_is_ahead() {
        assert_eq!(stalls_at(BUSY), 1_250);
        let mut behind = BUSY;
        behind.queued_until = 9_000;
        assert_eq!(stalls_at(behind), 10_125);
        let mut overtaken = BUSY;
        (overtaken.receives_until, overtaken.others_answered) = (NEVER, true);
        assert_eq!(stalls_at(overtaken), 1_125);
    }
}
