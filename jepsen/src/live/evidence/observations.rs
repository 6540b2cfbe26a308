//! Finds the observations of a history, each with the age of the data that it saw.
//!
//! A result that is empty, or equal to the initial value, observes no write. Any other result stems from all writes of
//! its object since the last one that replaced the whole value. So a read of a set, a counter or a list observes the
//! first acknowledged write, and a read of a register only the write of its value.

use super::own_model::OwnModel;
use crate::checker::history::{Operation, Operations, Outcome, Value};
use crate::workload::access::{Access, Keys, NO_KEY};
use crate::workload::{CheckerReport, Workload, durability, expiry, stale_register};
use std::collections::{HashMap, HashSet};

/// The checker whose watches cover all keys, and see revisions instead of values.
const WATCHES: &str = "watches";

/// Times are on the history's clock.
pub struct Observation {
    /// The time by which the observed write had begun, and a write of the object had been acknowledged.
    pub written_ns: i64,
    /// The same, or the later invocation of a write whose argument an update of a model program returned. Such a result
    /// may depend on that write alone, as the `pop` of a stack does.
    pub returned_ns: i64,
    /// The invocation of the observing operation.
    pub at_ns: i64,
}

/// Returns the observations that bear on the report's property. The final phase began at `final_ns`.
pub fn find(
    history: &Operations,
    workload: &dyn Workload,
    report: &CheckerReport,
    final_ns: i64,
) -> anyhow::Result<Vec<Observation>> {
    if matches!(report.checker, expiry::EARLY | expiry::EVENTUAL) {
        return Ok(of_expiry(history, report.checker == expiry::EARLY));
    }
    let (model, is_durability) = (workload.model(), report.checker == durability::CHECKER);
    let keys = Keys::of(model);
    let program = model.filter(|_| !is_durability);
    let program = program.map(|it| it.start_program()).transpose()?.flatten();
    let mut objects = Objects {
        history,
        workload,
        keys,
        initial: model.and_then(|it| it.initial.as_ref()),
        has_revisions: report.checker == WATCHES,
        own_model: program.map(|program| OwnModel::new(history, keys, program)),
        acknowledged_ns: HashMap::new(),
        replaced_ns: HashMap::new(),
        sources_ns: HashMap::new(),
        dequeued: HashMap::new(),
    };
    let effective = history
        .all
        .iter()
        .filter(|it| it.outcome != Outcome::Failed);
    effective.for_each(|operation| objects.add_writes(operation));
    let is_relevant = |operation: &&Operation| {
        let writes = || workload.writes(history.name(operation), &operation.asked);
        match &*report.property {
            _ if is_durability => operation.time_ns >= Some(final_ns) && !writes(),
            stale_register::ORDER_OF_UPDATES => writes(),
            _ => true,
        }
    };
    let observers = successes(history).filter(is_relevant);
    Ok(observers.filter_map(|it| objects.observation(it)).collect())
}

fn successes(history: &Operations) -> impl Iterator<Item = &Operation> {
    history.all.iter().filter(|it| it.outcome == Outcome::Ok)
}

/// The writes of a history, by key.
struct Objects<'a> {
    history: &'a Operations,
    workload: &'a dyn Workload,
    keys: Keys,
    initial: Option<&'a Value>,
    has_revisions: bool,
    own_model: Option<OwnModel<'a>>,
    /// The first acknowledgement of a write. The entry of [`NO_KEY`] covers all keys.
    acknowledged_ns: HashMap<&'a Value, i64>,
    /// The invocations of the writes that replace the whole value, in order.
    replaced_ns: HashMap<&'a Value, Vec<i64>>,
    /// The invocations of the writes that a result can name, by key and value, in order.
    sources_ns: HashMap<(&'a Value, &'a Value), Vec<i64>>,
    /// The number of times that each key and value has been dequeued so far.
    dequeued: HashMap<(&'a Value, &'a Value), usize>,
}

