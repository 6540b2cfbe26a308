//! Tests of the managers' decisions: the tables, and the controllers of the leader and the nodes.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

mod builders;
mod control;
mod tables;

/// With the feature `mutants`, activates the mutant that `UNDERSTUDY_MUTANT` names. Each mutant must make some test
/// fail.
pub(crate) fn choose_mutant() {
    #[cfg(feature = "mutants")]
    if let Ok(name) = std::env::var("UNDERSTUDY_MUTANT") {
        understudy_protocol::mutant::choose(&name).expect("it names a mutant");
    }
}
