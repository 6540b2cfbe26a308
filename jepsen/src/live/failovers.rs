//! Samples the primaries during a run, and decides whether the faults caused a failover.
//!
//! Replicated systems mostly lose data in failovers, so a run in which the primary only disappears and returns shows
//! little about them.

use super::faults::{AppliedFault, FaultOutcome};
use super::recorder::Recorder;
use super::system::{Member, Role, System};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A new primary still counts if it is reported this soon after the fault, because a status request may wait for a
/// paused member.
const REPORT_DELAY_NS: i64 = 2_000_000_000;

/// A time on the history's clock, and the primaries from then on. A member appears once for each of its shards.
pub type PrimaryChange = (i64, Vec<String>);

/// Polls the system for its primaries until it is dropped.
pub(super) struct PrimarySampler {
    task: JoinSet<()>,
    changes: watch::Receiver<Vec<PrimaryChange>>,
}

impl PrimarySampler {
    pub fn start(system: Arc<dyn System>, recorder: Recorder) -> PrimarySampler {
        let (sender, changes) = watch::channel(Vec::new());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let members = system.members();
            let mut previous = Vec::new();
            loop {
                // An error says nothing about the primaries, and is normal during a fault.
                if let Ok(mut primaries) = system.holders(Role::Primary).await {
                    primaries.sort_unstable();
                    if primaries != previous {
                        let names = primaries.iter().map(|member| members[*member].name.clone());
                        sender.send_modify(|changes| {
                            changes.push((recorder.now_ns(), names.collect()))
                        });
                        previous = primaries;
                    }
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        });
        PrimarySampler { task, changes }
    }

    pub async fn end(mut self) -> Vec<PrimaryChange> {
        self.task.shutdown().await;
        self.changes.borrow().clone()
    }
}

/// The failovers that a run lacks, as sentences for its verdict.
#[derive(Default, Debug)]
pub struct Failovers {
    /// Reasons why the run must not pass.
    pub missing: Vec<String>,
    /// Limits of the run that do not make it invalid.
    pub remarks: Vec<String>,
}

impl Failovers {
    /// Assesses each name of `--nemesis` separately, because a system may notice a kill much sooner than a partition.
    pub(super) fn assess(
        members: &[Member],
        failover: Option<Duration>,
        faults: &[AppliedFault],
        changes: &[PrimaryChange],
    ) -> Failovers {
        let mut failovers = Failovers::default();
        let outages = faults
            .iter()
            .filter(|fault| fault.kind.is_outage() && fault.outcome == FaultOutcome::Installed);
        let names: BTreeSet<&str> = outages.clone().map(|fault| &*fault.wanted).collect();
        if members.len() < 2 || names.is_empty() {
            return failovers;
        }
        if changes.is_empty() {
            let remark =
                "the system reported no primary, so it is unknown whether a failover was tested";
            failovers.remarks.push(remark.to_string());
        }
        // The failover itself, and half as long again for the election and for writes.
        let is_long =
            |fault: &AppliedFault| failover.is_some_and(|time| fault.held >= time * 3 / 2);
        for name in names {
            let mut outages = outages.clone().filter(|fault| fault.wanted == name);
            let failed_over = |fault| has_successor(fault, members, changes);
            let of_primary = outages
                .clone()
                .filter_map(|fault| Some((fault, lost_primary(fault, members, changes)?)));
            if of_primary.clone().any(|(fault, _)| failed_over(fault)) {
                continue;
            }
            if let Some((fault, primary)) = of_primary.max_by_key(|(fault, _)| fault.held) {
                let (kind, seconds) = (fault.name(), fault.held.as_secs_f64());
                let text = format!(
                    "no member took over from the primary {primary} during {seconds:.1} s of {kind}"
                );
                match is_long(fault) {
                    true => failovers.missing.push(format!("{text}; raise the failover time, or report no primaries if the system never fails over")),
                    false => failovers.remarks.push(text),
                }
            } else if failover.is_some() && !changes.is_empty() && !outages.clone().any(failed_over)
            {
                failovers
                    .remarks
                    .push(format!("no failover was seen under '{name}'"));
            }
            if failover.is_some() && !outages.any(is_long) {
                failovers
                    .missing
                    .push(format!("'{name}' never lasted long enough for a failover"));
            }
        }
        failovers
    }
}

