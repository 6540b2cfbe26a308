//! Hooks for the mutants (deliberate bugs) in the lock table. Each hook returns its first argument, the correct value,
//! unless its mutant is active. [`crate::mutant`] explains the comments above the hooks.

use super::{Access, Wanted};
use crate::mutant::Mutant;
use crate::request::Op;
use understudy_proto::RequestId;

// in wanted.rs: `Wanted::of_keys(of_ops.chain(tested.map(|it| (it.key(), Access::Shared))))`
pub fn locks_of_request(mut wanted: Wanted) -> Wanted {
    if let Wanted::Keys(keys) = &mut wanted {
        keys.retain(|(_, access)| *access != Access::Shared || !Mutant::NoSharedLocks.on());
    }
    wanted
}

// in wanted.rs: op => (op.key(), `Access::Exclusive; op`),
pub fn access_of_write(access: Access, op: &Op) -> Access {
    match op {
        Op::Add { .. } if Mutant::AddKeepsResult.on() => Access::Add,
        _ => access,
    }
}

// in wanted.rs: `earlier.1.combined_with(later.1); (earlier.1, later.1)`
pub fn access_of_both(access: Access, both: (Access, Access)) -> Access {
    match both == (Access::Shared, Access::Add) && Mutant::AddHidesTest.on() {
        true => Access::Add,
        false => access,
    }
}

// in wanted.rs: `n.unsigned_abs() <= SHARED_COUNTER_MAX`
pub fn has_room(has_room: bool) -> bool {
    has_room || Mutant::AddIgnoresOverflow.on()
}

// in wanted.rs: keys.extend(`id`.map(
pub fn id_to_lock(id: Option<RequestId>) -> Option<RequestId> {
    id.filter(|_| !Mutant::AttemptsShareId.on())
}

// in queue.rs: before.any(|it| `!it.is_parked; self.held_as` &&
pub fn waiter_blocks(blocks: bool, held_as: Option<Access>) -> bool {
    let is_overtaken = held_as == Some(Access::Add) && Mutant::AddsOvertake.on();
    (blocks || Mutant::NeverPark.on()) && !is_overtaken
}
