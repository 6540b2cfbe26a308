//! Derives the advice on a part that is in conflict. A missing fact never leads to a decision.

use super::{Evidence, Part};
use understudy_client::v1::get_outcome_response::{Part as ShardFate, part::Fate};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    AppliedHere,
    Take,
    Repair,
    Wait,
    Compare,
    NoneApplied,
}

impl Advice {
    /// Returns the name in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Advice::AppliedHere => "keep",
            Advice::Take => "take",
            Advice::Repair => "repair",
            Advice::Wait => "wait",
            Advice::Compare => "compare",
            Advice::NoneApplied => "none_applied",
        }
    }
}

impl Evidence {
    pub fn advice(&self) -> Advice {
        let elsewhere = |fate| self.is_elsewhere(fate);
        let may_change = |it: &ShardFate| matches!(it.fate(), Fate::Unreachable | Fate::InProgress);
        match (self.is_applied_here, self.part) {
            (Some(true), _) => Advice::AppliedHere,
            (Some(false), Part::Known) if elsewhere(Fate::Applied) => Advice::Take,
            (Some(false), Part::Lost) if elsewhere(Fate::Applied) => Advice::Repair,
            _ if self.fates.iter().any(may_change) => Advice::Wait,
            // A lost part belongs to a committed transaction, so some shard has forgotten its own part.
            (None, _) | (_, Part::Lost) => Advice::Compare,
            _ if self.fates.is_empty()
                || elsewhere(Fate::Unknown)
                || elsewhere(Fate::Unspecified) =>
            {
                Advice::Compare
            }
            _ => Advice::NoneApplied,
        }
    }

    /// Explains the conflict, and how to decide it.
    pub fn advice_text(&self) -> String {
        let advice = self.advice();
        let action = match advice {
            Advice::AppliedHere => {
                "This shard has already applied or repaired the part. Keep what is here (`--keep`), or the part would run twice"
            }
            Advice::Take => {
                "Another shard has applied its part, and this shard has not. Take this part (`--take`)"
            }
            Advice::Repair => {
                "Another shard has applied its part, but the operations of this part are lost. The conflict gets them if the old disk \
                 returns. If that disk is gone for good, write the missing changes with `--write-lines`"
            }
            Advice::Wait => {
                "A shard cannot be reached, or has not finished its part. Decide nothing yet, and look again when every shard has a primary, and no transaction is in doubt"
            }
            Advice::Compare => {
                "The cluster cannot tell which parts were applied, because a shard has forgotten the request or could not be searched. \
                 Compare the objects with your own records before you decide"
            }
            Advice::NoneApplied => {
                "No shard reports an applied part. To cancel the transaction, keep what is here (`--keep`) in all its conflicts. Its \
                 client may have been told that it was applied"
            }
        };
        let mut text = format!(
            "This is one shard's part of a transaction across shards, which may be half applied. {action}"
        );
        if advice == Advice::NoneApplied && self.is_elsewhere(Fate::Conflict) {
            text += ". First look at its conflicts in the other shards, and cancel it only if they all have this advice";
        }
        if self.conflict.request_id.client.is_keyed() {
            text += match advice {
                Advice::NoneApplied => {
                    ". Shards forget an idempotency key after `dedup_age_ms` (24 hours by default). If the transaction is older, \
                     compare the objects with your own records instead"
                }
                Advice::AppliedHere | Advice::Take | Advice::Repair => {
                    ". This assumes that no other request has used the same idempotency key"
                }
                Advice::Wait | Advice::Compare => "",
            };
        }
        text
    }

    fn is_elsewhere(&self, fate: Fate) -> bool {
        self.fates
            .iter()
            .any(|it| it.shard != self.conflict.shard && it.fate() == fate)
    }
}

/// Formats the fates in one line, as in "shards 1, 4: applied; shard 2: in conflict".
pub fn fates_text(fates: &[ShardFate]) -> String {
    let names = [
        (Fate::Applied, "applied"),
        (Fate::InProgress, "in progress"),
        (Fate::Conflict, "in conflict"),
        (Fate::Discarded, "discarded"),
        (Fate::Failed, "failed"),
        (Fate::Unknown, "unknown or expired"),
        (Fate::Unreachable, "not reachable"),
    ];
    let groups = names.into_iter().filter_map(|(fate, name)| {
        let shards = fates.iter().filter(|it| it.fate() == fate);
        match &Vec::from_iter(shards.map(|it| it.shard.to_string()))[..] {
            [] => None,
            [shard] => Some(format!("shard {shard}: {name}")),
            shards => Some(format!("shards {}: {name}", shards.join(", "))),
        }
    });
    match fates {
        [] => "unknown".to_string(),
        _ => Vec::from_iter(groups).join("; "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Fate::*;

    fn evidence(part: Part, is_applied_here: Option<bool>, fates: &[Fate]) -> Evidence {
        let fates = (0..).zip(fates).map(|(shard, fate)| ShardFate {
            shard,
            fate: *fate as i32,
        });
        Evidence {
            conflict: "0/01a20480-5567-7b5f-89b8-fa73fbb9dc77:17@1.4"
                .parse()
                .unwrap(),
            part,
            fates: fates.collect(),
            is_applied_here,
        }
    }

    #[test]
    fn a_decision_is_advised_only_if_its_facts_are_known() {
        let known = |here, fates: &[Fate]| evidence(Part::Known, here, fates).advice();
        let lost = |here, fates: &[Fate]| evidence(Part::Lost, here, fates).advice();
        let (yes, no) = (Some(true), Some(false));
        assert_eq!(known(no, &[Conflict, Applied, Unreachable]), Advice::Take);
        assert_eq!(known(yes, &[Conflict, Applied]), Advice::AppliedHere);
        assert_eq!(known(None, &[Conflict, Applied]), Advice::Compare);
        assert_eq!(known(no, &[Conflict, Failed]), Advice::NoneApplied);
        assert_eq!(known(no, &[Conflict, Failed, Unknown]), Advice::Compare);
        assert_eq!(known(no, &[Conflict, Unreachable]), Advice::Wait);
        assert_eq!(known(no, &[Conflict, InProgress]), Advice::Wait);
        assert_eq!(known(no, &[]), Advice::Compare);
        assert_eq!(lost(no, &[Conflict, Applied]), Advice::Repair);
        assert_eq!(lost(yes, &[Conflict, Applied]), Advice::AppliedHere);
        assert_eq!(lost(no, &[Conflict]), Advice::Compare);
    }

    #[test]
    fn shards_are_grouped_by_fate() {
        let fates = evidence(Part::Known, None, &[Conflict, Applied, Applied]).fates;
        assert_eq!(
            fates_text(&fates),
            "shards 1, 2: applied; shard 0: in conflict"
        );
    }
}
