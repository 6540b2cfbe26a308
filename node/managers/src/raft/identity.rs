//! The ids of this manager's group and cluster, and the check that a call comes from the same ones.
//!
//! The *group id* is a hash of the list of initial managers, so it is known before the first election. The *cluster id* is drawn by the
//! first leader, and is known once that command is applied. A call carries the group id, followed by the cluster id if that is known. A
//! manager that waits to be added adopts both ids from the first call that admits it.

use super::admission::{Admission, DirIds, Participation};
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

/// The identity, stored in the log's database.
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
    /// Whether the configuration names no other manager. If so, the group has no other member until this manager has founded a cluster.
    alone: bool,
}

impl Identity {
    /// Reads the stored identity. A directory that has not joined a group yet derives the group id from `initial` on every start, so the
    /// operator can still correct that list.
    pub(crate) fn open(
        log: Log,
        manager: u64,
        initial: &BTreeMap<u64, ManagerNode>,
    ) -> io::Result<Identity> {
        let mut existing = log.identity::<Stored>()?;
        // A directory that was never admitted holds nothing, so it may start again under another id.
        if !Admission::was_admitted(&log)? && existing.take_if(|it| it.manager != manager).is_some()
        {
            Admission::reset(&log)?;
        }
        // The admission is stored first, so a directory with an identity and no admission must be of an earlier version.
        let admission = Admission::open(log.clone(), manager, existing.is_none())?;
        let stored = match existing {
            Some(stored) if stored.manager != manager => {
                let other = stored.manager;
                return Err(codec::invalid(format!(
                    "it belongs to manager {other}, not to {manager}: set id = {other}, or use an empty directory"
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

    /// Returns the id under which the directory was admitted to a group.
    pub(super) fn admitted_manager(log: &Log) -> io::Result<Option<u64>> {
        let admitted = Admission::was_admitted(log)?;
        let stored = log.identity::<Stored>()?;
        Ok(stored.filter(|_| admitted).map(|stored| stored.manager))
    }

    /// Stores the identity of a new group with only this manager, for a cluster that has lost its managers.
    pub(crate) fn begin_group(log: &Log, manager: u64, cluster: ClusterId) -> io::Result<()> {
        log.save_identity(&Stored {
            manager,
            group: Some(ClusterId(rand::random())),
            cluster: Some(cluster),
        })
    }

    /// Marks a new log as the replacement of a lost one. The manager adopts the ids of the group that readmits it.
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

    /// Returns the ids as a call carries them.
    pub(crate) fn to_wire(&self) -> Vec<u8> {
        let stored = *self.stored.lock();
        let ids = stored.group.into_iter().chain(stored.cluster);
        ids.flat_map(ClusterId::to_bytes).collect()
    }

    /// Stores the cluster id from the tables. The id never changes afterwards.
    pub(crate) fn set_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        let mut stored = self.stored.lock();
        match stored.cluster {
            Some(known) if known == cluster => Ok(()),
            Some(known) => Err(codec::invalid(format!(
                "cluster {cluster} in a directory of cluster {known}"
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

    /// Returns the shortest of the log's recent sync times.
    pub(super) fn shortest_sync(&self) -> Option<Duration> {
        self.log.lock().as_ref()?.shortest_sync()
    }

    #[cfg(test)]
    pub(crate) fn log(&self) -> Option<Log> {
        self.log.lock().clone()
    }

    /// Returns whether the log has that entry, or has purged its index.
    pub(super) fn has_entry(&self, id: LogId) -> bool {
        let log = self.log.lock();
        // A read error stops this manager elsewhere.
        log.as_ref()
            .is_none_or(|log| log.contains(id).unwrap_or(true))
    }

    /// Releases the log, so that its directory can be opened again.
    pub(crate) fn close(&self) {
        self.log.lock().take();
        self.admission.close();
    }

    /// Refuses a call of another group or cluster.
    pub(crate) fn check(&self, wire: &[u8]) -> Result<(), Failure> {
        let (group, cluster) = parse(wire)?;
        let stored = *self.stored.lock();
        let same = stored.group == Some(group) && compatible(stored.cluster, cluster);
        (same && !self.is_sole_founder(&stored))
            .then_some(())
            .ok_or_else(|| refused("the call is of another cluster".to_string()))
    }

    /// Returns whether the group cannot have other members yet. A caller must then be of a former group, unaware that this manager was
    /// wiped. Accepting the call could form a majority that has lost entries, or accept commands that are about to be lost.
    fn is_sole_founder(&self, stored: &Stored) -> bool {
        self.alone && stored.group.is_some() && stored.cluster.is_none()
    }

    /// Rejects a Raft call from another group or cluster, or for another manager or directory. A manager that waits to be added joins the
    /// caller's group.
    pub(super) fn admit(&self, wire: &[u8], target: u64, dirs: DirIds<'_>) -> Result<(), Failure> {
        let (group, cluster) = parse(wire)?;
        let stored = *self.stored.lock();
        if target != stored.manager {
            let here = stored.manager;
            return Err(refused(format!(
                "the call is for another manager, here is manager {here}"
            )));
        }
        let same_group = stored.group.is_none_or(|known| known == group);
        if !same_group || !compatible(stored.cluster, cluster) {
            if same_group {
                self.admission.on_foreign_call(dirs);
            }
            return Err(refused("the call is of another cluster".to_string()));
        }
        if self.is_sole_founder(&stored) {
            self.admission.on_foreign_call(dirs);
            return Err(refused(
                "this manager founds a cluster of its own".to_string(),
            ));
        }
        self.admission.admit(dirs)?;
        if stored.group.is_some() {
            return Ok(());
        }
        let joined = Stored {
            group: Some(group),
            cluster: cluster.or(stored.cluster),
            ..stored
        };
        self.save(&joined).map_err(|error| {
            let why = format!("cannot store this manager's identity: {error}");
            Failure::no(Reason::StorageFailed, why)
        })?;
        *self.stored.lock() = joined;
        Ok(())
    }
}

/// Whether two cluster ids are compatible: equal, or not both known.
fn compatible(here: Option<ClusterId>, there: Option<ClusterId>) -> bool {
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

/// Returns the cluster id in the ids of a call or response, or `None` if the sender does not know it.
pub(super) fn cluster_of(wire: &[u8]) -> Option<ClusterId> {
    parse(wire).ok()?.1
}

/// Derives the group id. The order of the list in the configuration does not matter.
pub(super) fn group_of(initial: &BTreeMap<u64, ManagerNode>) -> ClusterId {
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

    fn open(dir: &std::path::Path, id: u64, initial: &[(u64, &str)]) -> io::Result<Identity> {
        let (log, _) = Log::open(&dir.join("raft"))?;
        let initial = initial
            .iter()
            .map(|(id, address)| (*id, node(address)))
            .collect();
        Identity::open(log, id, &initial)
    }

    #[test]
    fn a_call_of_another_cluster_or_for_another_manager_is_refused() {
        let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
        let list = [(1, "a:1"), (2, "b:1")];
        let first = open(dirs[0].path(), 1, &list).unwrap();
        let second = open(dirs[1].path(), 2, &list).unwrap();
        let foreign = open(dirs[2].path(), 2, &[(2, "b:1")]).unwrap();
        let old = DirIds::default();
        assert!(second.admit(&first.to_wire(), 2, old).is_ok());
        assert!(second.admit(&first.to_wire(), 3, old).is_err());
        assert!(foreign.admit(&first.to_wire(), 2, old).is_err());

        first.set_cluster(ClusterId(7)).unwrap();
        assert!(
            second.check(&first.to_wire()).is_ok(),
            "it does not know yet"
        );
        second.set_cluster(ClusterId(8)).unwrap();
        assert!(second.check(&first.to_wire()).is_err());
        assert!(first.set_cluster(ClusterId(8)).is_err());

        let joiner = open(dirs[3].path(), 3, &[]).unwrap();
        let dir = joiner.admission().dir_id();
        let known = |target| DirIds {
            from: "another",
            target,
        };
        assert!(joiner.admit(&first.to_wire(), 3, known("")).is_err());
        assert!(joiner.to_wire().is_empty(), "it is not admitted yet");
        assert!(joiner.admit(&first.to_wire(), 3, known(&dir)).is_ok());
        assert_eq!(joiner.to_wire(), first.to_wire());
        assert!(joiner.admit(&first.to_wire(), 3, known("")).is_ok());
        assert!(joiner.admit(&foreign.to_wire(), 3, old).is_err());
        assert!(joiner.admit(&[1], 3, old).is_err());
        assert_eq!(*joiner.admission().exclusion().borrow(), None);
        assert!(joiner.admit(&first.to_wire(), 3, known("emptied")).is_err());
        assert!(joiner.admission().exclusion().borrow().is_some());
    }

    #[test]
    fn a_wiped_sole_founder_rejects_all_calls_until_it_has_a_cluster() {
        let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let first = open(dirs[0].path(), 1, &[(1, "a:1")]).unwrap();
        first.admission().join(Participation::Founder).unwrap();
        first.set_cluster(ClusterId(7)).unwrap();
        let added = open(dirs[1].path(), 2, &[]).unwrap();
        let let_in = DirIds {
            from: "first",
            target: &added.admission().dir_id(),
        };
        added.admit(&first.to_wire(), 2, let_in).unwrap();

        let emptied = open(dirs[2].path(), 1, &[(1, "a:1")]).unwrap();
        emptied.admission().join(Participation::Founder).unwrap();
        // The added manager does not know the first manager's directory id yet.
        let call = DirIds {
            from: "added",
            target: "",
        };
        assert!(first.admit(&added.to_wire(), 1, call).is_ok());
        assert!(emptied.admit(&added.to_wire(), 1, call).is_err());
        assert!(
            emptied.check(&added.to_wire()).is_err(),
            "nor does it take a command that was meant for the leader"
        );
        emptied.set_cluster(ClusterId(8)).unwrap();
        assert!(emptied.admit(&added.to_wire(), 1, call).is_err());
    }

    #[test]
    fn a_list_of_managers_may_be_corrected_until_the_directory_takes_part() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (right, mistyped) = ([(1, "a:1"), (2, "b:1")], [(1, "a:1"), (2, "b:2")]);
        let wire = open(first.path(), 1, &right).unwrap().to_wire();
        let again = |initial| open(second.path(), 2, initial).unwrap();
        assert!(again(&[]).to_wire().is_empty(), "it waits to be added");
        assert_ne!(again(&mistyped).to_wire(), wire);
        let corrected = again(&right);
        assert_eq!(corrected.to_wire(), wire);
        let admission = corrected.admission();
        admission.join(Participation::Founder).unwrap();
        drop(corrected);
        assert_eq!(again(&mistyped).to_wire(), wire);
    }

    #[test]
    fn a_directory_of_another_manager_is_refused_once_it_was_admitted() {
        let dir = tempfile::tempdir().unwrap();
        let refused = open(dir.path(), 7, &[(7, "a:1")]).unwrap();
        refused.admission().exclude_replaced();
        drop(refused);
        let renumbered = open(dir.path(), 1, &[]).unwrap();
        assert_eq!(*renumbered.admission().exclusion().borrow(), None);
        assert!(renumbered.to_wire().is_empty());
        renumbered.admission().join(Participation::Member).unwrap();
        drop(renumbered);
        assert!(open(dir.path(), 2, &[(1, "a:1")]).is_err());
        assert!(open(dir.path(), 1, &[]).is_ok());
    }
}
