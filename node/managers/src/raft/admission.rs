//! Whether this manager's data folder may take part in the group.
//!
//! Whoever votes or acknowledges has to remember it. A manager whose folder was emptied comes back under its old id and
//! remembers nothing; with one that was away it would make a majority that forgot what was acknowledged. So every folder
//! has an id, drawn when it is made, and a new folder votes for nobody and acknowledges nothing until it is let in:
//!
//! - it founds the group, because a majority of the initial managers have empty folders too (`bootstrap`), or
//! - it is called by its folder's id. The caller has that from the tables, where a leader bound it (`membership_repair`) with a majority
//!   that did not count this folder: whatever was acknowledged before is then on a majority without it.
//!
//! A manager that is called by the id of another folder has lost that one. Managers of a version without folder ids name
//! none; they are believed. A folder that is the same, and went back to an earlier state, comes in again with a new id (`set_back`).

use super::lives;
use super::log::Log;
use super::state_machine::TablesView;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use understudy_ports::wire::manager_calls::FOLDER_BINDINGS;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClusterId, StoreId};

/// Managers that are remembered to have asked; beyond it they are forgotten, and wake us once more.
const MET_MAX: usize = 64;

/// Stored in the log's database.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) folder: String,
    pub(super) part: Participation,
    #[serde(default, rename = "verdict")]
    exclusion: Option<Exclusion>,
    #[serde(default)]
    pub(super) loss: Option<Loss>,
}

/// Why a folder that took part sits out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Loss {
    /// Its log is gone, and its id with it: the next call tells that.
    Log,
    /// It has drawn a new id since.
    Known,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Participation {
    /// Nobody has let it in yet.
    None,
    /// The same, and the group is known to exist: it cannot be founded again.
    Late,
    /// It founded the group, with the managers that its configuration names.
    Founder,
    /// It was let in by others.
    Member,
}

impl Participation {
    pub(super) fn votes(self) -> bool {
        matches!(self, Participation::Founder | Participation::Member)
    }
}

/// Why this manager can never take part with this folder. The text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exclusion {
    /// The managers removed it.
    Removed(String),
    /// It took part with another folder before.
    Replaced(String),
    /// Somebody has seen later tables than this folder has. Nothing of it is stored: a later start may find newer contents here.
    SetBack(String),
}

impl Exclusion {
    pub fn why(&self) -> &str {
        match self {
            Exclusion::Removed(why) | Exclusion::Replaced(why) | Exclusion::SetBack(why) => why,
        }
    }
}

/// Which folders a call between managers names; empty: a version without folder ids, or not known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Folders<'a> {
    pub(super) from: &'a str,
    pub(super) target: &'a str,
}

pub(crate) struct Admission {
    manager: u64,
    stored: Mutex<Stored>,
    changes: watch::Sender<()>,
    /// `None` once the group has stopped.
    log: Mutex<Option<Log>>,
    view: OnceLock<TablesView>,
    exclusion: watch::Sender<Option<Exclusion>>,
    /// What a manager that does not take part yet waits for.
    waits_for: watch::Sender<String>,
    opened: Instant,
    /// When a leader last called, if one has.
    leader_heard: Mutex<Option<Instant>>,
    /// The managers that have asked who is here, and their folders.
    met: Mutex<BTreeMap<u64, String>>,
    news: Notify,
}

impl Admission {
    /// `new`: the folder was made just now. One of an earlier version has no id yet, and has taken part.
    pub(super) fn open(log: Log, manager: u64, new: bool) -> io::Result<Admission> {
        let stored = match log.admission()? {
            Some(stored) => stored,
            None => {
                let stored = Stored {
                    folder: StoreId(rand::random()).to_string(),
                    part: if new {
                        Participation::None
                    } else {
                        Participation::Founder
                    },
                    exclusion: None,
                    loss: None,
                };
                log.save_admission(&stored)?;
                stored
            }
        };
        let exclusion = stored.exclusion.clone();
        Ok(Admission {
            manager,
            stored: Mutex::new(stored),
            changes: watch::Sender::new(()),
            log: Mutex::new(Some(log)),
            view: OnceLock::new(),
            exclusion: watch::Sender::new(exclusion),
            waits_for: watch::Sender::new(String::new()),
            opened: Instant::now(),
            leader_heard: Mutex::default(),
            met: Mutex::default(),
            news: Notify::new(),
        })
    }

