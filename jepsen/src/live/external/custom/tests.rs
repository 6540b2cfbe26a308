//! Tests of the workload `custom`, with generators and model programs in Python.

use super::*;
use crate::evidence::{Evidence, Timeline};
use crate::external::environment::Environment;
use crate::external::property::WithModel;
use crate::external::protocol::request;
use crate::rng::Purpose;
use crate::run::RunResult;
use crate::shell::quote;
use crate::system::{Durability, ReadGuarantee};
use crate::testing::history;

const LOCK_MODEL: &str = "(None, op['value']) if op['f'] == 'lock' else (op['value'], None)";
const CELL_MODEL: &str = "(op['state'], op['value']) if op['f'] == 'store' \
    else (op['state'] if op['unknown'] else op['result'], op['state'])";
/// A state is `null`, or the pair of the top element and the state below it.
const STACK_MODEL: &str = "(op['state'], [op['value'], op['state']]) if op['f'] == 'push' \
    else (op['state'] if op['unknown'] or op['result'] == (op['state'] or [None])[0] else 0, \
    (op['state'] or [None, None])[1])";

fn built_in(model: ModelName) -> ModelChoice {
    let mut choice = ModelChoice::default();
    choice.model = Some(model);
    choice
}

/// `transition` is an expression for the state that `op` needs, and the state that it leaves.
fn program(transition: &str) -> ModelChoice {
    let script = format!(
        "import json, sys\nfor op in map(json.loads, sys.stdin):\n before, after = {transition}\n \
         print(json.dumps([after] * (op['state'] == before)), flush=True)"
    );
    let mut choice = ModelChoice::default();
    choice.command = Some(format!("python3 -c {}", quote(script)));
    choice
}

/// Returns a workload with one client. `requests` is a list of `dict` in which `n` is a unique number.
fn custom(model: &ModelChoice, requests: &str) -> Custom {
    let script = format!(
        "import itertools, json, os\nfor n in itertools.count(int(os.environ['INDEX']), 2):\n \
         for request in [{requests}]: print(json.dumps(request))"
    );
    let command = GeneratorCommand {
        command: format!("python3 -c {}", quote(script)),
        environment: Environment {
            dir: ".".into(),
            variables: Default::default(),
        },
        clients: 1,
        seed: 1,
    };
    Custom::new(&command, model, Vec::new(), true).unwrap()
}

/// Returns the next requests, all of which succeed.
fn succeed(generator: &mut dyn Generator, count: usize) -> Vec<Op> {
    let mut rng = SeededRng::new(1, Purpose::Workers, 0);
    let next = |_| {
        let op = generator.next(&mut rng);
        generator.learn(&op, &Completion::ok(Value::Int(1)));
        op
    };
    (0..count).map(next).collect()
}

#[test]
fn the_harness_never_keeps_a_lock() {
    let workload = custom(
        &program(LOCK_MODEL),
        "dict(f='lock', value=n), dict(f='unlock', value=n)",
    );
    let trial = succeed(&mut *workload.generator(0, 1), 1);
    let worker = succeed(&mut *workload.generator(0, 1), 1);
    assert_eq!((trial[0].f, worker[0].f), ("lock", "unlock"));
    assert_eq!(trial[0].value, worker[0].value);
    assert_eq!(workload.final_write(0), None);
    assert_eq!(workload.probe(&trial[0], None), None);
}

#[test]
fn written_keys_are_read_back_and_probed() {
    for (model, requests, read, write) in [
        (
            built_in(ModelName::Kv),
            "dict(f='put', key=n, value=n), dict(f='get', key=-1)",
            r#"{"f":"get","key":0}"#,
            r#"{"f":"put","key":0,"value":1}"#,
        ),
        (
            built_in(ModelName::CasRegisterKv),
            "dict(f='write', value=[n, n]), dict(f='read', value=[-1, None])",
            r#"{"f":"read","value":[0,null]}"#,
            r#"{"f":"write","value":[0,1]}"#,
        ),
        (
            built_in(ModelName::ListAppend),
            "dict(f='txn', value=[['append', n, n]]), dict(f='txn', value=[['r', -1, None]])",
            r#"{"f":"txn","value":[["r",0,null]]}"#,
            r#"{"f":"txn","value":[["append",0,1]]}"#,
        ),
        (
            program(CELL_MODEL),
            "dict(f='store', key=n, value=n), dict(f='lookup', key=-1)",
            r#"{"f":"lookup","key":0}"#,
            r#"{"f":"store","key":0,"value":1}"#,
        ),
    ] {
        let workload = custom(&model, requests);
        let sent = succeed(&mut *workload.generator(0, 1), 2);
        let writes = Vec::from_iter(sent.iter().map(|op| workload.writes(op.f, &op.value)));
        assert_eq!(writes, [true, false], "{requests}");
        assert_eq!(
            Vec::from_iter(workload.read_back().iter().map(request)),
            [read]
        );
        assert_eq!(request(&workload.probe(&sent[0], None).unwrap()), write);
    }
}

