//! A process's data directory: its owner (`CLUSTER`), and the lock that keeps other processes out (`LOCK`).
//!
//! ```text
//! <data>/LOCK       held by the process that uses the directory, with its process id
//! <data>/CLUSTER    the role, and once known the cluster, the id, the store id and a store still to be set aside
//! ```
//!
//! `CLUSTER` is replaced atomically. A value in it never changes once it is set, except for the id of a corrupt store.
//! Such a store is *set aside*: its files are moved away, and the node starts with an empty store under a new id. A
//! directory that belongs to another role or cluster, is in use, or holds foreign files is refused before anything in
//! it is touched.

pub mod replacement;

use crate::process::RoleError;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use understudy_proto::{ClusterId, StoreId};

/// The format of the `CLUSTER` file; another one is refused.
const FORMAT: u32 = 1;

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Manager,
    Node,
    Agent,
    Relay,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Manager => "manager",
            Role::Node => "node",
            Role::Agent => "agent",
            Role::Relay => "relay",
        })
    }
}

/// The owner of a data directory, as stored in `CLUSTER`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    format: u32,
    pub role: Role,
    /// Unset until the process has learned its cluster.
    pub cluster: Option<ClusterId>,
    /// A manager's or node's id; unset until a node first joined.
    pub id: Option<u64>,
    /// A node's store id. Chosen at random when the directory is created, and again when a corrupt store is set aside.
    pub store: Option<StoreId>,
    /// The id of a corrupt store whose files are still in place. They must be set aside before the store is opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_set_aside: Option<StoreId>,
}

/// A data directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    _lock: File,
}

