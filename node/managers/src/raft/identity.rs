//! Which group and cluster this manager belongs to, and whether a call comes from the same.
//!
//! The *group id* is drawn from the list of initial managers, so that it is known before the first election; the
//! *cluster id* is drawn by the first leader and known once that command is applied. A call bears the group id and,
//! when known, the cluster id behind it. A manager that waits to be added takes both from the first call that lets it in.

use super::admission::{Admission, Folders, Participation};
use super::codec;
use super::log::Log;
use super::types::{LogId, ManagerNode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use understudy_proto::ClusterId;
use understudy_proto::failure::{Failure, Reason};

/// Stored in the log's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    manager: u64,
    group: Option<ClusterId>,
    cluster: Option<ClusterId>,
}

pub(crate) struct Identity {
    stored: Mutex<Stored>,
    /// `None` once the group has stopped.
    log: Mutex<Option<Log>>,
    admission: Admission,
    /// The configuration names no other manager: until this one has founded a cluster nobody can be in its group.
    alone: bool,
}

impl Identity {
    /// What the folder says. A folder that took part in no group yet takes that of `initial`, also when somebody has corrected the list
    /// since its last start.
    pub(crate) fn open(
        log: Log,
        manager: u64,
        initial: &BTreeMap<u64, ManagerNode>,
    ) -> io::Result<Identity> {
        let known = log.identity::<Stored>()?;
        // Before the identity, so that a folder that has one and no admission is of an earlier version.
        let admission = Admission::open(log.clone(), manager, known.is_none())?;
        let stored = match known {
            Some(stored) if stored.manager != manager => {
                let other = stored.manager;
                return Err(codec::invalid(format!(
                    "it belongs to manager {other}, not to {manager}"
                )));
            }
            Some(stored) if initial.is_empty() || admission.part() != Participation::None => stored,
            _ => {
                let group = (!initial.is_empty()).then(|| group_of(initial));
                let stored = Stored {
                    manager,
                    group,
                    cluster: None,
                };
                log.save_identity(&stored)?;
                stored
            }
        };
        Ok(Identity {
            stored: Mutex::new(stored),
            log: Mutex::new(Some(log)),
            admission,
            alone: initial.len() == 1,
        })
    }

    /// Writes into a new folder that this manager begins a group of its own in a cluster that has lost its managers.
    pub(crate) fn begin_group(log: &Log, manager: u64, cluster: ClusterId) -> io::Result<()> {
        log.save_identity(&Stored {
            manager,
            group: Some(ClusterId(rand::random())),
            cluster: Some(cluster),
        })
    }

    /// Writes into a new log that this manager has lost the one before. It is of the group that takes it in again.
    pub(super) fn begin_without_log(log: &Log, manager: u64) -> io::Result<()> {
        Admission::begin_without_log(log)?;
        log.save_identity(&Stored {
            manager,
            group: None,
            cluster: None,
        })
    }

    pub(crate) fn manager(&self) -> u64 {
        self.stored.lock().manager
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.stored.lock().cluster
    }

    /// What a call bears.
    pub(crate) fn to_wire(&self) -> Vec<u8> {
        let stored = *self.stored.lock();
        let ids = stored.group.into_iter().chain(stored.cluster);
        ids.flat_map(ClusterId::to_bytes).collect()
    }

    /// The tables name the cluster: the first name holds.
    pub(crate) fn founded(&self, cluster: ClusterId) -> io::Result<()> {
        let mut stored = self.stored.lock();
        match stored.cluster {
            Some(known) if known == cluster => Ok(()),
            Some(known) => Err(codec::invalid(format!(
                "cluster {cluster} in a folder of cluster {known}"
            ))),
            None => {
                stored.cluster = Some(cluster);
                self.save(&stored)
            }
        }
    }

    fn save(&self, stored: &Stored) -> io::Result<()> {
        match self.log.lock().as_ref() {
            Some(log) => log.save_identity(stored),
            None => Err(io::Error::other("the group has stopped")),
        }
    }

    /// How long the log's disk takes for a sync at the moment.
    pub(super) fn shortest_sync(&self) -> Option<Duration> {
        self.log.lock().as_ref()?.shortest_sync()
    }

    #[cfg(test)]
    pub(crate) fn log(&self) -> Option<Log> {
        self.log.lock().clone()
    }

