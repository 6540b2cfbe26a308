//! Compares recorded lists of facts, one per line, on which programs and scripts may rely. A later version may add
//! facts, but has to record them, and must never drop one. `libraries/compare.py` has the same rules.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub type Facts = BTreeSet<String>;

/// Marks a requirement, `X asks for Y`. Unlike other facts, a requirement may be dropped, but must not be added to a
/// recorded X.
pub const ASKS_FOR: &str = " asks for ";
/// Marks a dropped requirement. This is an ordinary fact, so the requirement cannot return.
const NO_LONGER_NEEDS: &str = " no longer needs ";

/// The tests of several packages include this module.
fn path_of(list: &str) -> PathBuf {
    let parents = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut dirs = parents.map(|dir| dir.join("node/tests/released/recorded"));
    dirs.find(|dir| dir.is_dir()).unwrap().join(list)
}

pub fn recorded(list: &str) -> Facts {
    let text = std::fs::read_to_string(path_of(list)).unwrap_or_default();
    text.lines().map(str::to_string).collect()
}

/// Panics unless the facts match the list. `UNDERSTUDY_RECORD=1` adds new facts, unless a change is incompatible.
pub fn assert_recorded(list: &str, facts: &Facts) {
    assert!(!facts.is_empty(), "{list}: the test found no facts");
    let mut known = recorded(list);
    let new = additions(&known, facts).unwrap_or_else(|problem| panic!("{list}: {problem}"));
    if new.is_empty() {
        return;
    }
    assert!(
        std::env::var("UNDERSTUDY_RECORD").as_deref() == Ok("1"),
        "{list}: these items are not recorded. Run `UNDERSTUDY_RECORD=1 make released`, and commit the list: {new:#?}"
    );
    known.extend(new);
    let lines: String = known.iter().map(|fact| format!("{fact}\n")).collect();
    std::fs::write(path_of(list), lines).expect("the list is writable");
}

/// Returns the facts to record, or describes an incompatible change.
pub fn additions(known: &Facts, facts: &Facts) -> Result<Facts, String> {
    let is_requirement = |fact: &&String| fact.contains(ASKS_FOR);
    let dropped = known.difference(facts).filter(is_requirement);
    let dropped = dropped.map(|fact| fact.replace(ASKS_FOR, NO_LONGER_NEEDS));
    let facts = facts | &dropped.collect();
    let mut lost = known - &facts;
    lost.retain(|fact| !is_requirement(&fact));
    if !lost.is_empty() {
        return Err(format!(
            "these released items are gone or have changed. Restore them, or keep them as aliases: {lost:#?}"
        ));
    }
    let new = &facts - known;
    let mut required = new.clone();
    required.retain(|fact| {
        fact.split_once(ASKS_FOR)
            .is_some_and(|(subject, _)| known.contains(subject))
    });
    if !required.is_empty() {
        return Err(format!(
            "released programs do not supply these inputs. Make them optional: {required:#?}"
        ));
    }
    Ok(new)
}
