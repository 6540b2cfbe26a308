//! Derives the locks that a request needs from its operations and conditions.

use crate::computed::DELETE_PREFIX;
use crate::object::{Object, Value};
use crate::record::conflict::is_reserved;
use crate::request::{INTERNAL, Op, Request};
use crate::transaction::{TRANSACTION_PREFIX, writes};
use bytes::Bytes;
use understudy_proto::RequestId;
use understudy_proto::limits::LOCK_REQUESTS_MAX;

/// Additions share a lock only if the counter's magnitude is at most this.
const SHARED_COUNTER_MAX: u64 = 1 << 62;
/// The most that one request adds or subtracts in total under shared locks.
const SHARED_DELTA_MAX: u64 = 1 << 48;
/// So the holders of a lock cannot overflow the counter in any order, and need no reservations.
const _: () =
    assert!(SHARED_COUNTER_MAX + 2 * LOCK_REQUESTS_MAX as u64 * SHARED_DELTA_MAX < i64::MAX as u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    Exclusive,
    /// The request only reads or tests the object, which may be absent.
    Shared,
    /// The request only adds to the object's counters, and needs no result.
    Add,
}

impl Access {
    pub fn conflicts_with(self, other: Access) -> bool {
        self.combined_with(other) == Access::Exclusive
    }

    /// Returns the weakest access that allows both.
    pub fn combined_with(self, other: Access) -> Access {
        if self == other {
            self
        } else {
            Access::Exclusive
        }
    }
}

/// The locks that a request needs.
#[derive(Debug)]
pub enum Wanted {
    /// Distinct keys, in ascending order.
    Keys(Vec<(Bytes, Access)>),
    /// All keys with this prefix, exclusively. Such a request runs at once when its turn comes, and never holds the lock.
    Prefix(Bytes),
}

/// Whether the counter exists and is far from an overflow, so that additions to it succeed in any order.
pub fn has_room_to_add(object: Option<&Object>, name: &[u8]) -> bool {
    let value = object.and_then(|it| it.component(name)).map(|it| &it.value);
    matches!(value, Some(Value::Counter(n)) if n.unsigned_abs() <= SHARED_COUNTER_MAX)
}

/// Returns the name of the lock on a request id. No object has this key.
pub fn id_lock(id: RequestId) -> Bytes {
    let (client, sequence) = (id.client.0.to_be_bytes(), id.sequence.0.to_be_bytes());
    [TRANSACTION_PREFIX, &client, &sequence].concat().into()
}

impl Wanted {
    /// A client's request also waits for a part with the same id, so that it then finds the part's dedup entry.
    pub fn of(request: &Request) -> Wanted {
        let id = (request.id.client != INTERNAL).then_some(request.id);
        Wanted::of_objects(request).with_id(id, Access::Shared)
    }

    /// A participant that writes locks the id exclusively, because its finish record will need the dedup entry. So two attempts
    /// of a part exclude each other, even if they could share their keys.
    pub fn of_part(part: &Request) -> Wanted {
        match writes(&part.ops) {
            true => Wanted::of_objects(part).with_id(Some(part.id), Access::Exclusive),
            false => Wanted::of(part),
        }
    }

    fn with_id(mut self, id: Option<RequestId>, access: Access) -> Wanted {
        if let Wanted::Keys(keys) = &mut self {
            keys.extend(id.map(|id| (id_lock(id), access)));
        }
        self
    }

    fn of_objects(request: &Request) -> Wanted {
        if let Some(call) = &request.call {
            return Wanted::Prefix(match call.function == DELETE_PREFIX {
                true => call.input.clone(),
                false => Bytes::new(),
            });
        }
        let mut total = 0_u64;
        let of_ops = request.ops.iter().map(|op| match op {
            Op::Get { key } => (key, Access::Shared),
            Op::Add {
                key,
                delta,
                no_result: true,
                ..
            } if total + delta.unsigned_abs() <= SHARED_DELTA_MAX => {
                total += delta.unsigned_abs();
                (key, Access::Add)
            }
            op => (op.key(), Access::Exclusive),
        });
        let tested = request.preconditions.iter();
        Wanted::of_keys(of_ops.chain(tested.map(|it| (it.key(), Access::Shared))))
    }

    pub fn of_keys<'a>(keys: impl Iterator<Item = (&'a Bytes, Access)>) -> Wanted {
        let keys = keys.filter(|(key, _)| !is_reserved(key));
        let mut keys = Vec::from_iter(keys.map(|(key, access)| (key.clone(), access)));
        keys.sort_unstable();
        keys.dedup_by(|later, earlier| {
            let is_same = later.0 == earlier.0;
            if is_same {
                earlier.1 = earlier.1.combined_with(later.1);
            }
            is_same
        });
        Wanted::Keys(keys)
    }

    pub fn keys(&self) -> &[(Bytes, Access)] {
        match self {
            Wanted::Keys(keys) => keys,
            Wanted::Prefix(_) => &[],
        }
    }
}
