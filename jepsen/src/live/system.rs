//! The interface of a system under test: its processes, its clients, and which member has which role.
//!
//! The harness starts and connects the processes and injects faults, without knowing what they do. To test another
//! system, implement [`System`] and [`Client`] for it; the workloads and their checkers need no change.
//! Disable retries in the system's own client, or writes can run twice. Keep each client with one member, so that an
//! old leader still has clients.
//!
//! A complete example, with processes that only sleep and registers that live in the clients, so that no fault affects
//! them:
//!
//! ```
//! # mod understudy_jepsen { pub use {understudy_checker as checker, understudy_live as live}; }
//! use futures::future::BoxFuture;
//! use std::collections::BTreeMap;
//! use std::sync::{Arc, Mutex};
//! use std::time::Duration;
//! use understudy_jepsen::checker::history::Value;
//! use understudy_jepsen::live::harness::{Options, Subject};
//! use understudy_jepsen::live::process::Start;
//! use understudy_jepsen::live::system::*;
//! use understudy_jepsen::live::workload::Interface;
//!
//! type Registers = Arc<Mutex<BTreeMap<Value, Value>>>;
//!
//! struct Toy(Registers);
//! struct ToyClient(Registers);
//!
//! impl Client for ToyClient {
//!     fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
//!         Box::pin(async move {
//!             let mut registers = self.0.lock().unwrap();
//!             let now = registers.entry(op.key.clone().unwrap()).or_default();
//!             match (op.f, op.value.pair()) {
//!                 ("read", _) => return Completion::ok(now.clone()),
//!                 // `fail`: certainly no effect. Use `Completion::info` if there may have been one.
//!                 ("cas", Some((old, _))) if old != now => return Completion::fail(op, "another value"),
//!                 ("cas", Some((_, new))) => *now = new.clone(),
//!                 _ => *now = op.value.clone(),
//!             }
//!             Completion::ok(op.value.clone())
//!         })
//!     }
//! }
//!
//! impl System for Toy {
//!     fn members(&self) -> Vec<Member> {
//!         let member = |name: &str| Member { name: name.to_string(), group: "toys" };
//!         vec![member("one"), member("two"), member("three")]
//!     }
//!
//!     fn guarantees(&self) -> Guarantees {
//!         Guarantees { durability: Durability::Always, reads: ReadGuarantee::Latest }
//!     }
//!
//!     fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
//!         Start {
//!             program: "sleep".into(),
//!             arguments: vec!["600".to_string()],
//!             environment: Vec::new(),
//!             log: hosts[member].log.clone(),
//!         }
//!     }
//!
//!     // A real system stores the hosts, and waits until its processes form a cluster.
//!     fn prepare(self: Arc<Self>, _hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
//!         Box::pin(async { Ok(()) })
//!     }
//!
//!     fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
//!         Box::pin(async { Ok("'one' leads".to_string()) })
//!     }
//!
//!     fn client(&self, _number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
//!         let client: Box<dyn Client> = Box::new(ToyClient(self.0.clone()));
//!         Box::pin(async { Ok(client) })
//!     }
//!
//!     fn holders(&self, _role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
//!         Box::pin(async { Ok(vec![0]) })
//!     }
//! }
//!
//! fn main() -> anyhow::Result<()> {
//!     let store = tempfile::tempdir()?;
//!     // A real program includes these in its arguments, with `#[command(flatten)]`.
//!     let options = Options {
//!         workload: "register".to_string(),
//!         nemesis: "kill-one".to_string(),
//!         time: Duration::from_secs(5),
//!         seed: Some(1),
//!         clients: 3,
//!         rate: 300,
//!         plain: true,
//!         store: store.path().to_path_buf(),
//!         list: false,
//!     };
//!     let subject = Subject {
//!         system: Arc::new(Toy(Registers::default())),
//!         name: "toy".to_string(),
//!         setting: "three that sleep".to_string(),
//!         command: "cargo run --example toy --".to_string(),
//!     };
//!     assert_eq!(options.choose(&[Interface::Register])?.test(subject)?, 0);
//!     Ok(())
//! }
//! ```

use super::faults::PlannedFault;
use super::lane::Lane;
use super::process::Start;
use super::workload::Workload;
use crate::checker::history::Value;
use crate::checker::history::event::Type;
use futures::future::BoxFuture;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A process of the system.
#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    /// The members of a group vote or replicate among themselves. Majorities are counted within a group.
    pub group: &'static str,
}