    /// Writes into a new log that it stands in the place of one that is gone.
    pub(super) fn begin_without_log(log: &Log) -> io::Result<()> {
        log.save_admission(&Stored {
            folder: StoreId(rand::random()).to_string(),
            part: Participation::Late,
            exclusion: None,
            loss: Some(Loss::Log),
        })
    }

    pub(super) fn stored(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock()
    }

    /// Wakes when something else is stored.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// By what it has applied, this manager needs nobody for a majority.
    pub(super) fn is_the_only_voter(&self) -> bool {
        let alone = |view: &TablesView| view.members().0.voter_ids().eq([self.manager]);
        self.view.get().is_some_and(alone)
    }

    /// From now on the tables tell which folders the others have.
    pub(super) fn look_at(&self, view: TablesView) {
        if self.view.set(view).is_err() {
            unreachable!("a group has one view");
        }
    }

    pub(super) fn close(&self) {
        self.log.lock().take();
    }

    pub(super) fn folder(&self) -> String {
        self.stored.lock().folder.clone()
    }

    pub(super) fn part(&self) -> Participation {
        self.stored.lock().part
    }

    /// With which folder that manager is in the group; empty where the tables here do not say it.
    pub(super) fn folder_of(&self, manager: u64) -> String {
        let name = format!("{FOLDER_BINDINGS}{manager}");
        let bound = self
            .view
            .get()
            .and_then(|view| view.look(|tables| tables.binding(&name)?.endpoints.first().cloned()));
        bound.unwrap_or_default()
    }

    /// Judges a call that is for this manager, of its group.
    pub(super) fn admit(&self, call: Folders<'_>) -> Result<(), Failure> {
        self.notice_loss(call.target)?;
        let stored = self.stored.lock().clone();
        let known = call.target == stored.folder;
        // The caller's tables may be behind, and name an earlier life.
        let another = !call.target.is_empty() && !lives::of_one_folder(call.target, &stored.folder);
        match (known, stored.part.votes()) {
            _ if another => Err(self.replaced()),
            (true, _) if stored.loss.is_some() => Ok(()),
            _ if stored.loss.is_some() => Err(self.not_taken_in()),
            (_, true) => Ok(()),
            // A version without folder ids calls whom it knows.
            _ if known || call.from.is_empty() => self.take_part(Participation::Member),
            _ => {
                let id = self.manager;
                let why =
                    format!("manager {id} has an empty folder, and no leader has let it in yet");
                Err(Failure::no(Reason::Starting, why))
            }
        }
    }

    /// A call of a cluster with the same initial managers, for another folder of this manager. Where the tables here hold
    /// nothing this manager was emptied, and founded a cluster of its own because its configuration names nobody else.
    pub(super) fn called_from_another_cluster(&self, call: Folders<'_>) {
        let holds_nothing = |view: &TablesView| {
            // An emptied node may have joined.
            view.look(|tables| tables.namespaces().next().is_none())
        };
        let other = !call.target.is_empty() && call.target != self.folder();
        if other && self.view.get().is_some_and(holds_nothing) {
            self.replaced();
        }
    }

    /// Durably. Whoever was let in meanwhile stays so.
    pub(super) fn take_part(&self, part: Participation) -> Result<(), Failure> {
        let change = |stored: &mut Stored| {
            if !stored.part.votes() && stored.loss.is_none() {
                stored.part = part;
            }
        };
        self.change(change).map_err(|error| {
            let why = format!("that this folder takes part is not stored: {error}");
            Failure::no(Reason::StorageFailed, why)
        })?;
        if part.votes() {
            self.waits_for("");
        }
        Ok(())
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Stored)) -> io::Result<()> {
        let mut stored = self.stored.lock();
        let mut changed = stored.clone();
        change(&mut changed);
        match self.log.lock().as_ref() {
            Some(log) => log.save_admission(&changed)?,
            None => return Err(io::Error::other("the group has stopped")),
        }
        *stored = changed;
        self.changes.send_replace(());
        Ok(())
    }
}

/// What this manager came to know of itself.
impl Admission {
    /// The group knows this manager's id with another folder.
    pub(super) fn replaced(&self) -> Failure {
        let id = self.manager;
        let why = format!(
            "manager {id} is in its group with another data folder than this one, which was empty, is new, or was set back to an earlier \
             state: it would forget what that one acknowledged. Is a disk not mounted, or does another manager bear the id {id}? Otherwise run `understudy cluster \
             managers remove {id}`, and add a manager with a new id and an empty folder"
        );
        self.exclude(Exclusion::Replaced(why.clone()));
        Failure::no(Reason::NotAllowed, why)
    }