impl<'a> Objects<'a> {
    fn accesses(&self, operation: &'a Operation, value: &'a Value) -> Vec<Access<'a>> {
        let key = operation.key.as_ref().filter(|_| !self.has_revisions);
        self.keys.accesses(self.history.name(operation), key, value)
    }

    fn add_writes(&mut self, operation: &'a Operation) {
        for access in self.accesses(operation, &operation.asked) {
            let Access { name, key, value } = access;
            let (Some(began_ns), true) = (operation.time_ns, self.workload.writes(name, value))
            else {
                continue;
            };
            if let (Some(ended_ns), Outcome::Ok) = (operation.end_time_ns, operation.outcome) {
                for key in [key, &NO_KEY] {
                    let first_ns = self.acknowledged_ns.entry(key).or_insert(ended_ns);
                    *first_ns = ended_ns.min(*first_ns);
                }
            }
            let (written, replaces) = match (name, value.pair()) {
                _ if self.own_model.is_some() => (value, false),
                _ if self.has_revisions => (&operation.answered, false),
                ("write" | "w" | "put" | "delete", _) => (value, true),
                ("cas", Some((_, new))) => (new, true),
                ("enqueue", _) => (value, false),
                _ => continue,
            };
            let sources_ns = self.sources_ns.entry((key, written));
            sources_ns.or_default().push(began_ns);
            if replaces {
                self.replaced_ns.entry(key).or_default().push(began_ns);
            }
        }
    }

    /// A transaction is one observation, of the oldest data that it saw.
    fn observation(&mut self, operation: &'a Operation) -> Option<Observation> {
        let (at_ns, ended_ns) = (operation.time_ns?, operation.end_time_ns?);
        let requests = self.accesses(operation, &operation.asked);
        let results = self.accesses(operation, &operation.answered);
        let ages = requests.into_iter().zip(results);
        let ages = ages.filter_map(|(request, result)| {
            let first_ns = self.first_acknowledged_ns(request)?;
            let source_ns = self.source_ns(operation, request, result.value, ended_ns)?;
            Some(first_ns.max(source_ns))
        });
        let written_ns = ages.min()?;
        let returned_ns = self.returned_ns(operation, ended_ns);
        Some(Observation {
            written_ns,
            returned_ns: written_ns.max(returned_ns.unwrap_or(written_ns)),
            at_ns,
        })
    }

    /// With a model program, returns the invocation of the last write whose argument is the operation's result.
    fn returned_ns(&self, operation: &'a Operation, ended_ns: i64) -> Option<i64> {
        self.own_model.as_ref()?;
        let (key, argument) = self.keys.split(operation.key.as_ref(), &operation.asked);
        let (_, result) = self.keys.split(operation.key.as_ref(), &operation.answered);
        let times_ns = self.sources_ns.get(&(key, result))?;
        let before = &times_ns[..times_ns.partition_point(|it| *it <= ended_ns)];
        let is_returned = !result.is_nil() && result != argument;
        before.last().copied().filter(|_| is_returned)
    }

    /// If no write has a key, the key of a read only names the reader.
    fn first_acknowledged_ns(&self, access: Access<'a>) -> Option<i64> {
        let has_keys = self.acknowledged_ns.len() > 1;
        let key = if has_keys { access.key } else { &NO_KEY };
        self.acknowledged_ns.get(key).copied()
    }

    /// Returns the invocation of the write from which the result stems, or `None` if the access observed no write.
    fn source_ns(
        &mut self,
        operation: &Operation,
        request: Access<'a>,
        result: &'a Value,
        ended_ns: i64,
    ) -> Option<i64> {
        const ALL_WRITES: i64 = i64::MIN;
        let (key, writes) = (
            request.key,
            self.workload.writes(request.name, request.value),
        );
        let latest = |times_ns: Option<&Vec<i64>>| {
            let times_ns = times_ns?;
            let before = &times_ns[..times_ns.partition_point(|it| *it <= ended_ns)];
            // The access may itself be a write.
            let is_other = |it: &&i64| !writes || Some(**it) != operation.time_ns;
            before.iter().rfind(is_other).copied()
        };
        if let Some(model) = &self.own_model {
            let source_ns = latest(self.sources_ns.get(&(key, result)).filter(|_| !writes));
            let observes = model.observes(operation);
            return observes.then_some(source_ns.unwrap_or(ALL_WRITES));
        }
        let seen = match (request.name, request.value.pair()) {
            _ if self.has_revisions => first_revision(result)?,
            ("write" | "w" | "put" | "delete", _) => return None,
            ("acquire" | "release" | "renew", _) => return Some(ALL_WRITES),
            ("cas", Some((old, _))) if *result != Value::Bool(false) => old,
            ("cas", _) => return None,
            _ if writes && result == request.value => return None,
            _ => result,
        };
        if seen.is_nil() || Some(seen) == self.initial {
            return None;
        }
        if request.name == "dequeue" {
            let count = self.dequeued.entry((key, seen)).or_insert(0);
            *count += 1;
            return self.sources_ns.get(&(key, seen))?.get(*count - 1).copied();
        }
        // The workload `sessions` may add a version to the value.
        let unversioned = seen.pair().map_or(seen, |(value, _)| value);
        let source = |value| latest(self.sources_ns.get(&(key, value)));
        source(seen).or_else(|| source(unversioned)).or_else(|| {
            let replaced_ns = latest(self.replaced_ns.get(key));
            (!is_empty(seen)).then_some(replaced_ns.unwrap_or(ALL_WRITES))
        })
    }
}

/// Returns the revision of the first change in a result `[from to [[revision key value] ...]]`.
fn first_revision(result: &Value) -> Option<&Value> {
    let changes = result.elements()?.get(2)?;
    changes.elements()?.first()?.elements()?.first()
}

/// Whether a result is a confirmation, or the state of an object that was never written.
fn is_empty(result: &Value) -> bool {
    match result {
        Value::Map(entries) => entries.iter().all(|(_, value)| value.is_nil()),
        Value::List(elements) | Value::Set(elements) => elements.is_empty(),
        _ => {
            matches!(result, Value::Int(0) | Value::Bool(true))
                || matches!(result.name(), Some("" | "ok"))
        }
    }
}

/// Returns the observations of the workload `expiry`: those of objects that were still `present`, or of objects that had
/// expired in the end.
fn of_expiry(history: &Operations, present: bool) -> Vec<Observation> {
    let (mut puts_ns, mut found) = (HashMap::new(), Vec::new());
    for operation in successes(history) {
        let keys = match (history.name(operation), &operation.key) {
            ("put", Some(key)) => {
                puts_ns.extend(operation.end_time_ns.map(|at_ns| (key, at_ns)));
                continue;
            }
            // The result 0 means that the object no longer has a time to live.
            ("read", Some(key)) if present && operation.answered.as_int() > Some(0) => vec![key],
            ("remaining", _) => {
                let listed = operation.answered.elements().unwrap_or_default();
                let listed: HashSet<&Value> = listed.iter().collect();
                let counts = |key: &&Value| {
                    let is_long_lived = key.as_int().is_some_and(expiry::is_long_lived);
                    listed.contains(key) == present && is_long_lived == present
                };
                puts_ns.keys().copied().filter(counts).collect()
            }
            _ => continue,
        };
        found.extend(keys.into_iter().filter_map(|key| {
            let (written_ns, at_ns) = (*puts_ns.get(key)?, operation.time_ns?);
            Some(Observation {
                written_ns,
                returned_ns: written_ns,
                at_ns,
            })
        }));
    }
    found
}
