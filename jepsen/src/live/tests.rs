//! Complete runs against a toy system: processes that only sleep, and in-memory registers with selectable bugs.
//!
//! The tests show how the verdict depends on the history, on process exits, and on faults that were not installed.

use super::check::check_history;
use super::faults::{self, AppliedFault, FaultKind, FaultOutcome, Partition};
use super::machines::Isolation;
use super::process::Start;
use super::recorder::record;
use super::report::{RunDescription, publish};
use super::run::{self, Conclusion, RunResult};
use super::system::{
    Change, ChangeError, Client, Completion, Durability, Guarantees, Host, Member, Op,
    ReadGuarantee, Role, System,
};
use super::trimmed_log::trimmed_note;
use super::worker::Load;
use super::workload::{self, CheckerReport, Expectation, Generator, Interface, Workload};
use crate::checker::history::{InputError, Operations, Value};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use tokio::sync::Notify;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// Some reads wrongly return nil.
    Forgets,
    /// A process ends by itself during the workload. An earlier exit would make the run invalid.
    Exits,
    /// The system stays unhealthy after healing.
    StaysUnhealthy,
    /// The primary changes constantly.
    Flaps,
    /// The system names its primary only when the run is nearly over.
    SlowHolders,
    /// All writes fail.
    ReadOnly,
    /// All reads need records that the system has trimmed.
    Trims,
    /// The system states a failover time, but its primary never changes.
    NoFailover,
    /// The system states a failover time, and reports no primaries.
    NoPrimaries,
    /// The system states a failover time, and choosing the target of a fault takes longer than the run.
    SlowFaults,
    /// The system states a failover time, and all writes fail.
    NoWrites,
    /// The system states a failover time, and its processes listen only until their first restart.
    HangsInRestart,
    /// After a restart, the keys that exist refuse every update.
    LocksKeys,
    /// After a restart, every `cas` fails.
    RefusesCas,
}

struct Toy {
    bug: Bug,
    guarantees: Guarantees,
    registers: Arc<Mutex<BTreeMap<Value, Value>>>,
    polls: AtomicU64,
    /// The file that clients create once the workload runs.
    load_marker: PathBuf,
}

struct ToyClient {
    bug: Bug,
    forgets: bool,
    reads_only: bool,
    trims: bool,
    reads: u64,
    load_marker: PathBuf,
    registers: Arc<Mutex<BTreeMap<Value, Value>>>,
}

impl Client for ToyClient {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            let key = op.key.clone().unwrap();
            let mut registers = self.registers.lock().unwrap();
            let now = registers.get(&key).cloned().unwrap_or_default();
            let has_restarted = || self.load_marker.with_extension("restarted").exists();
            match (op.f, op.value.pair()) {
                ("write" | "cas", _)
                    if self.bug == Bug::LocksKeys && !now.is_nil() && has_restarted() =>
                {
                    Completion::fail(op, "the key is locked")
                }
                ("cas", _) if self.bug == Bug::RefusesCas && has_restarted() => {
                    Completion::fail(op, "no cas")
                }
                ("write" | "cas", _) if self.reads_only => Completion::fail(op, "no writes"),
                ("read", _) if self.trims => Completion::fail(op, trimmed_note(20_000)),
                ("read", _) => {
                    self.reads += 1;
                    if self.reads == 10 {
                        std::fs::write(&self.load_marker, "").unwrap();
                    }
                    let forgets = self.forgets && self.reads.is_multiple_of(20);
                    Completion::ok(if forgets { Value::Nil } else { now })
                }
                ("cas", Some((old, _))) if *old != now => Completion::fail(op, "another value"),
                ("cas", Some((_, new))) => {
                    registers.insert(key, new.clone());
                    Completion::ok(op.value.clone())
                }
                _ => {
                    registers.insert(key, op.value.clone());
                    Completion::ok(op.value.clone())
                }
            }
        })
    }
}

