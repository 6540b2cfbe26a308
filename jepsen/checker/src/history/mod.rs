//! Histories: the operations that clients invoked and their outcomes, from Understudy or from any other system.
//!
//! [`read()`] parses several formats into a stream of [`Event`]s, and [`Operations`] pairs invocations with completions.
//! Nothing here checks a history.

pub mod edn;
pub mod event;
pub mod jepsen_log;
pub mod json_lines;
pub mod operation;
pub mod read;
pub mod text;
pub mod value;
pub mod write;

pub use event::{Event, InputError};
pub use operation::{NEVER, Operation, Operations, Outcome};
pub use read::{Format, read};
pub use value::Value;
