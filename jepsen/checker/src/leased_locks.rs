//! Checks locks with leases, one per key: no holder loses a lock early, and no lock has two holders.
//!
//! | function | argument | result |
//! |---|---|---|
//! | `acquire` | | `[holder token ms]`: a unique holder id, a fencing token, and the lease's duration |
//! | `renew`, `release` | the holder | whether the holder still had its lease |
//! | `read` | | the holder, or nil |
//!
//! A lease lasts at least its duration from the *invocation* of its grant or of its last acknowledged renewal. The
//! check uses the history's times, so they must come from one clock that runs as fast as the servers' clocks. How late
//! a lease ends is not checked.

use super::CheckResult;
use super::models::unknown_function;
use super::report::Report;
use crate::history::{InputError, Operation, Operations, Outcome, Value};
use std::collections::BTreeMap;

const TWO_HOLDERS: &str = "two-holders";
const ENDED_EARLY: &str = "ended-early";
const CAME_BACK: &str = "came-back";
const TOKEN: &str = "token-not-rising";

/// An operation with its parsed meaning and its times.
#[derive(Clone, Copy)]
struct Step<'a> {
    number: u32,
    operation: &'a Operation,
    observed: Observation,
    began_ns: i64,
    ended_ns: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Observation {
    Acquired(Grant),
    Read(Option<i64>),
    Renewed(i64),
    /// The lease has ended, although the lock may remain visible a little longer.
    NotRenewed(i64),
    Released(i64),
    NotReleased(i64),
    PerhapsReleased(i64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Grant {
    holder: i64,
    token: i64,
    ttl_ns: i64,
}

pub fn leased_locks(operations: &Operations) -> Result<CheckResult, InputError> {
    let mut report = Report::new(&[TWO_HOLDERS, ENDED_EARLY, CAME_BACK, TOKEN]);
    let mut locks: BTreeMap<Option<&Value>, Vec<Step>> = BTreeMap::new();
    for (number, operation) in (0..).zip(&operations.all) {
        if let Some(step) = step(number, operations.name(operation), operation)? {
            report.count(operation);
            locks.entry(operation.key.as_ref()).or_default().push(step);
        }
    }
    let (mut holders, mut expired) = (0, 0);
    for steps in locks.values() {
        let mut by_holder: BTreeMap<i64, Vec<Step>> = BTreeMap::new();
        for step in steps {
            if let Some(holder) = step.observed.holder() {
                by_holder.entry(holder).or_default().push(*step);
            }
        }
        let mut acquired: Vec<(Grant, Step)> = steps.iter().filter_map(Step::grant).collect();
        for (grant, step) in &acquired {
            let own = &by_holder[&grant.holder];
            holders += 1;
            expired += u64::from(check_holder(*grant, step, steps, own, &mut report));
        }
        acquired.sort_by_key(|(grant, _)| grant.token);
        check_tokens(&acquired, &mut report);
    }
    report.figure("holders", holders);
    report.figure("expired", expired);
    Ok(report.result_unless((holders == 0).then(|| "nobody got a lock".to_string())))
}

/// Checks one holder. `steps` are those of its lock, and `own` those that name the holder. Returns whether the holder
/// was seen to lose the lock without releasing it.
fn check_holder(
    grant: Grant,
    acquired: &Step,
    steps: &[Step],
    own: &[Step],
    report: &mut Report,
) -> bool {
    let holder = grant.holder;
    let steps_of = |kinds: &[Observation]| -> Vec<&Step> {
        let found = own.iter().filter(|step| kinds.contains(&step.observed));
        found.collect()
    };
    let renewed = steps_of(&[acquired.observed, Observation::Renewed(holder)]);
    let renewed = renewed.last().copied().unwrap_or(acquired);
    let released = steps_of(&[
        Observation::Released(holder),
        Observation::PerhapsReleased(holder),
    ]);
    let released_ns = released.first().map_or(i64::MAX, |step| step.began_ns);
    // The holder must keep the lock until it starts a release or its lease can have expired.
    let safe_ns = released_ns.min(renewed.began_ns.saturating_add(grant.ttl_ns));

    let gone = first_loss(holder, acquired, steps);
    let refused = steps_of(&[Observation::NotRenewed(holder)]);
    let mut ends = gone.into_iter().chain(refused);
    if let Some(end) = ends.find(|end| end.ended_ns < safe_ns) {
        let name = match end.observed {
            Observation::Acquired(_) => TWO_HOLDERS,
            _ => ENDED_EARLY,
        };
        report.found(name, &[acquired.number, renewed.number, end.number], || {
            let (line, early_ms) = (end.operation.end_line, (safe_ns - end.ended_ns) / 1_000_000);
            format!("in line {line} holder {holder} has lost its lock, {early_ms} ms too early")
        });
    }
    let Some(gone) = gone else {
        return false;
    };
    let seen = [
        Observation::Read(Some(holder)),
        Observation::Renewed(holder),
        Observation::Released(holder),
    ];
    let mut seen = steps_of(&seen).into_iter();
    if let Some(back) = seen.find(|step| step.operation.invoked > gone.operation.ended) {
        report.found(
            CAME_BACK,
            &[acquired.number, gone.number, back.number],
            || {
                let (gone, back) = (gone.operation.end_line, back.operation.end_line);
                format!(
                    "holder {holder} had lost its lock in line {gone}, and has it in line {back}"
                )
            },
        );
    }
    released.is_empty()
}

/// Returns the first step to complete among those that began after the acquisition and show that the holder has lost
/// the lock.
fn first_loss<'a>(holder: i64, acquired: &Step, steps: &'a [Step]) -> Option<&'a Step<'a>> {
    let after = steps.partition_point(|step| step.operation.invoked < acquired.operation.ended);
    let mut first: Option<&Step> = None;
    for step in &steps[after..] {
        let ended = first.map_or(u32::MAX, |first| first.operation.ended);
        if step.operation.invoked > ended {
            break;
        }
        let shows_loss = match step.observed {
            Observation::Acquired(_) => true,
            Observation::Read(seen) => seen != Some(holder),
            Observation::Released(releaser) | Observation::NotReleased(releaser) => {
                releaser == holder
            }
            Observation::Renewed(_)
            | Observation::NotRenewed(_)
            | Observation::PerhapsReleased(_) => false,
        };
        if shows_loss && step.operation.ended < ended {
            first = Some(step);
        }
    }
    first
}

/// Checks that fencing tokens increase. `acquired` must be sorted by token.
fn check_tokens(acquired: &[(Grant, Step)], report: &mut Report) {
    for ((low, one), (high, other)) in acquired.iter().zip(acquired.iter().skip(1)) {
        if low.token == high.token || other.operation.ended < one.operation.invoked {
            report.found(TOKEN, &[other.number, one.number], || {
                let (line, token) = (one.operation.end_line, low.token);
                format!(
                    "line {line} gives token {token}, after {} was given",
                    high.token
                )
            });
        }
    }
}

/// Parses an operation. Returns `None` if it gives no information.
fn step<'a>(
    number: u32,
    name: &str,
    operation: &'a Operation,
) -> Result<Option<Step<'a>>, InputError> {
    let invalid = |what: &str| InputError::at(operation.end_line.max(operation.line), what);
    let holder = || {
        operation
            .asked
            .as_int()
            .ok_or_else(|| invalid("no holder is named"))
    };
    let observed = match (name, operation.outcome, &operation.answered) {
        ("release", Outcome::Unknown, _) => Observation::PerhapsReleased(holder()?),
        ("acquire" | "read" | "renew" | "release", Outcome::Failed | Outcome::Unknown, _) => {
            return Ok(None);
        }
        ("acquire", _, answer) => match answer.elements() {
            Some([Value::Int(holder), Value::Int(token), Value::Int(ms)]) => {
                Observation::Acquired(Grant {
                    holder: *holder,
                    token: *token,
                    ttl_ns: ms.saturating_mul(1_000_000),
                })
            }
            _ => return Err(invalid("an acquire is answered with [holder token ms]")),
        },
        ("read", _, Value::Nil) => Observation::Read(None),
        ("read", _, Value::Int(holder)) => Observation::Read(Some(*holder)),
        ("read", ..) => return Err(invalid("a read is answered with a holder, or nil")),
        ("renew", _, Value::Bool(true)) => Observation::Renewed(holder()?),
        ("renew", _, Value::Bool(false)) => Observation::NotRenewed(holder()?),
        ("release", _, Value::Bool(true)) => Observation::Released(holder()?),
        ("release", _, Value::Bool(false)) => Observation::NotReleased(holder()?),
        ("renew" | "release", ..) => return Err(invalid("the answer is neither true nor false")),
        _ => {
            return Err(unknown_function(
                name,
                operation,
                "acquire, renew, release, read",
            ));
        }
    };
    let ended_ns = match operation.outcome {
        Outcome::Ok => operation.end_time_ns,
        _ => Some(i64::MAX),
    };
    let times = operation.time_ns.zip(ended_ns);
    let (began_ns, ended_ns) = times.ok_or_else(|| invalid("leases are judged by times"))?;
    Ok(Some(Step {
        number,
        operation,
        observed,
        began_ns,
        ended_ns,
    }))
}

