//! The number of the newest recovery of the managers that has read this node. The node obeys no older managers.

use parking_lot::Mutex;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

const FILE: &str = "RECOVERY";

#[derive(Debug)]
pub struct RecoveryFence {
    /// Locked while the file is written.
    dir: Mutex<PathBuf>,
    number: AtomicU64,
}

impl RecoveryFence {
    pub fn open(dir: &Path) -> io::Result<RecoveryFence> {
        let path = dir.join(FILE);
        let number = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            text => text.and_then(|text| text.trim().parse().map_err(io::Error::other)),
        };
        let number =
            number.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
        Ok(RecoveryFence {
            dir: Mutex::new(dir.to_path_buf()),
            number: AtomicU64::new(number),
        })
    }

    pub fn number(&self) -> u64 {
        self.number.load(SeqCst)
    }

    /// Returns when the number, or a higher one, is durable and in force.
    pub fn raise(&self, number: u64) -> io::Result<()> {
        let dir = self.dir.lock();
        if number <= self.number() {
            return Ok(());
        }
        let temporary = dir.join(format!("{FILE}.new"));
        let mut file = File::create(&temporary)?;
        writeln!(file, "{number}")?;
        file.sync_all()?;
        fs::rename(temporary, dir.join(FILE))?;
        File::open(&*dir)?.sync_all()?;
        self.number.store(number, SeqCst);
        Ok(())
    }
}
