//! What a system under test has to offer: which processes it consists of, clients that speak to it, and who holds which role.
//!
//! The harness starts, breaks and joins the processes; it knows nothing of what they do. To test another system, implement
//! [`System`] and [`Client`] for it: the workloads and their checkers stay as they are. `jepsen/examples/etcd` does so for etcd.
//! Switch off the retries of the system's own client, because otherwise writes can run twice. Let each client stay with one member, so
//! that an old leader has clients, too.
//!
//! Here is all that it takes, for processes that only sleep and registers that nothing can break, since they are in the clients:
//!
//! ```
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
//!                 // It certainly changed nothing. What may have changed something is `Completion::info`.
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
//!     // A real one keeps the hosts, and waits until its processes are a cluster.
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
//!     // A program has them in its own arguments, with `#[command(flatten)]`.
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

use super::process::Start;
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
    /// Members of a group vote or copy among themselves: majorities are counted inside a group.
    pub group: &'static str,
}

/// Where a member runs.
#[derive(Clone, Debug)]
pub struct Host {
    pub address: Ipv4Addr,
    /// The first of ten ports that nobody else uses there.
    pub port: u16,
    /// Its data, and nothing else.
    pub folder: PathBuf,
    pub log: PathBuf,
}

/// Whom a fault is to hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Who serves writes: members of the group that holds the data.
    Primary,
    /// Who leads the group that decides who serves.
    Leader,
}

/// What the system is asked to do to itself while it is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Hand the serving of something over to another member; of what, the number chooses.
    Transfer {
        pick: u64,
    },
    /// Empty a member of what it serves, and take that back.
    Drain {
        member: usize,
        undo: bool,
    },
    /// A member of the group that decides who serves leaves it for good. From then on [`System::start_of`] is that of another
    /// member in its place, which starts with an empty folder and is to `Join`.
    Leave {
        member: usize,
    },
    Join {
        member: usize,
    },
    /// From then on [`System::start_of`] starts the member with the version that is under test.
    Upgrade {
        member: usize,
    },
}

/// What the system, as it is set up for this run, promises its clients.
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

/// What a read sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadGuarantee {
    /// Everything that was acknowledged before it.
    Latest,
    /// At least what its session saw and wrote before.
    Session,
    /// What was once there.
    Stale,
}

/// What becomes of an acknowledged write when who acknowledged it is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    Always,
    /// It may be gone for a while, and comes back when nobody else changed what it was about.
    Reapplied,
}

/// One operation of a workload: what the history shows of it.
#[derive(Clone, PartialEq, Debug)]
pub struct Op {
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

/// What came of an operation.
#[derive(Clone, PartialEq, Debug)]
pub struct Completion {
    pub kind: Type,
    /// What the history shows as its value.
    pub value: Value,
    /// For people: why, or who answered.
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

    /// It certainly changed nothing, and never will.
    pub fn fail(op: &Op, why: impl Into<String>) -> Completion {
        Completion {
            kind: Type::Fail,
            value: op.value.clone(),
            note: why.into(),
        }
    }

    /// It may have happened, or may yet.
    pub fn info(op: &Op, why: impl Into<String>) -> Completion {
        Completion {
            kind: Type::Info,
            value: op.value.clone(),
            note: why.into(),
        }
    }
}

/// A client of one worker, which has at most one operation under way.
pub trait Client: Send {
    /// Does it. An answer that did not come is `info`, unless it cannot have happened.
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion>;
}

/// A system of processes. Members are named by their place in [`System::members`].
pub trait System: Send + Sync + 'static {
    fn members(&self) -> Vec<Member>;

    fn guarantees(&self) -> Guarantees;

    /// How a member is started, the first time and again.
    fn start_of(&self, member: usize, hosts: &[Host]) -> Start;

    /// Called once, when all processes were started: waits for them, and makes what the workload needs.
    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>>;

    /// Whether everything is as it should be when nothing is broken; else what is not. What comes back then is another one
    /// after each change of who serves or leads, and is only compared.
    fn healthy(&self) -> BoxFuture<'_, Result<String, String>>;

    /// A client for a worker.
    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>>;

    /// The client of what is done when all is whole: it reads what is there, whatever level the workers' reads have.
    fn final_client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        self.client(number)
    }

    /// The members that have a role now; one for each thing that is served, so a member may come several times.
    fn holders(&self, role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>>;

    /// Asks for a change; tells what was done. What a system does not have is refused, and then that fault is skipped.
    fn change(&self, _change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        Box::pin(async {
            Err(ChangeError::Refused(
                "this system has no such thing".to_string(),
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

    /// Why a member of the group that holds the data may not lose all that is on its disk just now: what is promised must not depend
    /// on it. Asked when no other member was just made to.
    fn may_lose(&self, _member: usize) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Err("this system does not say what it may lose".to_string()) })
    }

    /// A person clears away what a member's folder keeps of damage that it met before: it may keep only so much.
    fn clear_away(&self, _folder: &Path) -> anyhow::Result<()> {
        Ok(())
    }

    /// A last look at what only this system can tell, once it is healthy again and all is read: sentences about what must
    /// not be.
    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

/// Why a change did not come.
#[derive(Clone, Debug)]
pub enum ChangeError {
    /// Nothing was done.
    Refused(String),
    /// It may have been done.
    Unknown(String),
}
