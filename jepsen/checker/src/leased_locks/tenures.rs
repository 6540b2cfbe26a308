//! Derives when each holder must have had its lock, and checks each holder's own operations against that.

use super::steps::{Observation, Step, numbers};
use super::{CAME_BACK, ENDED_EARLY, TWO_HOLDERS, UNEXPECTED};
use crate::history::{InputError, NEVER, Outcome};
use crate::report::Report;
use std::collections::BTreeMap;

/// The period in which one holder had the lock, or the instant at which a read found it free. Its bounds are event
/// indexes.
#[derive(Clone, Copy)]
pub struct Tenure<'a> {
    /// The acquisition, or the read of the free lock.
    pub origin: &'a Step<'a>,
    /// The first step to complete that proves that the tenure has started.
    pub first_seen: &'a Step<'a>,
    /// The last step to be invoked that took effect during the tenure.
    pub last_seen: &'a Step<'a>,
    /// Whether a release may have run.
    pub released: bool,
    /// The last acknowledged renewal, or else the origin.
    renewed: &'a Step<'a>,
    /// The first event at which the lease may have ended.
    protected_until: u32,
    protected_until_ns: i64,
}

/// The completions as (event index, greatest time so far). A recorder with several threads may write times slightly
/// out of order.
struct Clock(Vec<(u32, i64)>);

/// Returns the tenures of one lock. `steps` must be in invocation order.
pub fn tenures<'a>(
    steps: &'a [Step<'a>],
    report: &mut Report,
) -> Result<Vec<Tenure<'a>>, InputError> {
    let clock = Clock::new(steps);
    let free = steps
        .iter()
        .filter(|step| step.observed == Observation::Read(None));
    let mut tenures: Vec<_> = free
        .map(|read| Tenure::new(read, read, &[], &clock))
        .collect();
    // Holders without a grant get the acquisitions with unknown outcomes, both in order.
    let mut pending = steps
        .iter()
        .filter(|step| step.observed == Observation::PerhapsAcquired)
        .peekable();
    for (holder, first_seen, own) in holders(steps) {
        let in_time = |step: &&Step| step.operation.invoked < first_seen.operation.ended;
        let mut grants = own.iter().copied().filter(|step| step.grant().is_some());
        let origin = match (grants.next(), grants.next()) {
            (Some(first), Some(second)) => {
                let what = format!(
                    "holder {holder} already got this lock in line {}: holder ids must be unique",
                    first.operation.end_line
                );
                return Err(InputError::at(second.operation.end_line, what));
            }
            (None, _) => pending.next_if(in_time),
            (grant, None) => grant.filter(in_time),
        };
        let Some(origin) = origin else {
            report.found(UNEXPECTED, &[first_seen.number], || {
                let line = first_seen.operation.end_line;
                format!("line {line} shows holder {holder}, which had not acquired the lock")
            });
            continue;
        };
        let tenure = Tenure::new(origin, first_seen, &own, &clock);
        tenure.check_own_steps(&own, report);
        tenures.push(tenure);
    }
    Ok(tenures)
}

/// Returns each holder with the first step that shows it and all steps that name it, in order of appearance.
fn holders<'a>(steps: &'a [Step<'a>]) -> Vec<(i64, &'a Step<'a>, Vec<&'a Step<'a>>)> {
    let mut by_holder: BTreeMap<i64, Vec<&Step>> = BTreeMap::new();
    for step in steps {
        if let Some(holder) = step.observed.holder() {
            by_holder.entry(holder).or_default().push(step);
        }
    }
    let holders = by_holder.into_iter().filter_map(|(holder, own)| {
        let seen = own.iter().filter(|step| step.observed.shows_holder());
        Some((holder, *seen.min_by_key(|step| step.operation.ended)?, own))
    });
    let mut holders: Vec<_> = holders.collect();
    holders.sort_by_key(|(_, first_seen, _)| first_seen.operation.ended);
    holders
}