#[test]
fn a_key_is_read_after_a_fault_before_it_is_overwritten() {
    let requests = "dict(f='write', value=n), dict(f='write', value=-n), dict(f='read')";
    let workload = custom(&built_in(ModelName::Register), requests);
    let mut generator = workload.generator(0, 1);
    succeed(&mut *generator, 3);
    workload.on_fault();
    let functions = succeed(&mut *generator, 2).into_iter().map(|op| op.f);
    assert_eq!(Vec::from_iter(functions), ["read", "write"]);
}

#[test]
fn a_queue_keeps_messages_for_a_fault() {
    let workload = custom(
        &built_in(ModelName::Queue),
        "dict(f='enqueue', value=n), dict(f='dequeue')",
    );
    let sent = succeed(&mut *workload.generator(0, 1), 100);
    let dequeues = sent.iter().filter(|op| op.f == "dequeue").count() as i64;
    assert_eq!(100 - 2 * dequeues, QUEUE_RESERVE);
}

#[test]
fn a_queue_with_unique_messages_is_emptied_in_the_end() {
    for (message, expected) in [("n", vec![r#"{"f":"dequeue","key":7}"#]), ("1", vec![])] {
        let requests =
            format!("dict(f='enqueue', key=7, value={message}), dict(f='dequeue', key=7)");
        let workload = custom(&built_in(ModelName::Queue), &requests);
        assert_eq!(workload.read_back(), []);
        succeed(&mut *workload.generator(0, 1), 4);
        let reads = Vec::from_iter(workload.read_back().iter().map(request));
        assert_eq!(reads, expected);
    }
}

#[test]
fn a_queue_with_a_capacity_may_refuse_the_writes_of_the_harness() {
    let workload = custom(
        &built_in(ModelName::Queue),
        "dict(f='enqueue', value=n), dict(f='dequeue')",
    );
    let mut generator = workload.generator(0, 1);
    let enqueue = succeed(&mut *generator, 1).remove(0);
    assert!(workload.final_write(0).is_some());
    let full = Completion {
        kind: Type::Fail,
        ..Completion::ok(Value::Nil)
    };
    generator.learn(&enqueue, &full);
    let dequeue = succeed(&mut *generator, 1).remove(0);
    assert_eq!(dequeue.f, "dequeue");
    assert_eq!(workload.final_write(0), None);
    assert_eq!(workload.probe(&enqueue, None), None);
    assert_eq!(workload.probe(&dequeue, None), None);
}

#[test]
fn deleted_keys_are_read_back() {
    let workload = custom(
        &built_in(ModelName::Kv),
        "dict(f='put', key=n, value=n), dict(f='get', key=n), dict(f='delete', key=n)",
    );
    let mut generator = workload.generator(0, 1);
    succeed(&mut *generator, 3);
    workload.on_fault();
    let last = succeed(&mut *generator, 300).pop().unwrap();
    let keys = Vec::from_iter(workload.read_back().into_iter().map(|op| op.key));
    assert!(keys.contains(&Some(Value::Int(0))) && keys.contains(&last.key));
}

fn with_program(transition: &str, requests: &str) -> WithModel {
    let model = program(transition);
    let workload = Box::new(custom(&model, requests));
    WithModel { workload, model }
}

/// Assesses a history with one fault.
fn assess(workload: &WithModel, text: &str) -> (Evidence, RunResult) {
    let guarantees = Guarantees {
        durability: Durability::Always,
        reads: ReadGuarantee::Latest,
    };
    let (history, faults) = history(text);
    let timeline = Timeline {
        onsets: vec![Some(faults[0].began_ns..faults[0].began_ns)],
        workload_ns: 0..i64::MAX,
    };
    let mut result = RunResult {
        found: workload.judge(&history, guarantees).unwrap(),
        faults,
        ..RunResult::default()
    };
    let evidence = Evidence::assess(&history, workload, &timeline, &mut result);
    (evidence.unwrap(), result)
}

#[test]
fn updates_that_return_only_later_values_give_a_warning() {
    let workload = with_program(STACK_MODEL, "dict(f='push', value=n), dict(f='pop')");
    for (text, expected) in [
        ("push - 5 5; kill; push - 6 6; pop - - 6", true),
        ("push - 5 5; kill; push - 6 6; pop - - 6; pop - - 5", false),
    ] {
        let remarks = assess(&workload, text).1.failovers.remarks;
        let warns = remarks.iter().any(|it| it.contains("written later"));
        assert_eq!(warns, expected, "{text}");
    }
}

#[test]
fn a_model_program_decides_which_operations_are_evidence() {
    let workload = with_program(
        CELL_MODEL,
        "dict(f='store', key=n, value=n), dict(f='lookup', key=n)",
    );
    for (text, expected) in [
        ("store 1 5 5; kill; lookup 1 - 5", 1),
        ("store 1 5 5; kill; lookup 2 - -", 0),
        ("store 1 5 5; kill; store 1 6 6; lookup 1 - 6", 0),
    ] {
        let (evidence, _) = assess(&workload, text);
        assert_eq!(evidence.of_fault(0), [("command", expected)], "{text}");
    }
}
