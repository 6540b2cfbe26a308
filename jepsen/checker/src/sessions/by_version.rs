//! Checks a key by the versions of its values: each response against the newest versions that its session observed.

use super::{
    Key, MONOTONIC_READS, MONOTONIC_WRITES, ONE_VERSION_TWICE, READ_YOUR_WRITES,
    WRITES_FOLLOW_READS,
};
use crate::history::{Operations, Value};
use crate::report::Report;
use rustc_hash::FxHashMap;

/// The newest versions of a key that a session has written and read, each with the index of the operation.
#[derive(Clone, Copy, Default)]
struct Newest<'a> {
    written: Option<(&'a Value, u32)>,
    seen: Option<(&'a Value, u32)>,
}

pub(super) fn check(name: &Value, key: &Key, operations: &Operations, report: &mut Report) {
    let mut newest: FxHashMap<i64, Newest> = FxHashMap::default();
    for observed in &key.observations {
        let newest = newest.entry(observed.process).or_default();
        // Nil is older than all versions.
        let version = key.versions[observed.value].as_ref();
        let guarantees = match observed.is_write {
            true => [
                (MONOTONIC_WRITES, newest.written, "had written"),
                (WRITES_FOLLOW_READS, newest.seen, "had seen"),
            ],
            false => [
                (READ_YOUR_WRITES, newest.written, "had written"),
                (MONOTONIC_READS, newest.seen, "had seen"),
            ],
        };
        for (guarantee, earlier, did) in guarantees {
            let Some((older, by)) = earlier else {
                continue;
            };
            // A read may return the same version again, but a write must produce a newer one.
            let holds = match observed.is_write {
                true => version > Some(older),
                false => version >= Some(older),
            };
            if !holds {
                report.found(guarantee, &[by, observed.index], || {
                    let line = |index: u32| operations.all[index as usize].line;
                    let verb = if observed.is_write { "wrote" } else { "saw" };
                    let version = version.unwrap_or(&Value::Nil);
                    format!(
                        "process {} {did} version {older} of key {name} (line {}) and then {verb} {} of version {version} \
                         (line {})",
                        observed.process,
                        line(by),
                        key.values[observed.value],
                        line(observed.index)
                    )
                });
            }
        }
        let slot = match observed.is_write {
            true => &mut newest.written,
            false => &mut newest.seen,
        };
        if observed.acknowledged && version > slot.map(|(version, _)| version) {
            *slot = version.map(|version| (version, observed.index));
        }
    }
}

pub(super) fn find_shared_versions(name: &Value, key: &Key, report: &mut Report) {
    let observed_by: FxHashMap<usize, u32> = key
        .observations
        .iter()
        .rev()
        .map(|observed| (observed.value, observed.index))
        .collect();
    let mut value_by_version: FxHashMap<&Value, usize> = FxHashMap::default();
    for (number, version) in key.versions.iter().enumerate() {
        let Some(version) = version else { continue };
        let first = *value_by_version.entry(version).or_insert(number);
        if first != number {
            let involved = [observed_by[&first], observed_by[&number]];
            report.found(ONE_VERSION_TWICE, &involved, || {
                let (one, other) = (&key.values[first], &key.values[number]);
                format!("{one} and {other} of key {name} both have version {version}")
            });
        }
    }
}