impl<'a> Tenure<'a> {
    fn new(
        origin: &'a Step<'a>,
        first_seen: &'a Step<'a>,
        own: &[&'a Step<'a>],
        clock: &Clock,
    ) -> Self {
        let later = || {
            own.iter()
                .copied()
                .filter(|step| step.number > origin.number)
        };
        let renewed = later()
            .rfind(|step| matches!(step.observed, Observation::Renewed(_)))
            .unwrap_or(origin);
        let release = own.iter().find(|step| {
            matches!(
                step.observed,
                Observation::Released(_) | Observation::PerhapsReleased(_)
            )
        });
        let expiry_ns = origin
            .grant()
            .map(|grant| renewed.began_ns.saturating_add(grant.ttl_ns));
        let expiry = expiry_ns.map_or(0, |time_ns| clock.first_event_at(time_ns));
        Tenure {
            origin,
            first_seen,
            last_seen: later()
                .rfind(|step| step.observed.shows_holder())
                .unwrap_or(origin),
            released: release.is_some(),
            renewed,
            protected_until: expiry.min(release.map_or(NEVER, |step| step.operation.invoked)),
            protected_until_ns: expiry_ns
                .unwrap_or(0)
                .min(release.map_or(i64::MAX, |step| step.began_ns)),
        }
    }

    pub fn token(&self) -> Option<i64> {
        Some(self.origin.grant()?.token)
    }

    pub fn latest_start(&self) -> u32 {
        self.first_seen.operation.ended
    }

    pub fn earliest_end(&self) -> u32 {
        self.protected_until.max(self.last_seen.operation.invoked)
    }

    /// Reports the first of the holder's own steps that shows the end of its lease or lock too early.
    fn check_own_steps(&self, own: &[&Step], report: &mut Report) {
        let mut released = None;
        for step in own {
            let after_grant = step.operation.invoked > self.latest_start();
            let tenure = match step.observed {
                Observation::Released(_) => {
                    if let Some(first) = released.replace(step) {
                        return Tenure {
                            last_seen: step,
                            ..*self
                        }
                        .report_loss(first, false, report);
                    }
                    *self
                }
                Observation::NotReleased(_) if after_grant => *self,
                // The lock may outlast the lease, so only a later renewal contradicts this step.
                Observation::NotRenewed(_) if after_grant => Tenure {
                    last_seen: self.renewed,
                    ..*self
                },
                _ => continue,
            };
            if step.operation.ended < tenure.earliest_end() {
                return tenure.report_loss(step, false, report);
            }
        }
    }

    /// Reports that `loss` shows the end of this tenure too early. `regranted` means that it shows another grant.
    pub fn report_loss(&self, loss: &Step, regranted: bool, report: &mut Report) {
        let holder = self
            .first_seen
            .observed
            .holder()
            .expect("a free lock has no duration to cut short");
        let line = loss.operation.end_line;
        if loss.operation.ended < self.protected_until {
            let name = if regranted { TWO_HOLDERS } else { ENDED_EARLY };
            report.found(
                name,
                &numbers(&[self.origin, self.first_seen, self.renewed, loss]),
                || {
                    let early_ms =
                        self.protected_until_ns.saturating_sub(loss.ended_ns) / 1_000_000;
                    format!(
                        "in line {line} holder {holder} has lost its lock, {early_ms} ms too early"
                    )
                },
            );
        } else {
            report.found(CAME_BACK, &numbers(&[self.first_seen, loss, self.last_seen]), || {
                let back = self.last_seen.operation.end_line;
                format!("holder {holder} had lost its lock in line {line}, and has it in line {back}")
            });
        }
    }
}

impl Clock {
    fn new(steps: &[Step]) -> Clock {
        let completed = steps
            .iter()
            .filter(|step| step.operation.outcome == Outcome::Ok);
        let mut events: Vec<_> = completed
            .map(|step| (step.operation.ended, step.ended_ns))
            .collect();
        events.sort_unstable();
        let mut greatest_ns = i64::MIN;
        for (_, time_ns) in &mut events {
            greatest_ns = greatest_ns.max(*time_ns);
            *time_ns = greatest_ns;
        }
        Clock(events)
    }

    /// Returns the first completion at or after this time.
    fn first_event_at(&self, time_ns: i64) -> u32 {
        let index = self.0.partition_point(|(_, at_ns)| *at_ns < time_ns);
        self.0.get(index).map_or(NEVER, |(event, _)| *event)
    }
}