/// The address and files of a member.
#[derive(Clone, Debug)]
pub struct Host {
    pub address: Ipv4Addr,
    /// The first of ten ports reserved for the member.
    pub port: u16,
    /// The member's data directory, which contains nothing else.
    pub folder: PathBuf,
    pub log: PathBuf,
}

/// A role by which a fault selects its target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A member that serves writes, in the group that holds the data.
    Primary,
    /// The leader of the group that chooses the primaries.
    Leader,
}

/// An administrative change that a fault requests from the system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Hands the primary role for some data to another member. `pick` is a random number for choosing which.
    Transfer {
        pick: u64,
    },
    /// Moves all primary roles off a member, or with `undo` allows them again.
    Drain {
        member: usize,
        undo: bool,
    },
    /// Permanently removes a member of the group that chooses the primaries. Afterwards [`System::start_of`] describes
    /// its replacement, which starts with an empty directory and is added by `Join`.
    Leave {
        member: usize,
    },
    Join {
        member: usize,
    },
    /// Makes [`System::start_of`] use the version under test for this member.
    Upgrade {
        member: usize,
    },
}

/// The guarantees that the system gives its clients in this run's configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Guarantees {
    pub durability: Durability,
    pub reads: ReadGuarantee,
}

impl Guarantees {
    pub fn linearizable(self) -> bool {
        self.durability == Durability::Always && self.reads == ReadGuarantee::Latest
    }
}

/// The freshness that reads guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadGuarantee {
    /// A read sees every write that was acknowledged before it.
    Latest,
    /// A read sees at least what its session has read and written before.
    Session,
    /// A read sees some earlier state.
    Stale,
}

/// The fate of an acknowledged write when the member that acknowledged it is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// The write is never lost.
    Always,
    /// The write may disappear for a while. It is reapplied unless another write has changed the same data.
    Reapplied,
}

/// One operation of a workload, as it appears in the history.
#[derive(Clone, PartialEq, Debug)]
pub struct Op {
    /// The operation's function, such as `read` or `write`. Jepsen histories call it `:f`.
    pub f: &'static str,
    pub key: Option<Value>,
    pub value: Value,
}

impl Op {
    pub fn new(f: &'static str, value: Value) -> Op {
        Op {
            f,
            key: None,
            value,
        }
    }

    pub fn keyed(f: &'static str, key: i64, value: Value) -> Op {
        Op {
            f,
            key: Some(Value::Int(key)),
            value,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, PartialEq, Debug)]
pub struct Completion {
    pub kind: Type,
    /// The value recorded in the history.
    pub value: Value,
    /// A remark for readers of the history, such as the error or the responding node.
    pub note: String,
}

impl Completion {
    pub fn ok(value: Value) -> Completion {
        Completion {
            kind: Type::Ok,
            value,
            note: String::new(),
        }
    }

    /// The operation certainly had no effect, and never will.
    pub fn fail(op: &Op, why: impl Into<String>) -> Completion {
        Completion {
            kind: Type::Fail,
            value: op.value.clone(),
            note: why.into(),
        }
    }

    /// The operation may have taken effect, or may do so later.
    pub fn info(op: &Op, why: impl Into<String>) -> Completion {
        Completion {
            kind: Type::Info,
            value: op.value.clone(),
            note: why.into(),
        }
    }
}

/// The client of one worker, which has at most one operation in flight.
pub trait Client: Send {
    /// Executes the operation. Without a response the outcome is `info`, unless the operation cannot have taken effect.
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion>;

    /// Whether `invoke` always returns. Otherwise the harness cancels it after a minute.
    fn enforces_timeout(&self) -> bool {
        false
    }

    /// Whether the next operation begins a new session, because the client is about to start. The history then gives the
    /// client a new process number.
    fn begins_session(&self) -> bool {
        false
    }

