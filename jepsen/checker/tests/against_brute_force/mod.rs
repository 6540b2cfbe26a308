//! Compares every model of the linearizability search with a brute-force checker, on seeded random histories. The
//! verdicts must agree, both must occur often, and the explanation of a violation must be correct.
//!
//! `UNDERSTUDY_CASES=1000000` tries more seeds.

mod generate;
mod oracle;

use generate::History;
use oracle::{Object, Op, has_order};
use understudy_checker::history::{NEVER, Value};
use understudy_checker::linearizable::{
    Checker, Linearizability, ModelKind, Settings, Specification, Step, Violation,
};

const SETTINGS: Settings = Settings {
    threads: 1,
    memory_bytes: 1 << 28,
    explain: true,
};
/// Explanations are verified up to this many operations. Brute force is slow if most outcomes are unknown.
const EXPLAINED_MAX: usize = 8;

#[test]
fn registers_and_the_mutex_agree_with_brute_force() {
    for kind in [
        ModelKind::Register,
        ModelKind::CasRegister,
        ModelKind::CasRegisterKv,
        ModelKind::Mutex,
    ] {
        compare(Object::BuiltIn(kind), 1);
    }
}

#[test]
fn strings_sets_and_counters_agree_with_brute_force() {
    compare(Object::BuiltIn(ModelKind::Kv), 3);
    compare(Object::BuiltIn(ModelKind::Set), 1);
    compare(Object::BuiltIn(ModelKind::Counter), 1);
}

#[test]
fn transactions_agree_with_brute_force() {
    compare(Object::BuiltIn(ModelKind::MultiRegister), 1);
    compare(Object::BuiltIn(ModelKind::Transactions), 1);
}

#[test]
fn the_queue_agrees_with_brute_force() {
    compare(Object::BuiltIn(ModelKind::Queue), 5);
}

#[test]
fn a_nondeterministic_model_agrees_with_brute_force() {
    compare(Object::Bag, 1);
}

/// The user's model for [`Object::Bag`].
struct Bag;

impl Specification for Bag {
    type State = Vec<Value>;

    fn initial(&self) -> Vec<Value> {
        Vec::new()
    }

    fn step(&self, bag: &Vec<Value>, step: &Step) -> Result<Vec<Vec<Value>>, String> {
        if step.f == "enqueue" {
            let mut more = bag.clone();
            more.push(step.value.clone());
            more.sort();
            return Ok(vec![more]);
        }
        let allows = |value| step.f == "evict" || step.result.as_ref().is_none_or(|it| it == value);
        if bag.is_empty() && allows(&Value::Nil) {
            return Ok(vec![Vec::new()]);
        }
        let taken = (0..bag.len()).filter(|at| allows(&bag[*at]));
        Ok(taken
            .map(|at| [&bag[..at], &bag[at + 1..]].concat())
            .collect())
    }
}

/// `weight` multiplies the number of seeds, for models with several algorithms.
fn compare(object: Object, weight: u64) {
    let configured = std::env::var("UNDERSTUDY_CASES").ok();
    let cases = weight * configured.map_or(3_000, |text| text.parse().expect("a number"));
    let mut violations = 0;
    for seed in 0..cases {
        let history = History::random(object, seed);
        let explain = history.ops.len() <= EXPLAINED_MAX;
        let settings = Settings {
            explain,
            ..SETTINGS
        };
        let checker = match object {
            Object::BuiltIn(kind) => Checker::with_initial(kind, history.initial.clone(), settings),
            Object::Bag => Checker::custom(Bag, settings),
        };
        let checker = checker.allow_unobserved(true);
        let expected = has_order(object, &history.start, &history.ops);
        match checker.judge(&history.operations).map(|it| it.verdict) {
            Ok(Linearizability::Linearizable) if expected => {}
            Ok(Linearizability::Violation(violation))
                if !expected && (!explain || explains(object, &history, &violation)) =>
            {
                violations += 1
            }
            other => panic!(
                "{object:?}, seed {seed}: has an order: {expected}, but {other:?} for {:?} from {:?}",
                history.ops, history.start
            ),
        }
    }
    assert!(
        (cases / 10..cases * 9 / 10).contains(&violations),
        "{object:?}: {violations} of {cases} histories are violations"
    );
}

/// Returns whether the reported prefix has an order, one more event breaks it, and the core has no order whatever the
/// other operations did.
fn explains(object: Object, history: &History, violation: &Violation) -> bool {
    let has_order_until = |end: u32, firm: &[u32]| {
        let ops = violation.part.iter().map(|index| {
            let op = history.ops[*index as usize].clone();
            match op.ended < end && firm.contains(index) {
                true => op,
                false => Op {
                    ended: NEVER,
                    result: None,
                    ..op
                },
            }
        });
        let begun: Vec<Op> = ops.filter(|op| op.invoked < end).collect();
        has_order(object, &history.start, &begun)
    };
    let broken = violation.prefix + 1;
    let core_end = violation.reason.as_ref().map_or(broken, |_| NEVER);
    violation.prefix_exact
        && has_order_until(violation.prefix, &violation.part)
        && !has_order_until(broken, &violation.part)
        && !has_order_until(core_end, &violation.core)
}
