//! A separate disk for each process: a loop-mounted file system that can be filled, frozen, corrupted or switched off
//! independently.
//!
//! The mounts are private to this run and disappear with it ([`super::kernel::own_mounts`]).

mod cache;
mod device;
mod fuse;

pub use cache::CacheLoss;
pub use device::Device;

use crate::rng::SeededRng;
use anyhow::{Context, bail};
use rustix::fs::{FallocateFlags, fallocate, statvfs, syncfs};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The disk size, more than a process writes in a run. The image file is sparse.
const DISK_BYTES: u64 = 1 << 30;
/// The unit of corruption: one disk block.
const BLOCK_BYTES: u64 = 4_096;
/// The name of the file that takes up the space when the disk is filled.
const BALLAST: &str = "ballast";

#[derive(Debug)]
pub struct Disk {
    mounted_at: PathBuf,
    device: Arc<Device>,
    fault_lock: Arc<Mutex<()>>,
}

/// The exclusive right to inject a fault into the disk, held until the fault is healed.
pub type DiskLock = OwnedMutexGuard<()>;

impl Disk {
    /// Creates a file system and mounts it at `dir`.
    pub fn mount(dir: &Path) -> anyhow::Result<Disk> {
        let image = dir.with_extension("image");
        File::create_new(&image)?.set_len(DISK_BYTES)?;
        // A power loss causes I/O errors, for which the machine's default may be a kernel panic.
        let flags = ["-q", "-F", "-m", "0", "-e", "continue"];
        let mounted =
            run_tool("mkfs.ext4", &flags, &[&image]).and_then(|_| Device::mount(&image, dir));
        // The device keeps the unlinked image alive, so the image is freed however the run ends.
        std::fs::remove_file(&image)?;
        Ok(Disk {
            mounted_at: dir.to_path_buf(),
            device: Arc::new(mounted?),
            fault_lock: Arc::default(),
        })
    }

    pub(super) fn device(&self) -> Arc<Device> {
        self.device.clone()
    }

    /// Makes all files durable.
    pub(super) fn sync(&self) -> anyhow::Result<()> {
        Ok(syncfs(File::open(&self.mounted_at)?)?)
    }

    /// Returns `None` if another fault is active on this disk.
    pub fn lock(&self) -> Option<DiskLock> {
        self.fault_lock.clone().try_lock_owned().ok()
    }

    /// Fills the disk until `1 / part` of it is free. `None` leaves no free space.
    pub fn fill(&self, part: Option<u64>) -> anyhow::Result<String> {
        let ballast = self.mounted_at.join(BALLAST);
        let ballast = File::create(ballast).context("cannot create the ballast file")?;
        let stats = statvfs(&self.mounted_at)?;
        let (free, total) = (
            stats.f_bavail * stats.f_frsize,
            stats.f_blocks * stats.f_frsize,
        );
        let left = part.map_or(0, |part| total / part);
        // The file's metadata needs blocks too, so the first attempts may not fit.
        let mut bytes = free.saturating_sub(left);
        while let Err(error) = fallocate(&ballast, FallocateFlags::empty(), 0, bytes.max(1)) {
            if error != rustix::io::Errno::NOSPC || bytes == 0 {
                return Err(error).context("filling the disk");
            }
            bytes = bytes.saturating_sub(BLOCK_BYTES);
        }
        Ok(format!("{} MiB free", left >> 20))
    }

    /// Frees the space that `fill` took.
    pub fn clear(&self) -> anyhow::Result<()> {
        match std::fs::remove_file(self.mounted_at.join(BALLAST)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            // A power loss must not bring the file back.
            _ => Ok(File::open(&self.mounted_at)?.sync_all()?),
        }
    }

    /// Blocks all writes for `length`. A separate process, immune to terminal signals, unfreezes the disk: a disk left
    /// frozen after the run would block its writers until the machine reboots. That process runs inside the mount,
    /// because the path may be gone by then.
    pub fn hang(&self, length: Duration) -> anyhow::Result<FrozenDisk> {
        let script = "trap '' HUP INT TERM; fsfreeze --freeze . || exit 1; echo hangs; \
                      sleep \"$1\"; fsfreeze --unfreeze .";
        let mut child = Command::new("sh")
            .args(["-c", script, "sh"])
            .arg(length.as_secs_f64().to_string())
            .current_dir(&self.mounted_at)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("its output is piped")?;
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        if line.trim() != "hangs" {
            child.wait()?;
            bail!("fsfreeze failed to freeze {}", self.mounted_at.display());
        }
        Ok(FrozenDisk(child))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If unmounting fails, the mount disappears with the run.
        let _ = run_tool("umount", &["--lazy"], &[&self.mounted_at]);
    }
}