    /// The group has removed this manager. `managers`: who is in it now.
    pub(super) fn removed(&self, managers: &str) {
        let id = self.manager;
        let why = format!(
            "manager {id} was removed from its cluster, whose managers are {managers}. Its id and its data folder are not used \
             again: to have a manager here, start one with a new id and an empty folder, and add it"
        );
        self.exclude(Exclusion::Removed(why));
    }

    /// `who` goes by tables with which the managers began anew.
    pub(super) fn recovered_without(&self, who: &str) -> Failure {
        let id = self.manager;
        let why = format!(
            "the managers of this cluster were recovered without manager {id}, as {who} tells. Its id and its data folder are not used \
             again: to have a manager here, start one with a new id and an empty folder, and add it"
        );
        self.exclude(Exclusion::Removed(why.clone()));
        Failure::no(Reason::Stopping, why)
    }

    /// Nodes know this manager as one of that cluster, and it has founded another one, in which nothing is.
    pub(super) fn was_of(&self, cluster: ClusterId) {
        let id = self.manager;
        self.exclude(Exclusion::SetBack(format!(
            "manager {id} was in cluster {cluster}, as nodes tell, and its data folder was empty: is a disk not mounted? If the folder is \
             lost, replace this manager by one with a new id. It has founded a cluster of its own, which holds nothing and ends with it"
        )));
    }

    /// `seen`: who has seen what this manager has lost.
    pub(super) fn set_back(&self, seen: &str) -> Failure {
        let id = self.manager;
        let why = format!(
            "manager {id} leads, and has lost changes that a majority had agreed on: {seen}. Its data folder was set back to an earlier \
             state. If another manager has a newer folder, start that one. Otherwise `understudy cluster managers recover` makes new \
             managers of this folder and what the nodes know"
        );
        self.exclude(Exclusion::SetBack(why.clone()));
        Failure::no(Reason::Stopping, why)
    }

    /// The first one holds, also after a restart.
    fn exclude(&self, exclusion: Exclusion) {
        if self.exclusion.borrow().is_some() {
            return;
        }
        let lasts = !matches!(exclusion, Exclusion::SetBack(_));
        if lasts
            && let Err(error) = self.change(|stored| stored.exclusion = Some(exclusion.clone()))
        {
            tracing::error!(%error, "why this manager ends is not stored");
        }
        self.exclusion.send_if_modified(|known| {
            let first = known.is_none();
            known.get_or_insert(exclusion);
            first
        });
    }

    pub(super) fn exclusion(&self) -> watch::Receiver<Option<Exclusion>> {
        self.exclusion.subscribe()
    }

    /// Told once in the log, and by whoever asks.
    pub(super) fn waits_for(&self, what: &str) {
        let news = self.waits_for.send_if_modified(|known| {
            let news = known != what;
            what.clone_into(known);
            news
        });
        if news && !what.is_empty() {
            tracing::info!("waiting: {what}");
        }
    }

    pub(super) fn waiting(&self) -> watch::Receiver<String> {
        self.waits_for.subscribe()
    }

    /// `at`: when the call arrived. Its answer may have waited for the disk.
    pub(super) fn leader_called(&self, at: Instant) {
        let mut heard = self.leader_heard.lock();
        *heard = (*heard).max(Some(at));
    }

    /// `None`: no leader has called since this process started.
    pub(super) fn leader_silent_for(&self) -> Option<Duration> {
        self.leader_heard.lock().map(|at| at.elapsed())
    }

    pub(super) fn no_leader_since(&self) -> Duration {
        let silent_for = self.leader_silent_for();
        silent_for.unwrap_or_else(|| self.opened.elapsed())
    }

    /// Another manager asked who is here. Whoever waits for others is woken by the first time only: two that wait would
    /// otherwise keep each other awake.
    pub(super) fn on_greeted_by(&self, manager: u64, folder: &str) {
        let mut met = self.met.lock();
        if met.len() >= MET_MAX {
            met.clear();
        }
        let known = met.insert(manager, folder.to_string());
        if known.as_deref() != Some(folder) {
            self.news.notify_waiters();
        }
    }

    /// Wakes when a manager shows itself.
    pub(super) fn news(&self) -> &Notify {
        &self.news
    }
}
