//! The binary's version, and the selection of a mutant: a bug that is built in on purpose for tests.

use understudy_protocol::features::FeatureLevel;
use understudy_protocol::mutant;

/// Returns the version to display. A build with mutants has a suffix.
pub fn version() -> String {
    format!("{}{}", env!("CARGO_PKG_VERSION"), mutant::VERSION_SUFFIX)
}

/// Returns the text of `--version`. A store's format is its feature level.
pub fn long_version(commit: &str) -> String {
    let format = FeatureLevel::KNOWN.0;
    format!("{} (commit {commit}, storage format {format})", version())
}

/// Activates the mutant that `UNDERSTUDY_MUTANT` names, if any, for the rest of the process.
///
/// # Errors
/// There is no such mutant, or this build has no mutants.
pub fn choose_mutant() -> Result<(), String> {
    let name = std::env::var("UNDERSTUDY_MUTANT").unwrap_or_default();
    mutant::choose(&name)
}
