//! Finds the operation that supplied a component's new value, so that a record can refer to the operation instead of
//! repeating the value.

use crate::request::Op;
use bytes::Bytes;
use std::cell::OnceCell;
use std::collections::BTreeMap;

/// With more operations than this, an index replaces the linear search.
pub(super) const LINEAR_SEARCH_MAX: usize = 8;

/// An object key and a component name.
type ComponentKey<'a> = (&'a [u8], &'a [u8]);

/// The operations of a request that set a value.
pub(crate) struct OperationValues<'a> {
    ops: &'a [Op],
    /// The last operation that sets each component, if there are many operations. Decoding does not need it.
    last: OnceCell<BTreeMap<ComponentKey<'a>, usize>>,
}

impl<'a> OperationValues<'a> {
    /// With an empty slice, no value is ever found.
    pub fn new(ops: &'a [Op]) -> OperationValues<'a> {
        OperationValues {
            ops,
            last: OnceCell::new(),
        }
    }

    /// Returns the index of the last operation that sets the component, if it sets `value`.
    pub fn find(&self, key: &[u8], name: &[u8], value: &[u8]) -> Option<usize> {
        let target = (key, name);
        let sets_target = |op: &Op| value_set_by(op).is_some_and(|(other, _)| other == target);
        let index = || {
            let ops = self.ops.iter().enumerate();
            ops.filter_map(|(at, op)| Some((value_set_by(op)?.0, at)))
                .collect()
        };
        let at = match self.ops.len() <= LINEAR_SEARCH_MAX {
            true => self.ops.iter().rposition(sets_target)?,
            false => *self.last.get_or_init(index).get(&target)?,
        };
        self.value(at)
            .is_some_and(|op_value| std::ptr::eq(&op_value[..], value) || op_value == value)
            .then_some(at)
    }

    /// Returns the value that the operation at index `at` sets.
    pub fn value(&self, at: usize) -> Option<&'a Bytes> {
        let (_, value) = value_set_by(self.ops.get(at)?)?;
        Some(value)
    }
}

fn value_set_by(op: &Op) -> Option<(ComponentKey<'_>, &Bytes)> {
    match op {
        Op::Put { key, value } => Some(((key, b""), value)),
        Op::SetComponent { key, name, value } => Some(((key, name), value)),
        _ => None,
    }
}