/// Returns the name of the primary that the fault isolated, if another member should have replaced it.
fn lost_primary<'a>(
    fault: &AppliedFault,
    members: &'a [Member],
    changes: &[PrimaryChange],
) -> Option<&'a str> {
    let target = &members[fault.isolated?];
    let before = primaries_before(fault, changes);
    let mut group = members.iter().filter(|member| member.group == target.group);
    // If the whole group is primary already, a takeover need not be visible.
    let all_are_primary = before.len() > 1 && group.all(|member| before.contains(&member.name));
    let was_primary = fault.kind.targets_primary() || before.contains(&target.name);
    (was_primary && !all_are_primary).then_some(&target.name)
}

/// Whether a member other than the isolated one gained a primary role during the fault.
fn has_successor(fault: &AppliedFault, members: &[Member], changes: &[PrimaryChange]) -> bool {
    let before = primaries_before(fault, changes);
    let isolated = fault.isolated.map(|member| &members[member].name);
    let roles = |primaries: &[String], name: &String| {
        primaries.iter().filter(|other| *other == name).count()
    };
    let during = &changes[changes_until(fault.began_ns, changes)
        ..changes_until(fault.ended_ns + REPORT_DELAY_NS, changes)];
    during.iter().any(|(_, primaries)| {
        primaries
            .iter()
            .any(|name| Some(name) != isolated && roles(primaries, name) > roles(before, name))
    })
}

/// The last primaries that were reported before the fault, or else the first ones of the run.
fn primaries_before<'a>(fault: &AppliedFault, changes: &'a [PrimaryChange]) -> &'a [String] {
    let earlier = &changes[..changes_until(fault.began_ns, changes)];
    let last = earlier.iter().rfind(|(_, primaries)| !primaries.is_empty());
    last.or(changes.first())
        .map_or(&[], |(_, primaries)| primaries)
}

fn changes_until(time_ns: i64, changes: &[PrimaryChange]) -> usize {
    changes.partition_point(|(at_ns, _)| *at_ns <= time_ns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{FaultKind, Target};

    const SECOND_NS: i64 = 1_000_000_000;

    /// Member `a` is down from second 10 to 20. Each letter is a member. Returns the reasons why the run is invalid.
    fn missing(members: &str, failover_s: u64, changes: &[(i64, &str)]) -> String {
        let names = |letters: &str| letters.chars().map(String::from).collect::<Vec<_>>();
        let members: Vec<Member> = names(members)
            .into_iter()
            .map(|name| Member { name, group: "all" })
            .collect();
        let changes: Vec<PrimaryChange> = changes
            .iter()
            .map(|(second, primaries)| (second * SECOND_NS, names(primaries)))
            .collect();
        let fault = AppliedFault {
            wanted: "kill".to_string(),
            kind: FaultKind::Kill(Target::One),
            began_ns: 10 * SECOND_NS,
            ended_ns: 20 * SECOND_NS,
            held: Duration::from_secs(10),
            what: String::new(),
            isolated: Some(0),
            outcome: FaultOutcome::Installed,
        };
        Failovers::assess(
            &members,
            Some(Duration::from_secs(failover_s)),
            &[fault],
            &changes,
        )
        .missing
        .concat()
    }

    #[test]
    fn only_a_new_primary_during_the_fault_is_a_takeover() {
        for (before, second, after, is_takeover) in [
            ("a", 15, "b", true),
            ("a", 15, "ab", true),
            ("ab", 15, "bb", true),
            ("ab", 15, "b", false),
            ("a", 15, "", false),
            ("a", 30, "b", false),
            ("b", 5, "a", false),
        ] {
            let missing = missing("abc", 5, &[(0, before), (second, after)]);
            assert_eq!(missing.is_empty(), is_takeover, "{before} to {after}");
        }
    }

    #[test]
    fn no_takeover_is_required_where_none_can_be_seen() {
        assert_eq!(missing("a", 5, &[(0, "a")]), "");
        assert_eq!(missing("abc", 5, &[]), "");
        assert_eq!(missing("abc", 5, &[(0, "b")]), "");
        assert_eq!(missing("abc", 5, &[(0, "abc")]), "");
    }

    #[test]
    fn faults_shorter_than_the_failover_do_not_suffice() {
        assert!(missing("abc", 30, &[]).contains("never lasted long enough"));
    }
}