impl<'a> Step<'a> {
    fn grant(&self) -> Option<(Grant, Step<'a>)> {
        match self.observed {
            Observation::Acquired(grant) => Some((grant, *self)),
            _ => None,
        }
    }
}

impl Observation {
    fn holder(self) -> Option<i64> {
        match self {
            Observation::Read(holder) => holder,
            Observation::Acquired(Grant { holder, .. })
            | Observation::Renewed(holder)
            | Observation::NotRenewed(holder)
            | Observation::Released(holder)
            | Observation::NotReleased(holder)
            | Observation::PerhapsReleased(holder) => Some(holder),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::testing::{history, names, operations_of};
    use super::*;

    /// Holder 7 requests a lease of 1,000 ms at time 0. Each further line is `ms f argument type result`, and takes 10
    /// ms.
    fn found(lines: &[&str]) -> Vec<&'static str> {
        let mut text = String::new();
        for (process, line) in ["0 acquire nil ok [7 5 1000]"]
            .iter()
            .chain(lines)
            .enumerate()
        {
            let words: Vec<&str> = line.splitn(5, ' ').collect();
            let began = words[0].parse::<i64>().unwrap() * 1_000_000;
            let ended = (words[3], words[4], began + 10_000_000);
            for (kind, value, time) in [("invoke", words[2], began), ended] {
                let f = words[1];
                text += &format!(
                    "{{:process {process} :type :{kind} :f :{f} :value {value} :time {time}}}\n"
                );
            }
        }
        names(&leased_locks(&history(&text)).unwrap())
    }

    #[test]
    fn a_lease_lasts_its_time_from_the_last_acknowledged_renewal() {
        assert_eq!(found(&["990 read nil ok nil"]), [""; 0]);
        assert_eq!(found(&["980 read nil ok nil"]), [ENDED_EARLY]);
        assert_eq!(found(&["980 renew 7 ok false"]), [ENDED_EARLY]);
        assert_eq!(found(&["980 release 7 ok false"]), [ENDED_EARLY]);
        let late = "1400 read nil ok nil";
        assert_eq!(found(&["500 renew 7 ok true", late]), [ENDED_EARLY]);
        assert_eq!(found(&["500 renew 7 info 7", late]), [""; 0]);
    }

    #[test]
    fn only_a_release_that_may_have_run_lets_the_next_one_in() {
        let next = "200 acquire nil ok [8 6 1000]";
        assert_eq!(found(&[next]), [TWO_HOLDERS]);
        assert_eq!(found(&["100 release 7 fail 7", next]), [TWO_HOLDERS]);
        assert_eq!(found(&["100 release 7 info 7", next]), [""; 0]);
        assert_eq!(found(&["100 release 7 ok true", next]), [""; 0]);
    }

    #[test]
    fn a_lost_lock_does_not_come_back_and_tokens_increase() {
        let seen = "1200 read nil ok 7";
        assert_eq!(found(&["1100 renew 7 ok false", seen]), [""; 0]);
        assert_eq!(found(&["1100 read nil ok nil", seen]), [CAME_BACK]);
        assert_eq!(found(&["100 release 7 ok true", seen]), [CAME_BACK]);
        assert_eq!(found(&["1100 acquire nil ok [8 4 1000]"]), [TOKEN]);
        assert_eq!(found(&["1100 acquire nil ok [8 5 1000]"]), [TOKEN]);
    }

    #[test]
    fn a_history_without_times_or_of_another_kind_is_refused() {
        let line = |text| leased_locks(&operations_of(text)).unwrap_err().line;
        assert_eq!(line("0 invoke acquire nil\n0 ok acquire [7 5 1000]"), 2);
        assert_eq!(line("0 invoke add 1"), 1);
    }
}
