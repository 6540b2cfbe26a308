//! Test functions for requests that the primary computes, in addition to the [built-in ones](BuiltIn).

use crate::computed::{BuiltIn, Computed, Functions, State};
use crate::object::Value;
use crate::request::Op;
use bytes::Bytes;
use understudy_proto::failure::Failure;

/// `rename OLD NEW` moves a plain value to another key as a cleanup, and returns `moved` or `nothing`. `fail` panics.
#[derive(Clone, Copy, Debug)]
pub struct TestFunctions;

impl Functions for TestFunctions {
    fn call(
        &self,
        function: &str,
        input: &Bytes,
        state: &mut dyn State,
    ) -> Result<Computed, Failure> {
        match function {
            "rename" => rename(input, state),
            "fail" => panic!("on purpose"),
            _ => BuiltIn.call(function, input, state),
        }
    }
}

fn rename(input: &Bytes, state: &mut dyn State) -> Result<Computed, Failure> {
    let space = input.iter().position(|byte| *byte == b' ');
    let space = space.ok_or_else(|| Failure::field("call.input", "two keys"))?;
    let (old, new) = (input.slice(..space), input.slice(space + 1..));
    let stored = state.get(&old)?;
    let plain = stored.and_then(|object| match &object.component(b"")?.value {
        Value::Data(value) => Some(value.clone()),
        Value::Counter(_) => None,
    });
    Ok(match plain {
        Some(value) => Computed {
            is_cleanup: true,
            deleted_prefix: None,
            ops: vec![Op::Delete { key: old }, Op::Put { key: new, value }],
            response: Bytes::from_static(b"moved"),
        },
        None => Computed {
            response: Bytes::from_static(b"nothing"),
            ..Computed::default()
        },
    })
}