impl System for Toy {
    fn members(&self) -> Vec<Member> {
        let member = |name: &str| Member {
            name: name.to_string(),
            group: "toys",
        };
        vec![member("one"), member("two")]
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        if self.bug == Bug::HangsInRestart {
            let script = r#"mkdir "$0/started" || sleep 120
                python3 -c "import socket, time; s = socket.create_server(('127.0.0.1', $1)); time.sleep(120)""#;
            let host = &hosts[member];
            return Start {
                program: "sh".into(),
                arguments: vec![
                    "-c".into(),
                    script.into(),
                    host.folder.display().to_string(),
                    host.port.to_string(),
                ],
                environment: Vec::new(),
                log: host.log.clone(),
            };
        }
        let script = match (self.bug, member) {
            (Bug::Exits, 1) => r#"until rm "$0" 2>/dev/null; do sleep 0.1; done"#,
            (Bug::LocksKeys | Bug::RefusesCas, 0) => {
                r#"mkdir "$0.started" || touch "$0.restarted"; exec sleep 60"#
            }
            _ => "exec sleep 60",
        };
        Start {
            program: "sh".into(),
            arguments: vec![
                "-c".into(),
                script.into(),
                self.load_marker.display().to_string(),
            ],
            environment: Vec::new(),
            log: hosts[member].log.clone(),
        }
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            for host in hosts {
                while self.bug == Bug::HangsInRestart
                    && TcpStream::connect((host.address, host.port)).is_err()
                {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
            Ok(())
        })
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        let state = match self.bug {
            Bug::StaysUnhealthy => Err("ill".to_string()),
            Bug::Flaps => {
                let poll = self.polls.fetch_add(1, Ordering::Relaxed);
                Ok(format!("epoch {poll}"))
            }
            _ => Ok("epoch 1".to_string()),
        };
        Box::pin(async { state })
    }

    fn client(&self, _number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        let client: Box<dyn Client> = Box::new(ToyClient {
            bug: self.bug,
            reads_only: matches!(self.bug, Bug::ReadOnly | Bug::NoWrites),
            forgets: self.bug == Bug::Forgets,
            trims: self.bug == Bug::Trims,
            reads: 0,
            load_marker: self.load_marker.clone(),
            registers: self.registers.clone(),
        });
        Box::pin(async { Ok(client) })
    }

    fn holders(&self, _role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        Box::pin(async move {
            match self.bug {
                Bug::SlowHolders => tokio::time::sleep(Duration::from_secs(3)).await,
                Bug::SlowFaults => tokio::time::sleep(Duration::from_secs(5)).await,
                _ => {}
            }
            Ok(if self.bug == Bug::NoPrimaries {
                Vec::new()
            } else {
                vec![0]
            })
        })
    }

    fn failover_time(&self) -> Option<Duration> {
        matches!(
            self.bug,
            Bug::NoFailover
                | Bug::NoPrimaries
                | Bug::SlowFaults
                | Bug::NoWrites
                | Bug::HangsInRestart
        )
        .then_some(Duration::from_secs(1))
    }

    fn change(&self, _change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        Box::pin(async { Err(ChangeError::Refused("a toy does not change".to_string())) })
    }
}

const LINEARIZABLE: Guarantees = Guarantees {
    durability: Durability::Always,
    reads: ReadGuarantee::Latest,
};

async fn run(bug: Bug, guarantees: Guarantees, faults: &str) -> (RunResult, Conclusion) {
    let workload = Arc::from(workload::named("register").unwrap());
    run_with(workload, bug, guarantees, faults, 5_000).await
}

async fn run_with(
    workload: Arc<dyn Workload>,
    bug: Bug,
    guarantees: Guarantees,
    faults: &str,
    time_ms: u64,
) -> (RunResult, Conclusion) {
    let scratch = tempfile::tempdir().unwrap();
    let selections = faults::parse(faults).unwrap();
    let plan = run::RunPlan {
        system: Arc::new(Toy {
            bug,
            guarantees,
            registers: Arc::default(),
            polls: AtomicU64::default(),
            load_marker: scratch.path().join("load"),
        }),
        workload,
        wanted: selections.clone(),
        load: Load {
            workers: 3,
            rate: 600.0,
            time: Duration::from_millis(time_ms),
            seed: 1,
        },
        device: None,
        isolation: Isolation::default(),
        scratch: scratch.path().to_path_buf(),
        store: scratch.path().to_path_buf(),
        heal_limit: Duration::from_millis(300),
    };
    let result = run::run(plan).await;
    let conclusion = result.conclusion(&selections);
    (result, conclusion)
}

/// A workload whose checker blocks until it is released.
struct BlockingChecker {
    inner: Box<dyn Workload>,
    judging: Arc<Notify>,
    release: Mutex<mpsc::Receiver<()>>,
}

impl Workload for BlockingChecker {
    fn name(&self) -> &'static str {
        self.inner.name()
    }
    fn about(&self) -> &'static str {
        self.inner.about()
    }
    fn interface(&self) -> Interface {
        self.inner.interface()
    }
    fn generator(&self, worker: usize, workers: usize) -> Box<dyn Generator> {
        self.inner.generator(worker, workers)
    }
    fn write(&self, attempt: i64) -> Op {
        self.inner.write(attempt)
    }
    fn last(&self) -> Vec<Op> {
        self.inner.last()
    }
    fn expectation(&self, guarantees: Guarantees) -> Expectation {
        self.inner.expectation(guarantees)
    }
    fn judge(
        &self,
        operations: &Operations,
        guarantees: Guarantees,
    ) -> Result<Vec<CheckerReport>, InputError> {
        let reports = self.inner.judge(operations, guarantees);
        self.judging.notify_one();
        let release = self.release.lock().unwrap();
        // If this ran on the runtime's only thread, the test could not release it.
        let _ = release.recv_timeout(Duration::from_secs(30));
        reports
    }
}

