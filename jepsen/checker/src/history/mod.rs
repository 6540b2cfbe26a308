//! Histories: the operations that clients invoked and their outcomes, from Understudy or from any other system.
//!
//! A parser for each syntax yields records. One decoder gives their fields a meaning, and either reports or refuses
//! everything that it does not use. [`History`] holds the resulting operations with that report. [`read()`] yields only
//! the [`Event`]s, which [`Operations`] pairs. Nothing here checks a history.

mod clock;
mod decode;
pub mod edn;
pub mod event;
pub mod jepsen_log;
pub mod json;
pub mod json_lines;
mod load;
mod number;
pub mod operation;
mod order;
pub mod read;
mod readers;
mod record;
mod source;
pub mod text;
mod ties;
pub mod value;
pub mod write;

pub use event::{Event, InputError};
pub use load::{History, ReadOptions};
pub use number::TimeUnit;
pub use operation::{NEVER, Operation, Operations, Outcome};
pub use order::{Disagreement, Order};
pub use read::{Format, read};
pub use source::{NemesisEvent, Notice, Remark, Source};
pub use value::Value;
