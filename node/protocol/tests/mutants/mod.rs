//! Checks that the quotation above each mutant hook still matches the source, without building the feature `mutants`.

mod weave;

use std::path::Path;

#[test]
fn every_hook_matches_the_source() {
    let sources = weave::with_mutants(Path::new("src")).unwrap_or_else(|problem| {
        panic!("update the quotation above these hooks in mutants.rs:\n{problem}")
    });
    let calls = |text: &String| text.matches("::mutants::").count();
    let calls: usize = sources.values().map(calls).sum();
    assert!(calls > 30, "the hooks were not found");
}