#[test]
fn the_time_limit_keeps_a_violation_unless_the_guarantees_may_allow_it() {
    let store = tempfile::tempdir().unwrap();
    let (recorder, writer) = record(store.path()).unwrap();
    for (op, result) in [
        (Op::new("add", Value::Int(1)), 1),
        (Op::new("read", Value::Nil), 0),
    ] {
        recorder.invoked(0, &op).unwrap();
        recorder
            .ended(0, &op, &Completion::ok(Value::Int(result)))
            .unwrap();
    }
    drop(recorder);
    let history = writer.finish().unwrap();
    for (reads, is_violated) in [(ReadGuarantee::Latest, true), (ReadGuarantee::Stale, false)] {
        let (_release, blocked) = mpsc::channel();
        let workload = Arc::new(BlockingChecker {
            inner: workload::named("counter").unwrap(),
            judging: Arc::default(),
            release: Mutex::new(blocked),
        });
        let (guarantees, limit) = (
            Guarantees {
                reads,
                ..LINEARIZABLE
            },
            Some(Duration::from_secs(2)),
        );
        let result = RunResult {
            found: check_history(history.clone(), guarantees, workload, limit, (2, 0, 0)).unwrap(),
            expectation: Some(Expectation::Holds),
            ..RunResult::default()
        };
        assert_eq!(result.found[0].is_violated(), is_violated);
        publish(
            &RunDescription::default(),
            &result,
            &result.conclusion(&[]),
            store.path(),
            1,
        );
        let page = std::fs::read_to_string(store.path().join("report.html")).unwrap();
        assert_eq!(page.contains("the counter was at least 1"), is_violated);
    }
}

// A single-threaded runtime: a blocked thread would miss a signal just as it would miss this notification.
#[tokio::test]
async fn runtime_stays_responsive_while_the_history_is_checked() {
    let (release_tx, release) = mpsc::channel();
    let judging = Arc::new(Notify::new());
    let workload = BlockingChecker {
        inner: workload::named("register").unwrap(),
        judging: judging.clone(),
        release: Mutex::new(release),
    };
    let responsive = tokio::select! {
        _ = run_with(Arc::new(workload), Bug::None, LINEARIZABLE, "none", 200) => false,
        () = judging.notified() => true,
    };
    drop(release_tx);
    assert!(responsive);
}