/// A disk that blocks writes until its freeze time is over.
#[derive(Debug)]
pub struct FrozenDisk(Child);

impl FrozenDisk {
    pub fn wait(mut self) -> anyhow::Result<()> {
        let status = self.0.wait()?;
        anyhow::ensure!(
            status.success(),
            "fsfreeze failed to unfreeze a disk: {status}"
        );
        Ok(())
    }
}

/// Overwrites a few blocks of the files in `dir` with noise. The files must not be open. Files smaller than a block are
/// skipped: one of them holds the directory's identity, which only the operator could restore.
pub fn damage(dir: &Path, rng: &mut SeededRng) -> anyhow::Result<String> {
    let mut files = Vec::new();
    list_files(dir, &mut files)?;
    // Sort, so that the same seed and state select the same files.
    files.sort();
    if files.is_empty() {
        bail!("there are no files in {}", dir.display());
    }
    let mut damaged = Vec::new();
    for _ in 0..rng.between(1, 4) {
        let (path, bytes) = rng.pick(&files);
        let file = OpenOptions::new().write(true).open(path)?;
        let at = rng.below(bytes.div_ceil(BLOCK_BYTES)) * BLOCK_BYTES;
        let length = BLOCK_BYTES.min(bytes - at);
        let noise: Vec<u8> = (0..length).map(|_| rng.next_u64() as u8).collect();
        file.write_all_at(&noise, at)?;
        file.sync_all()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        damaged.push(format!("{name} at {at}"));
    }
    Ok(damaged.join(", "))
}

fn list_files(dir: &Path, files: &mut Vec<(PathBuf, u64)>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            list_files(&entry.path(), files)?;
        } else if metadata.len() >= BLOCK_BYTES {
            files.push((entry.path(), metadata.len()));
        }
    }
    Ok(())
}

/// Returns the tool's output.
fn run_tool(name: &str, flags: &[&str], paths: &[&Path]) -> anyhow::Result<String> {
    let mut command = Command::new(name);
    let output = command
        .args(flags)
        .args(paths)
        .stdin(Stdio::null())
        .output();
    let output = output.with_context(|| format!("the command `{name}` cannot be run"))?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        bail!("{name}: {}", why.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Purpose;

    #[test]
    fn damage_changes_blocks_but_not_the_length() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("store")).unwrap();
        let path = dir.path().join("store/1.sst");
        std::fs::write(&path, vec![0; 10_000]).unwrap();
        let mut rng = SeededRng::new(3, Purpose::Faults, 0);
        let description = damage(dir.path(), &mut rng).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len(), 10_000);
        assert!(bytes.iter().any(|byte| *byte != 0), "{description}");
        std::fs::write(&path, "whose it is").unwrap();
        assert!(damage(dir.path(), &mut rng).is_err());
    }

    /// Gives the thread private mounts. Fails without root or loop devices.
    pub(super) fn prepare_for_disks() -> anyhow::Result<()> {
        crate::kernel::own_mounts()?;
        let device = run_tool("losetup", &["--find"], &[])?;
        File::open(&device).context(device).map(drop)
    }

    #[test]
    fn disk_fills_freezes_and_recovers() {
        let tried = std::thread::spawn(|| {
            if let Err(why) = prepare_for_disks() {
                return eprintln!("skipped: {why:#}");
            }
            let dir = tempfile::tempdir().unwrap();
            let mount_point = dir.path().join("disk");
            std::fs::create_dir(&mount_point).unwrap();
            let disk = Disk::mount(&mount_point).unwrap();
            let write = || std::fs::write(mount_point.join("file"), vec![1; 100_000]);
            write().unwrap();
            for _ in 0..2 {
                disk.fill(Some(16)).unwrap();
                write().unwrap();
                disk.fill(None).unwrap();
                std::fs::remove_file(mount_point.join("file")).unwrap();
                std::fs::write(mount_point.join("more"), vec![1; 200_000]).unwrap_err();
                std::fs::remove_file(mount_point.join("more")).unwrap();
                disk.clear().unwrap();
                write().unwrap();
            }
            // The freeze ends even if the run has ended before.
            let hanging = disk.hang(Duration::from_millis(200)).unwrap();
            drop(disk);
            hanging.wait().unwrap();
        });
        tried.join().unwrap();
    }
}
