//! Compares recorded lists of facts, one per line, on which programs and scripts may rely. A later version may add
//! facts, but never drop one.
//!
//! `UNDERSTUDY_RECORD=1` adds new facts to the lists, for the version that is about to be released.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn recorded(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/recorded");
    dir.join(name)
}

/// Marks a requirement, `X asks for Y`. Unlike other facts, a requirement may be dropped, but must not be added to a
/// recorded X.
pub const ASKS_FOR: &str = " asks for ";

/// Panics with every recorded fact that no longer holds, and with every new requirement.
pub fn still_hold(list: &str, facts: &BTreeSet<String>) {
    let path = recorded(list);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let mut known: BTreeSet<String> = text.lines().map(str::to_string).collect();
    if std::env::var_os("UNDERSTUDY_RECORD").is_some() {
        known.extend(facts.iter().cloned());
        let lines: String = known.iter().map(|fact| format!("{fact}\n")).collect();
        std::fs::write(&path, lines).expect("the list is written");
    }
    assert!(!known.is_empty(), "{list} records nothing");
    let is_requirement = |fact: &&String| fact.contains(ASKS_FOR);
    let lost: Vec<&String> = known
        .difference(facts)
        .filter(|fact| !is_requirement(fact))
        .collect();
    assert!(
        lost.is_empty(),
        "released programs and scripts rely on what is gone or different ({list}); keep it, or keep its name as an \
         alias:\n{lost:#?}"
    );
    let demands = facts.difference(&known).filter(is_requirement);
    let on_released = |fact: &&String| {
        let (subject, _) = fact.split_once(ASKS_FOR).expect("a demand");
        known.contains(subject)
    };
    let demands: Vec<&String> = demands.filter(on_released).collect();
    assert!(
        demands.is_empty(),
        "released scripts do not give these ({list}); let them be left out:\n{demands:#?}"
    );
}
