//! What I7 demands of the copies that may be promoted, at the moment in which they count: a loss is seen when it becomes possible.
//!
//! These are steps 1 and 2 of the argument in `i7_acknowledged.rs`.

use super::i7_acknowledged::CopyShadows;
use super::{Checked, CopyShadow, Row, Violation};
use crate::shard::effect::WriteAnswer;
use crate::store::{Batch, StoreChange};
use understudy_proto::{CopyId, Epoch, LogPosition, ProcessId, ShardId};

/// A copy whose log did not grow for so long may be left behind: ten of the shortest intervals.
const LEFT_BEHIND_US: u64 = 500_000;

/// An answer says how many copies have the write besides the primary. Only those count that may be promoted: the secondaries of the
/// row that the primary knows. Who left the newest row had it, and may be deleted by now.
pub(super) fn counted_copies_have_it(
    shard: ShardId,
    answer: &WriteAnswer,
    secondaries: &[CopyId],
    row: &Row,
    copies: &CopyShadows,
) -> Checked {
    let has = |copy: &&CopyId| {
        let shadow = copies.get(&(shard, **copy));
        let left = !row.secondaries.contains(copy);
        left || shadow.is_some_and(|shadow| shadow.holds(answer.pair))
    };
    let have = secondaries.iter().filter(has).count();
    if have >= answer.copies_durable as usize {
        return Ok(());
    }
    let (pair, told) = (answer.pair, answer.copies_durable);
    let what =
        format!("shard {shard}: {pair} is said to be on {told} secondaries, and {have} have it");
    Err(Violation::new("I7", what))
}

/// Everybody stopped in good order: any copy may be promoted next, and nothing is cut off.
pub(super) fn all_copies_have(
    shard: ShardId,
    newest: LogPosition,
    row: &Row,
    copies: &CopyShadows,
    was_told: impl Fn(CopyId, Epoch) -> bool,
) -> Checked {
    let has = |copy: &CopyId| {
        let shadow = copies.get(&(shard, *copy));
        shadow.is_some_and(|shadow| shadow.holds(newest))
    };
    let primary = row.primary.map(ProcessId::copy);
    let all = row.secondaries.iter().copied().chain(primary);
    let all = all.filter(|copy| was_told(*copy, newest.epoch));
    // What an earlier failover cut off stands elsewhere in all logs, if anywhere.
    let (have, lack): (Vec<CopyId>, Vec<CopyId>) = all.partition(has);
    let Some(copy) = lack.first().filter(|_| !have.is_empty()) else {
        return Ok(());
    };
    let what =
        format!("shard {shard}: all nodes stopped, and {copy} lacks the acknowledged {newest}");
    Err(Violation::new("I7", what))
}

/// A primary trims only what every secondary of the managers' newest row has. One that lacks some of it could be promoted, and then the
/// primary's store could not undo it any more.
pub(super) fn have_what_is_trimmed(
    copy: CopyId,
    batch: &Batch,
    row: &Row,
    copies: &CopyShadows,
) -> Checked {
    let [StoreChange::TrimLog { .. }, StoreChange::PutMeta(meta)] = &batch.changes[..] else {
        return Ok(());
    };
    if row.primary.map(ProcessId::copy) != Some(copy) {
        return Ok(());
    }
    all_have(batch.shard, row.secondaries.iter(), meta.live.base, copies)
}

/// A copy that its primary made a secondary has everything before that primary's log.
pub(super) fn enter_with_the_log(
    shard: ShardId,
    old: Option<&Row>,
    row: &Row,
    copies: &CopyShadows,
) -> Checked {
    let Some(old) = old.filter(|old| old.epoch == row.epoch && old.primary == row.primary) else {
        return Ok(());
    };
    let primary = row.primary.and_then(|it| copies.get(&(shard, it.copy())));
    let base = primary.map_or(LogPosition::ZERO, CopyShadow::base);
    let entering = row.secondaries.difference(&old.secondaries);
    all_have(shard, entering, base, copies)
}

fn all_have<'a>(
    shard: ShardId,
    mut secondaries: impl Iterator<Item = &'a CopyId>,
    base: LogPosition,
    copies: &CopyShadows,
) -> Checked {
    let has = |copy: &CopyId| copies.get(&(shard, *copy)).is_some_and(|it| it.holds(base));
    let Some(copy) = secondaries.find(|copy| base != LogPosition::ZERO && !has(copy)) else {
        return Ok(());
    };
    let what =
        format!("shard {shard}: {copy} may be promoted, and lacks {base}, which its primary trims");
    Err(Violation::new("I7", what))
}

/// The same where the primary's log begins as it does because a full copy made it. Nobody waited then for a secondary that got no further,
/// and a person who forces a promotion accepts it.
pub(super) fn reach_the_log(
    shard: ShardId,
    row: &Row,
    copies: &CopyShadows,
    now_us: u64,
) -> Checked {
    let Some(primary) = row.primary.map(ProcessId::copy) else {
        return Ok(());
    };
    let base = copies.get(&(shard, primary)).map(CopyShadow::base);
    let Some(base) = base.filter(|base| *base != LogPosition::ZERO) else {
        return Ok(());
    };
    if row.in_sync.is_some() || row.forced.is_some() {
        return Ok(());
    }
    for copy in &row.secondaries {
        let shadow = copies.get(&(shard, *copy));
        // One that never had anything is left behind, too.
        let lacks = |shadow: &&CopyShadow| {
            !shadow.holds(base) && now_us < shadow.went_on_us + LEFT_BEHIND_US
        };
        if let Some(shadow) = shadow.filter(lacks) {
            let at = shadow.position();
            let what = format!(
                "shard {shard}: {copy} may be promoted with {at}, and the log of the primary {primary} begins after {base}"
            );
            return Err(Violation::new("I7", what));
        }
    }
    Ok(())
}