    /// Called after each operation. An error means that the client is faulty, and ends the run.
    fn check_protocol(&self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// A system under test. Members are identified by their index in [`System::members`].
pub trait System: Send + Sync + 'static {
    fn members(&self) -> Vec<Member>;

    fn guarantees(&self) -> Guarantees;

    /// Returns the command that starts or restarts a member.
    fn start_of(&self, member: usize, hosts: &[Host]) -> Start;

    /// Returns a command that runs once, before the member's first start, and the command's timeout.
    fn init_of(&self, _member: usize, _hosts: &[Host]) -> Option<(Start, Duration)> {
        None
    }

    /// Whether the member's server may end by itself during the run. That is then a warning, and not a violation.
    fn may_restart(&self, _member: usize) -> bool {
        false
    }

    /// Called once after all processes were started. Waits until they are ready, and creates what the workload needs.
    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>>;

    /// Called once between `prepare` and the workers' start. Runs the workload's setup operations. Any other write must
    /// go through `lane`, so that the history has it.
    fn set_up<'a>(
        &'a self,
        workload: &'a dyn Workload,
        lane: &'a mut Lane,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async { super::worker::set_up(self.client(lane.workers).await?, workload).await })
    }

    /// Does the system's own work beside the workers and the faults, such as taking backups. `time` is the planned
    /// duration of the workload, which continues until this call returns. `store` is the run's directory.
    fn beside_workload<'a>(
        &'a self,
        _time: Duration,
        _store: &'a Path,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns a fingerprint of the state if the system is fully healthy, otherwise the problem. The fingerprint must
    /// change whenever a leader or primary changes; the harness only compares it.
    fn healthy(&self) -> BoxFuture<'_, Result<String, String>>;

    /// Creates the client for a worker.
    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>>;

    /// Creates a client for the final operations after recovery. It must read the latest state, whatever the workers'
    /// read level.
    fn final_client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        self.client(number)
    }

    /// Returns further clients that repeat the final reads, for a system whose clients may each use one server. The reads
    /// of each client are judged on their own. Client `n` must use the server of the workers whose number is `n`, modulo
    /// the number of these clients. Like [`System::final_client`], this is called several times.
    fn final_readers(&self) -> Vec<Box<dyn Client>> {
        Vec::new()
    }

    /// Called after the last operation. An error means that the responses cannot be trusted: the run is invalid, and
    /// its history is not checked.
    fn close_clients(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the current holders of a role, one per unit of data (such as a shard), so a member may appear several
    /// times.
    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>>;

    /// The time that the system needs to replace a member that has failed. The lengths of faults and the wait for
    /// recovery follow it, and a run is invalid if no member takes over from a failed primary. With `None`, faults last
    /// up to 12 s and may overlap, which suits a failover of about a second.
    fn failover_time(&self) -> Option<Duration> {
        None
    }

    /// The time within which a write must become visible to all final clients, if the system states one. The default
    /// is 10 s.
    fn read_lag(&self) -> Option<Duration> {
        None
    }

    /// A schedule that replaces the harness's own.
    #[doc(hidden)]
    fn planned_faults(&self) -> Option<Vec<PlannedFault>> {
        None
    }

    /// Requests a change, and returns a description of what was done. Refusing an unsupported change skips the fault.
    fn change(&self, _change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        Box::pin(async {
            Err(ChangeError::Refused(
                "this system does not support the change".to_string(),
            ))
        })
    }

    /// Writes a value of this size where no workload sees it, and reads it back. The fault `bandwidth` calls this repeatedly.
    fn transfer_large_value(&self, _bytes: usize) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async { anyhow::bail!("this system does not implement transfer_large_value") })
    }

    /// The minimum time for which the fault `upgrade` keeps both versions running in each group.
    fn mixed_versions_time(&self) -> Duration {
        Duration::ZERO
    }

    /// Succeeds if the data member can lose its whole disk now without breaking a guarantee, and otherwise returns the
    /// reason. Called only while no other member is losing data.
    fn may_lose(&self, _member: usize) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Err("this system does not implement may_lose".to_string()) })
    }

    /// Deletes the remains of earlier corruption from a member's directory, as an operator would. A member may keep
    /// only a limited amount of them.
    fn clear_away(&self, _dir: &Path) -> anyhow::Result<()> {
        Ok(())
    }

    /// Runs system-specific checks after recovery and the final reads. Returns one sentence per violation.
    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

/// The reason why a change was not confirmed.
#[derive(Clone, Debug)]
pub enum ChangeError {
    /// Nothing was done.
    Refused(String),
    /// The change may have been made.
    Unknown(String),
}
