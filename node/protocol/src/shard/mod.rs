//! One copy of one shard: as primary it numbers, logs and streams records, as secondary it follows.
//!
//! `replica` takes each input and changes the role. `local` has what all roles use, `primary` and `secondary` have the state of
//! theirs; neither knows the other, and `local` knows neither. `effect` lists inputs and effects, `message` what copies send
//! each other, `subscriber_call` what subscribers of a distribution ask. `reads` has the reads that wait until a copy is fresh enough, `report` what a driver asks between two steps,
//! `branch` finds where two logs part, and `forwarding` has what a node concludes that passed a write on.

pub mod branch;
pub mod effect;
pub mod forwarding;
mod local;
pub mod message;
#[cfg(feature = "mutants")]
mod mistakes;
mod primary;
mod reads;
mod replica;
mod report;
mod role;
mod secondary;
pub mod subscriber_call;

pub use crate::shard::effect::{Freshness, ReadAnswer, ReadLevel, ScrubbedCopy, ScrubbedPage};
pub use local::{LogView, Settings, Steps};
pub use replica::Replica;