impl DataDir {
    /// Creates the directory if necessary, locks it, and checks the role. The identity of a new directory is written at
    /// once.
    pub fn open(path: &Path, role: Role) -> Result<DataDir, RoleError> {
        let io_error =
            |what: &str, error: io::Error| unusable(path, &format!("cannot {what}: {error}"));
        let created = !path.exists();
        fs::create_dir_all(path).map_err(|error| io_error("create the directory", error))?;
        if created {
            // Otherwise a power cut could remove the directory with all its synced files. An ancestor may be unreadable.
            let ancestors = fs::canonicalize(path).unwrap_or_default();
            for ancestor in ancestors.ancestors().skip(1) {
                let _ = File::open(ancestor).and_then(|directory| directory.sync_all());
            }
        }
        let lock = lock(path)?;
        replacement::finish(path)
            .map_err(|error| io_error("finish replacing its contents", error))?;
        let identity = match read(path).map_err(|error| io_error("read CLUSTER", error))? {
            Some(identity) => {
                warn_if_open(path);
                check(path, identity?, role)?
            }
            None => {
                refuse_foreign(path)?;
                close_to_others(path, created);
                let identity = Identity {
                    format: FORMAT,
                    role,
                    cluster: None,
                    id: None,
                    store: (role == Role::Node).then(new_store),
                    to_set_aside: None,
                };
                write(path, &identity).map_err(|error| io_error("write CLUSTER", error))?;
                identity
            }
        };
        Ok(DataDir {
            path: path.to_path_buf(),
            identity,
            _lock: lock,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Records the cluster and id of the process the first time, and afterwards fails if they differ.
    pub fn bind_to(&mut self, cluster: ClusterId, id: u64) -> Result<(), RoleError> {
        let identity = &self.identity;
        if let Some(known) = identity.cluster.filter(|known| *known != cluster) {
            let why = format!(
                "it is a directory of cluster {known}, but the managers belong to cluster {cluster}"
            );
            return Err(unusable(
                &self.path,
                &format!("{why}; name another directory or other managers"),
            ));
        }
        if let Some(known) = identity.id.filter(|known| *known != id) {
            let why = format!(
                "it is the directory of {} {known}, not of {id}",
                identity.role
            );
            return Err(unusable(
                &self.path,
                &format!("{why}; name another directory"),
            ));
        }
        if identity.cluster.is_some() && identity.id.is_some() {
            return Ok(());
        }
        let joined = Identity {
            cluster: Some(cluster),
            id: Some(id),
            ..identity.clone()
        };
        self.save(joined)
    }

    /// Writes a `CLUSTER` file for the given manager and cluster into `target`, the staging directory of a replacement.
    pub fn write_for(&self, manager: u64, cluster: ClusterId, target: &Path) -> io::Result<()> {
        let identity = Identity {
            cluster: Some(cluster),
            id: Some(manager),
            ..self.identity.clone()
        };
        write(target, &identity)
    }

    /// Durably assigns a new store id before the old store is set aside, so that the old store's promises are never
    /// attributed to the new one. Until [`DataDir::mark_store_set_aside`] is called, every start first sets the old
    /// files aside.
    pub fn discard_store(&mut self) -> Result<(), RoleError> {
        let identity = self.identity.clone();
        self.save(Identity {
            to_set_aside: identity.to_set_aside.or(identity.store),
            store: Some(new_store()),
            ..identity
        })
    }

    /// Records that the old store's files have been moved away.
    pub fn mark_store_set_aside(&mut self) -> Result<(), RoleError> {
        self.save(Identity {
            to_set_aside: None,
            ..self.identity.clone()
        })
    }

    fn save(&mut self, identity: Identity) -> Result<(), RoleError> {
        write(&self.path, &identity)
            .map_err(|error| unusable(&self.path, &format!("cannot write CLUSTER: {error}")))?;
        self.identity = identity;
        Ok(())
    }
}

fn new_store() -> StoreId {
    StoreId(rand::random())
}

fn unusable(path: &Path, why: &str) -> RoleError {
    RoleError::DirUnusable(format!("{}: {why}", path.display()))
}

/// The mode bits for users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;

/// Removes other users' access to a directory at its first use. If the directory existed before, its group keeps its
/// permissions.
fn close_to_others(path: &Path, created: bool) {
    let result = fs::metadata(path).and_then(|metadata| {
        let mode = metadata.permissions().mode() & 0o7777;
        let restricted = if created { 0o700 } else { mode & !OTHERS };
        match restricted == mode {
            true => Ok(()),
            false => fs::set_permissions(path, Permissions::from_mode(restricted)),
        }
    });
    if let Err(error) = result {
        tracing::warn!(%error, "cannot restrict the permissions of the data directory");
        warn_if_open(path);
    }
}

/// Only warns about a directory that is already in use, because the operator may have opened it on purpose.
fn warn_if_open(path: &Path) {
    let is_open = |metadata: fs::Metadata| metadata.permissions().mode() & OTHERS != 0;
    if fs::metadata(path).is_ok_and(is_open) {
        let dir = path.display();
        tracing::warn!(
            "every user of this machine can reach the data in {dir}; close it with: chmod o-rwx {dir}"
        );
    }
}

fn lock(path: &Path) -> Result<File, RoleError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path.join("LOCK"));
    let mut file = file.map_err(|error| unusable(path, &format!("cannot open LOCK: {error}")))?;
    if let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
        let mut owner = String::new();
        // Only for the message.
        let _ = file.read_to_string(&mut owner);
        let why = match error {
            rustix::io::Errno::WOULDBLOCK => {
                let owner = owner.trim();
                format!("it is in use by process {owner}; stop that one or name another directory")
            }
            error => format!("it cannot be locked: {error}"),
        };
        return Err(unusable(path, &why));
    }
    // The pid is only for another process's error message. On a full disk the write fails, but the lock still holds.
    let _ = file
        .set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

/// Reads `CLUSTER`. Returns `None` if it does not exist, and an inner error if it is corrupt or has another format.
fn read(path: &Path) -> io::Result<Option<Result<Identity, RoleError>>> {
    let text = match fs::read_to_string(path.join("CLUSTER")) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let parsed = toml::from_str::<Identity>(&text);
    Ok(Some(parsed.map_err(|error| {
        let why = format!("its CLUSTER file cannot be read: {}", error.message());
        unusable(
            path,
            &format!("{why}; restore the file or name another directory"),
        )
    })))
}

fn check(path: &Path, identity: Identity, role: Role) -> Result<Identity, RoleError> {
    if identity.format != FORMAT {
        let why = format!(
            "its format is {}, this build knows {FORMAT}",
            identity.format
        );
        return Err(unusable(
            path,
            &format!("{why}; use the build that created it"),
        ));
    }
    if identity.role != role {
        let why = format!(
            "it is a {}'s, not a {role}'s; name another directory",
            identity.role
        );
        return Err(unusable(path, &why));
    }
    Ok(identity)
}

/// Fails if a directory without `CLUSTER` contains foreign files.
fn refuse_foreign(path: &Path) -> Result<(), RoleError> {
    let entries = fs::read_dir(path);
    let entries = entries.map_err(|error| unusable(path, &format!("cannot be listed: {error}")))?;
    for entry in entries.flatten() {
        let name = entry.file_name();
        let ours = ["LOCK", "CLUSTER.new", "lost+found"];
        if !ours.iter().any(|known| name == *known) {
            let name = name.to_string_lossy();
            let why = format!(
                "it has '{name}' but no CLUSTER file, so it is not a data directory of Understudy: name an empty directory"
            );
            return Err(unusable(path, &why));
        }
    }
    Ok(())
}

fn write(path: &Path, identity: &Identity) -> io::Result<()> {
    let text = toml::to_string(identity).map_err(io::Error::other)?;
    let temporary = path.join("CLUSTER.new");
    let mut file = File::create(&temporary)?;
    file.write_all(b"# Who this directory belongs to. Written by understudy; do not edit.\n")?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path.join("CLUSTER"))?;
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(result: Result<DataDir, RoleError>) -> String {
        match result {
            Err(RoleError::DirUnusable(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_dir_keeps_its_role_cluster_and_id() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let mut open = DataDir::open(&path, Role::Node).unwrap();
        let store = open.identity().store;
        assert!(store.is_some());
        open.bind_to(ClusterId(7), 3).unwrap();
        assert!(
            message(DataDir::open(&path, Role::Node))
                .contains(&format!("in use by process {}", std::process::id()))
        );
        drop(open);

        assert!(message(DataDir::open(&path, Role::Manager)).contains("a node's, not a manager's"));
        let mut open = DataDir::open(&path, Role::Node).unwrap();
        assert_eq!(open.identity().store, store);
        assert_eq!(open.identity().cluster, Some(ClusterId(7)));
        open.bind_to(ClusterId(7), 3).unwrap();
        assert!(
            open.bind_to(ClusterId(8), 3)
                .unwrap_err()
                .to_string()
                .contains("of cluster")
        );
        assert!(
            open.bind_to(ClusterId(7), 4)
                .unwrap_err()
                .to_string()
                .contains("of node 3, not of 4")
        );
    }

    #[test]
    fn a_discarded_store_is_remembered_until_its_files_are_moved() {
        let dir = tempfile::tempdir().unwrap();
        let mut open = DataDir::open(dir.path(), Role::Node).unwrap();
        open.bind_to(ClusterId(7), 3).unwrap();
        let old = open.identity().store;
        open.discard_store().unwrap();
        drop(open);
        let mut open = DataDir::open(dir.path(), Role::Node).unwrap();
        let new = open.identity().store;
        assert_ne!(new, old);
        assert_eq!(open.identity().to_set_aside, old);
        // A second discard before the files were moved: they still belong to the first store.
        open.discard_store().unwrap();
        assert_eq!(open.identity().to_set_aside, old);
        open.mark_store_set_aside().unwrap();
        drop(open);
        let open = DataDir::open(dir.path(), Role::Node).unwrap();
        assert_eq!(open.identity().to_set_aside, None);
        assert!(open.identity().store != old && open.identity().store != new);
        assert_eq!(open.identity().id, Some(3));
    }

    #[test]
    fn a_new_data_dir_is_closed_to_other_users() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let set = |mode| fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        drop(DataDir::open(&path, Role::Node).unwrap());
        assert_eq!(mode(), 0o700);
        // Permissions that the operator has widened are kept.
        set(0o755);
        drop(DataDir::open(&path, Role::Node).unwrap());
        assert_eq!(mode(), 0o755);
        // A directory that was created beforehand, as service managers do.
        fs::remove_file(path.join("CLUSTER")).unwrap();
        drop(DataDir::open(&path, Role::Node).unwrap());
        assert_eq!(mode(), 0o750);
    }

    #[test]
    fn a_dir_with_foreign_files_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("thesis.tex"), "x").unwrap();
        assert!(message(DataDir::open(dir.path(), Role::Node)).contains("'thesis.tex'"));
        assert!(!dir.path().join("CLUSTER").exists());
        let damaged = tempfile::tempdir().unwrap();
        std::fs::write(damaged.path().join("CLUSTER"), "role = 3").unwrap();
        assert!(message(DataDir::open(damaged.path(), Role::Node)).contains("cannot be read"));
    }
}