#[tokio::test(flavor = "multi_thread")]
async fn verdict_depends_on_history_exits_and_installed_faults() {
    let lazy = Guarantees {
        durability: Durability::Reapplied,
        ..LINEARIZABLE
    };
    let (good, forgetful, caught, missed, skipped, ended, unhealthy, flapping, read_only, short) = tokio::join!(
        run(Bug::None, LINEARIZABLE, "kill-one"),
        run(Bug::Forgets, LINEARIZABLE, "pause-primary"),
        run(Bug::Forgets, lazy, "none"),
        run(Bug::None, lazy, "none"),
        run(Bug::None, LINEARIZABLE, "partition-one"),
        run(Bug::Exits, LINEARIZABLE, "none"),
        run(Bug::StaysUnhealthy, LINEARIZABLE, "none"),
        run(Bug::Flaps, LINEARIZABLE, "none"),
        run(Bug::ReadOnly, LINEARIZABLE, "none"),
        run(Bug::SlowHolders, LINEARIZABLE, "pause-primary"),
    );
    assert_eq!(good.1, Conclusion::AsPromised, "{:?}", good.0);
    assert_eq!(good.0.faults.len(), 1);
    let all_faults = faults::parse("all").unwrap();
    assert_eq!(good.0.conclusion(&all_faults), Conclusion::AsPromised);
    assert_eq!(caught.0.conclusion(&all_faults).exit_code(), 4);
    let mentions =
        |conclusion: &Conclusion, text: &str| conclusion.reasons().concat().contains(text);
    assert!(mentions(&forgetful.1, "not linearizable") && forgetful.1.exit_code() == 1);
    assert!(!forgetful.0.found[0].lines.is_empty());
    assert_eq!(caught.1, Conclusion::AsPromised);
    // A violation is required only if a primary was isolated.
    let (mut result, conclusion) = missed;
    assert_eq!(conclusion, Conclusion::AsPromised);
    result.faults.push(AppliedFault {
        wanted: "partition".to_string(),
        kind: FaultKind::Partition(Partition::Primary),
        began_ns: 0,
        ended_ns: 1,
        held: Duration::from_secs(2),
        what: String::new(),
        isolated: None,
        outcome: FaultOutcome::Installed,
    });
    assert!(
        matches!(result.conclusion(&[]), Conclusion::Invalid(why) if why[0].contains("cut off"))
    );
    assert!(mentions(&skipped.1, "never installed") && skipped.1.exit_code() == 4);
    assert!(mentions(&ended.1, "two ended by itself") && ended.1.exit_code() == 1);
    assert!(mentions(&unhealthy.1, "ill") && unhealthy.1.exit_code() == 1);
    assert!(mentions(&read_only.1, "the last write") && read_only.1.exit_code() == 1);
    assert!(mentions(&short.1, "lasted only") && short.1.exit_code() == 4);
    assert!(mentions(&flapping.1, "became epoch") && flapping.1.exit_code() == 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_functions_that_worked_before_a_fault_must_work_after_it() {
    let (locked, refused) = tokio::join!(
        run(Bug::LocksKeys, LINEARIZABLE, "kill-all"),
        run(Bug::RefusesCas, LINEARIZABLE, "kill-all")
    );
    for ((result, conclusion), error) in [(locked, "the key is locked"), (refused, "no cas")] {
        let is_named = |reasons: &[String]| {
            reasons[0].contains("worked before") && reasons[0].ends_with(error)
        };
        assert!(
            matches!(&conclusion, Conclusion::Violated(reasons) if is_named(reasons)),
            "{result:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trimmed_log_is_a_violation_unless_the_run_gave_a_reason() {
    let ((_, unprovoked), (_, conclusion)) = tokio::join!(
        run(Bug::Trims, LINEARIZABLE, "none"),
        run(Bug::Trims, LINEARIZABLE, "kill-one")
    );
    assert_eq!(unprovoked.exit_code(), 1);
    assert!(unprovoked.reasons()[0].contains("no fault or limit required a trim"));
    assert_eq!(conclusion.exit_code(), 4);
    assert!(conclusion.reasons()[0].contains("cannot be checked, because the log begins"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reported_primary_must_fail_over_and_families_work_without_one() {
    let run = |bug, faults| {
        run_with(
            Arc::from(workload::named("register").unwrap()),
            bug,
            LINEARIZABLE,
            faults,
            9_000,
        )
    };
    let (stuck, family, named) = tokio::join!(
        run(Bug::NoFailover, "pause"),
        run(Bug::NoPrimaries, "kill"),
        run(Bug::NoPrimaries, "kill-primary")
    );
    assert_eq!(stuck.1.exit_code(), 4);
    assert!(stuck.1.reasons()[0].contains("no member took over from the primary one"));
    assert!(matches!(&stuck.0.primaries[..], [(_, names)] if names == &["one"]));
    assert_eq!(family.1, Conclusion::AsPromised);
    assert!(family.0.failovers.remarks[0].contains("reported no primary"));
    assert!(named.1.reasons()[0].contains("never installed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_needs_writes_before_it_and_listening_servers_after_it() {
    let run = |bug| {
        run_with(
            Arc::from(workload::named("register").unwrap()),
            bug,
            LINEARIZABLE,
            "kill-all",
            9_000,
        )
    };
    let (idle, hanging) = tokio::join!(run(Bug::NoWrites), run(Bug::HangsInRestart));
    assert!(
        idle.0.faults[0]
            .outcome
            .why()
            .contains("no write succeeded")
    );
    assert_eq!(hanging.1.exit_code(), 1);
    assert!(hanging.1.reasons()[0].contains("no server listens on the port of one, two"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_that_is_slow_to_install_extends_the_run() {
    let workload = Arc::from(workload::named("register").unwrap());
    let (result, _) = run_with(
        workload,
        Bug::SlowFaults,
        LINEARIZABLE,
        "pause-primary",
        9_000,
    )
    .await;
    assert_eq!(result.faults[0].outcome, FaultOutcome::Installed);
}

#[test]
fn recovery_follows_the_failover_time() {
    let partition = [AppliedFault {
        wanted: "partition".to_string(),
        kind: FaultKind::Partition(Partition::Halves),
        began_ns: 0,
        ended_ns: 1,
        held: Duration::ZERO,
        what: String::new(),
        isolated: None,
        outcome: FaultOutcome::Installed,
    }];
    let seconds = |failover: Option<u64>| {
        let recovery = run::Recovery::new(
            run::HEAL_TIMEOUT,
            failover.map(Duration::from_secs),
            &partition,
        );
        [recovery.settle, recovery.write_timeout, recovery.timeout].map(|time| time.as_secs())
    };
    assert_eq!(seconds(None), [3, 30, 90]);
    assert_eq!(seconds(Some(1)), [15, 30, 90]);
    assert_eq!(seconds(Some(30)), [30, 60, 180]);
}
