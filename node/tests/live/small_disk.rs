//! A small disk that tests can fill: a tmpfs that is mounted until drop. Only root can mount one.

use crate::polling::{Polling, pause};
use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use understudy_devcluster::local_cluster::LocalCluster;

const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Disk(pub PathBuf);

impl Disk {
    pub fn mount(at: &Path, mib: u64) -> Result<Disk, String> {
        std::fs::create_dir_all(at).map_err(|error| error.to_string())?;
        let mut mount = Command::new("mount");
        let size = format!("size={mib}m");
        done(mount.args(["-t", "tmpfs", "-o", &size, "none"]).arg(at))?;
        Ok(Disk(at.to_path_buf()))
    }

    pub fn free_mib(&self) -> u64 {
        let stats = rustix::fs::statvfs(&self.0).unwrap();
        (stats.f_bavail * stats.f_frsize) >> 20
    }

    /// Fills the disk until at most `left_mib` are free; 0 means until nothing fits. Returns the filler file, which
    /// grows with each call.
    pub fn fill_to(&self, left_mib: u64) -> PathBuf {
        let filler = self.0.join("of-others");
        let mut options = OpenOptions::new();
        let mut file = options.create(true).append(true).open(&filler).unwrap();
        while (left_mib == 0 || self.free_mib() > left_mib) && file.write_all(&[1; 1 << 20]).is_ok()
        {
        }
        filler
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting process may still hold files on the disk.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Runs a command, and returns its standard error if it fails.
pub fn done(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_string()),
    }
}

/// Waits until a process that was started on a full disk reports that it waits for free space.
pub async fn until_it_waits_for_space(cluster: &mut LocalCluster, name: &str) {
    let polling = Polling::every_ms(50, TIMEOUT);
    loop {
        let waits = cluster.wait_member_ready(name, Duration::ZERO).await;
        let waits = waits.unwrap_err().to_string();
        if waits.contains("waits for room: the disk of") {
            break;
        }
        pause!(polling, "{waits}");
    }
}