    /// Whether the log has that entry, or leads on from it.
    pub(super) fn has_entry(&self, id: LogId) -> bool {
        let log = self.log.lock();
        // What cannot be read ends this manager elsewhere.
        log.as_ref().is_none_or(|log| log.has(id).unwrap_or(true))
    }

    /// Lets go of the log, so that its folder can be opened again.
    pub(crate) fn close(&self) {
        self.log.lock().take();
        self.admission.close();
    }

    /// Refuses a call of another group or cluster.
    pub(crate) fn check(&self, wire: &[u8]) -> Result<(), Failure> {
        let (group, cluster) = parse(wire)?;
        let stored = *self.stored.lock();
        let same = stored.group == Some(group) && agree(stored.cluster, cluster);
        (same && !self.founds_alone(&stored))
            .then_some(())
            .ok_or_else(|| refused("the call is of another cluster".to_string()))
    }

    /// Nobody can be in its group yet. Who calls is of a former group and does not know that this manager was emptied: it would make a
    /// majority that forgot, or take commands that this manager is about to forget.
    fn founds_alone(&self, stored: &Stored) -> bool {
        self.alone && stored.group.is_some() && stored.cluster.is_none()
    }

    /// Refuses a call of Raft that is of another group or cluster, for another manager or for another folder. One that waits
    /// to be added is of the caller's group from now on.
    pub(super) fn admit(
        &self,
        wire: &[u8],
        target: u64,
        folders: Folders<'_>,
    ) -> Result<(), Failure> {
        let (group, cluster) = parse(wire)?;
        let stored = *self.stored.lock();
        if target != stored.manager {
            let here = stored.manager;
            return Err(refused(format!(
                "the call is for another manager, here is manager {here}"
            )));
        }
        let of_group = stored.group.is_none_or(|known| known == group);
        if !of_group || !agree(stored.cluster, cluster) {
            if of_group {
                self.admission.called_from_another_cluster(folders);
            }
            return Err(refused("the call is of another cluster".to_string()));
        }
        if self.founds_alone(&stored) {
            self.admission.called_from_another_cluster(folders);
            return Err(refused(
                "this manager founds a cluster of its own".to_string(),
            ));
        }
        self.admission.admit(folders)?;
        if stored.group.is_some() {
            return Ok(());
        }
        let joined = Stored {
            group: Some(group),
            cluster: cluster.or(stored.cluster),
            ..stored
        };
        self.save(&joined).map_err(|error| {
            let why = format!("the identity is not stored: {error}");
            Failure::no(Reason::StorageFailed, why)
        })?;
        *self.stored.lock() = joined;
        Ok(())
    }
}

fn agree(here: Option<ClusterId>, there: Option<ClusterId>) -> bool {
    here.is_none() || there.is_none() || here == there
}

fn parse(wire: &[u8]) -> Result<(ClusterId, Option<ClusterId>), Failure> {
    let (group, cluster) = wire.split_at(wire.len().min(16));
    let field = || {
        Failure::field(
            "cluster_id",
            "cluster_id has 16 or 32 bytes between managers",
        )
    };
    let group = ClusterId::from_slice(group).ok_or_else(field)?;
    match cluster {
        [] => Ok((group, None)),
        bytes => Ok((group, Some(ClusterId::from_slice(bytes).ok_or_else(field)?))),
    }
}

fn refused(why: String) -> Failure {
    Failure::no(Reason::NotAllowed, why)
}

/// The cluster in what a call or an answer bears; `None`: its sender knows of none.
pub(super) fn cluster_of(wire: &[u8]) -> Option<ClusterId> {
    parse(wire).ok()?.1
}

