//! Hooks for the mutants (deliberate bugs) in a replica's local state. Each hook returns its first argument, the
//! correct value, unless its mutant is active.
//!
//! A build with mutants inserts the calls (see [`crate::mutant`]). The comment `in <file>: <code>` above a hook quotes
//! the place. The part in backticks becomes the hook's arguments, with a semicolon after the first.

use crate::dedup::DedupEntry;
use crate::mutant::Mutant;
use crate::record::{Body, Record};
use understudy_proto::{LogPosition, RequestId};

type Entry = (RequestId, Option<DedupEntry>);

// in log.rs: for (id, entry) in `record.dedup_after(); &record` {
pub fn entries_to_write(
    entries: impl Iterator<Item = Entry>,
    record: &Record,
) -> impl Iterator<Item = Entry> {
    let is_part = matches!(&record.body, Body::Request(body) if body.is_part());
    let is_lost = Mutant::ForgetDedupEntry.on() || (is_part && Mutant::DecisionWithoutEntry.on());
    entries.filter(move |_| !is_lost)
}

/// Returns the position that the primary's disk must reach before the primary serves bounded reads.
// in reading.rs: let acknowledged = `self.live.applied.unwrap_or(self.durable())`;
pub fn fresh_position(acknowledged: LogPosition) -> LogPosition {
    match Mutant::FreshBeforeItsDisk.on() {
        true => LogPosition::ZERO,
        false => acknowledged,
    }
}

// in apply.rs: if `position.version <= state.position.version` {
pub fn is_known(is_known: bool) -> bool {
    is_known && !Mutant::ApplyOutOfOrder.on()
}

// in apply.rs: let is_next = `position.version == state.position.version.next() && position.epoch >= state.position.epoch`;
// in apply.rs: let is_next = `record.previous == state.position && record.previous_checksum == state.checksum`;
pub fn is_next(is_next: bool) -> bool {
    is_next || Mutant::ApplyOutOfOrder.on()
}

/// Returns whether a change may be skipped if its object differs from the one that the record found.
// in apply.rs: match `rebuilt` {
// in generation.rs: match `rebuilt` {
pub fn may_skip(may_skip: bool) -> bool {
    may_skip || Mutant::ApplyOutOfOrder.on()
}

// in received.rs: let object = `state.newest(shard, stored, key); || state.durable(shard, stored, key)`?;
pub fn state_to_run_on<S>(newest: S, durable: impl FnOnce() -> S) -> S {
    match Mutant::OperationOnWhatIsDurable.on() {
        true => durable(),
        false => newest,
    }
}

// in damage.rs: suspect: `self.suspect`,
pub fn is_suspect(is_suspect: bool) -> bool {
    is_suspect && !Mutant::TrustDamagedCopy.on()
}

// in undo.rs: } else if `!is_kept` {
pub fn may_drop(may_drop: bool) -> bool {
    may_drop || Mutant::DropOrphans.on()
}

// in reading.rs: Some(_) => `self.live.committed(shard, stored, key); || self.live.newest(shard, stored, key)`,
pub fn state_to_read<S>(committed: S, newest: impl FnOnce() -> S) -> S {
    match Mutant::VisibleBeforeCommit.on() {
        true => newest(),
        false => committed,
    }
}

// in witness.rs: if `beacon.leased` {
pub fn is_leased(is_leased: bool) -> bool {
    is_leased || Mutant::LeaselessBeaconResets.on()
}

// in split.rs: if `overlay.dedup(id).is_none()` {
pub fn must_copy_entry(must_copy: bool) -> bool {
    must_copy && !Mutant::SplitDropsDedup.on()
}

// in split.rs: let is_durable = `splitting.batch <= self.persisted()`;
pub fn are_children_durable(are_durable: bool) -> bool {
    are_durable || Mutant::SwitchBeforeDurable.on()
}

// in split.rs: for key in `std::mem::take(provisional)` {
pub fn keys_to_take_back<K>(mut keys: Vec<K>) -> Vec<K> {
    if Mutant::KeepProvisional.on() {
        keys.clear();
    }
    keys
}
