//! Tests which operations must work again after the faults.

use super::*;
use crate::checker::Verdict;
use crate::run::RunResult;
use crate::system::Completion;
use crate::testing::history;
use crate::workload;

const CLIENTS: Clients = Clients {
    workers: 2,
    servers: 2,
};

fn plan(workload: &str, text: &str) -> Recheck {
    let ((history, faults), workload) = (history(text), workload::named(workload).unwrap());
    let names = ["read", "write", "cas", "txn", "transfer", "book"];
    Recheck::plan(&history, &*workload, CLIENTS, &faults, &names)
}

fn probes(workload: &str, text: &str) -> Vec<String> {
    let describe = |Probe { earlier, server }| {
        let Op { f, key, value } = earlier;
        format!("{f} {} {server:?}", key.unwrap_or(value))
    };
    plan(workload, text)
        .probes
        .into_iter()
        .map(describe)
        .collect()
}

#[test]
fn each_function_is_probed_on_its_keys_through_its_servers() {
    let before = "0:write 1 5 5; 1:write 1 6 6; 1:cas 2 [null,7] [null,7]; 0:cas 3 [1,8] fail";
    assert_eq!(probes("register", before), [""; 0]);
    assert_eq!(
        probes(
            "register",
            &format!("{before}; kill; 0:write 1 9 9; 1:write 1 10 fail")
        ),
        ["cas 2 Some(1)", "write 1 Some(1)"]
    );
    let txn = r#"txn - [["append",1,5],["append",2,6]] -; kill"#;
    assert_eq!(probes("append", txn).len(), 2);
    let transfer = |from| format!(r#"transfer - {{"from":{from},"to":7,"amount":1}} -;"#);
    assert_eq!(
        probes("bank", &(transfer(1) + &transfer(2) + "kill")).len(),
        2
    );
}

#[test]
fn a_write_that_only_the_primary_accepted_may_move_to_another_server() {
    assert_eq!(
        probes("register", "0:write 1 5 5; 1:write 1 6 fail; kill"),
        ["write 1 None"]
    );
}

#[test]
fn the_probes_are_bounded_and_include_a_key_that_fails() {
    let writes = String::from_iter((0..1_000).map(|key| format!("write {key} 5 5;")));
    let probes = probes("register", &(writes + "kill; write 777 6 fail"));
    assert_eq!(probes.len(), PROBES_MAX + 1);
    assert_eq!(probes[..2], ["write 777 None", "write 0 None"]);
}

#[test]
fn a_function_without_a_probe_is_inconclusive_until_it_succeeds() {
    struct Unprobed(Box<dyn Workload>);
    use crate::checker::history::InputError;
    use crate::system::Guarantees;
    use crate::workload::{CheckerReport, Expectation, Generator};
    impl Workload for Unprobed {
        fn name(&self) -> &'static str {
            self.0.name()
        }
        fn about(&self) -> &'static str {
            self.0.about()
        }
        fn interface(&self) -> Interface {
            self.0.interface()
        }
        fn generator(&self, worker: usize, workers: usize) -> Box<dyn Generator> {
            self.0.generator(worker, workers)
        }
        fn write(&self, attempt: i64) -> Op {
            self.0.write(attempt)
        }
        fn last(&self) -> Vec<Op> {
            self.0.last()
        }
        fn expectation(&self, guarantees: Guarantees) -> Expectation {
            self.0.expectation(guarantees)
        }
        fn judge(&self, _: &Operations, _: Guarantees) -> Result<Vec<CheckerReport>, InputError> {
            Ok(Vec::new())
        }
    }
    let (history, faults) = history("book 1 - -; book 1 - -; book 2 - -; kill; book 2 - -");
    let workload = Unprobed(workload::named("register").unwrap());
    let Recheck { probes, goals } = Recheck::plan(&history, &workload, CLIENTS, &faults, &["book"]);
    let book = |key| Op::keyed("book", key, Value::Nil);
    goals.learn(0, &book(2), &Completion::ok(Value::Nil));
    assert!(probes.is_empty() && !goals.are_met());
    (0..100).for_each(|_| goals.learn(0, &book(1), &Completion::fail(&book(1), "locked")));
    let mut result = RunResult::default();
    goals.report(&mut result);
    let verdict = &result.found[0].verdict;
    assert!(matches!(verdict, Verdict::Unknown(why) if why.contains("`book` of key 1")));
    goals.learn(1, &book(1), &Completion::ok(Value::Nil));
    assert!(goals.are_met());
}
