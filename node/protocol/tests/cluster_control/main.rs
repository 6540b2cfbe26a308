//! What managers decide: the tables, and the controllers of leaders and nodes.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

mod control;
mod tables;

/// The mistake that `UNDERSTUDY_MUTANT` names, in a build with the feature: each has to make some test fail.
pub(crate) fn choose_mutant() {
    #[cfg(feature = "mutants")]
    if let Ok(name) = std::env::var("UNDERSTUDY_MUTANT") {
        understudy_protocol::mutant::choose(&name).expect("it names a mistake");
    }
}
