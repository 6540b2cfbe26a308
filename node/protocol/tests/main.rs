//! The package's integration tests. They form one program, because each further one compiles the same generic code again.

mod cluster_control;
mod feed;
mod mutants;
mod record_format;
mod record_limit;
mod replicas;
mod scenarios;
mod sent_records;
mod startup;
mod undo;

/// Activates the mutant that `UNDERSTUDY_MUTANT` names. `make mutants` checks that these tests detect the mutants that
/// simulated seeds rarely trigger.
#[allow(clippy::disallowed_methods)] // Tests may read the environment.
fn choose_mutant() {
    let name = std::env::var("UNDERSTUDY_MUTANT").unwrap_or_default();
    understudy_protocol::mutant::choose(&name).expect("UNDERSTUDY_MUTANT names a mutant");
}