/// The same for the same list, whatever its order in a file.
fn group_of(initial: &BTreeMap<u64, ManagerNode>) -> ClusterId {
    let list: Vec<String> = initial
        .iter()
        .map(|(id, node)| format!("{id}@{}", node.internal_address))
        .collect();
    ClusterId(xxhash_rust::xxh3::xxh3_128(list.join(",").as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(address: &str) -> ManagerNode {
        ManagerNode {
            internal_address: address.to_string(),
            public_address: String::new(),
        }
    }

    fn open(folder: &std::path::Path, id: u64, initial: &[(u64, &str)]) -> io::Result<Identity> {
        let (log, _) = Log::open(&folder.join("raft"))?;
        let initial = initial
            .iter()
            .map(|(id, address)| (*id, node(address)))
            .collect();
        Identity::open(log, id, &initial)
    }

    #[test]
    fn a_call_of_another_cluster_or_for_another_manager_is_refused() {
        let folders: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
        let list = [(1, "a:1"), (2, "b:1")];
        let first = open(folders[0].path(), 1, &list).unwrap();
        let second = open(folders[1].path(), 2, &list).unwrap();
        let foreign = open(folders[2].path(), 2, &[(2, "b:1")]).unwrap();
        let old = Folders::default();
        assert!(second.admit(&first.to_wire(), 2, old).is_ok());
        assert!(second.admit(&first.to_wire(), 3, old).is_err());
        assert!(foreign.admit(&first.to_wire(), 2, old).is_err());

        first.founded(ClusterId(7)).unwrap();
        assert!(
            second.check(&first.to_wire()).is_ok(),
            "it does not know yet"
        );
        second.founded(ClusterId(8)).unwrap();
        assert!(second.check(&first.to_wire()).is_err());
        assert!(first.founded(ClusterId(8)).is_err());

        let joiner = open(folders[3].path(), 3, &[]).unwrap();
        let folder = joiner.admission().folder();
        let known = |target| Folders {
            from: "another",
            target,
        };
        assert!(joiner.admit(&first.to_wire(), 3, known("")).is_err());
        assert!(joiner.to_wire().is_empty(), "nobody let it in yet");
        assert!(joiner.admit(&first.to_wire(), 3, known(&folder)).is_ok());
        assert_eq!(joiner.to_wire(), first.to_wire());
        assert!(joiner.admit(&first.to_wire(), 3, known("")).is_ok());
        assert!(joiner.admit(&foreign.to_wire(), 3, old).is_err());
        assert!(joiner.admit(&[1], 3, old).is_err());
        assert_eq!(*joiner.admission().exclusion().borrow(), None);
        assert!(joiner.admit(&first.to_wire(), 3, known("emptied")).is_err());
        assert!(joiner.admission().exclusion().borrow().is_some());
    }

    #[test]
    fn who_was_founded_alone_and_emptied_takes_part_in_nothing_before_it_has_a_cluster() {
        let folders: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let first = open(folders[0].path(), 1, &[(1, "a:1")]).unwrap();
        first.admission().take_part(Participation::Founder).unwrap();
        first.founded(ClusterId(7)).unwrap();
        let added = open(folders[1].path(), 2, &[]).unwrap();
        let let_in = Folders {
            from: "first",
            target: &added.admission().folder(),
        };
        added.admit(&first.to_wire(), 2, let_in).unwrap();

        let emptied = open(folders[2].path(), 1, &[(1, "a:1")]).unwrap();
        emptied
            .admission()
            .take_part(Participation::Founder)
            .unwrap();
        // The one that was added does not know yet with which folder the first is in the group.
        let call = Folders {
            from: "added",
            target: "",
        };
        assert!(first.admit(&added.to_wire(), 1, call).is_ok());
        assert!(emptied.admit(&added.to_wire(), 1, call).is_err());
        assert!(
            emptied.check(&added.to_wire()).is_err(),
            "nor does it take a command that was meant for the leader"
        );
        emptied.founded(ClusterId(8)).unwrap();
        assert!(emptied.admit(&added.to_wire(), 1, call).is_err());
    }

    #[test]
    fn a_list_of_managers_may_be_corrected_until_the_folder_takes_part() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (right, mistyped) = ([(1, "a:1"), (2, "b:1")], [(1, "a:1"), (2, "b:2")]);
        let wire = open(first.path(), 1, &right).unwrap().to_wire();
        let again = |initial| open(second.path(), 2, initial).unwrap();
        assert!(again(&[]).to_wire().is_empty(), "it waits to be added");
        assert_ne!(again(&mistyped).to_wire(), wire);
        let corrected = again(&right);
        assert_eq!(corrected.to_wire(), wire);
        let admission = corrected.admission();
        admission.take_part(Participation::Founder).unwrap();
        drop(corrected);
        assert_eq!(again(&mistyped).to_wire(), wire);
    }

    #[test]
    fn a_folder_of_another_manager_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        drop(open(folder.path(), 1, &[(1, "a:1")]).unwrap());
        assert!(open(folder.path(), 2, &[(1, "a:1")]).is_err());
        assert!(open(folder.path(), 1, &[]).is_ok());
    }
}
