//! The state that an agent keeps about each process across its own restart: one small file per process in its data
//! directory.
//!
//! ```text
//! <data>/processes/<name>.json    the last launch id, the pid, the kernel start time, the boot id, and whether the
//!                                 operator stopped the process
//! ```
//!
//! The launch id is written before the process is started, and the pid afterwards. If the agent is killed in between,
//! the next agent finds the process by its launch id. An unreadable file counts as absent.

use super::launch::Launch;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The last known state of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedState {
    pub launch: Option<Launch>,
    /// `None` between generating the launch id and starting the process.
    pub pid: Option<u32>,
    /// The start time in kernel ticks since boot.
    pub start_time: Option<u64>,
    pub boot: String,
    /// Milliseconds since 1970.
    pub started_at_ms: u64,
    /// Whether the operator has stopped the process.
    pub stopped: bool,
}

/// The directory of state files.
#[derive(Clone, Debug)]
pub struct StateFiles(PathBuf);

impl StateFiles {
    pub fn open(dir: &Path) -> io::Result<StateFiles> {
        let path = dir.join("processes");
        fs::create_dir_all(&path)?;
        Ok(StateFiles(path))
    }

    pub fn read(&self, name: &str) -> SavedState {
        let text = fs::read_to_string(self.path(name));
        let saved = text.ok().and_then(|text| serde_json::from_str(&text).ok());
        saved.unwrap_or_default()
    }

    /// Replaces the file atomically and durably.
    pub fn write(&self, name: &str, saved: &SavedState) -> io::Result<()> {
        let temporary = self.0.join(format!("{name}.new"));
        let mut file = File::create(&temporary)?;
        file.write_all(&serde_json::to_vec(saved)?)?;
        file.sync_all()?;
        fs::rename(temporary, self.path(name))?;
        File::open(&self.0)?.sync_all()
    }

    /// Returns the names of all processes that this agent or an earlier one ran.
    pub fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some(name.strip_suffix(".json")?.to_string())
        });
        names.collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.json"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_an_unreadable_file_counts_as_absent() {
        let dir = tempfile::tempdir().unwrap();
        let states = StateFiles::open(dir.path()).unwrap();
        assert_eq!(states.read("n1"), SavedState::default());
        let saved = SavedState {
            launch: Some(Launch::random()),
            pid: Some(7),
            start_time: Some(123),
            boot: "b".to_string(),
            started_at_ms: 5,
            stopped: true,
        };
        states.write("n1", &saved).unwrap();
        assert_eq!(states.read("n1"), saved);
        assert_eq!(states.names(), ["n1"]);
        fs::write(dir.path().join("processes/n1.json"), "{").unwrap();
        assert_eq!(states.read("n1"), SavedState::default());
    }
}
