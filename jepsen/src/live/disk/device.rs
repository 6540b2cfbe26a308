//! The loop device of a disk, and the loss of its power.
//!
//! A power loss discards a part of the device's [`Cache`], and shuts the file system down, which discards the page cache's
//! unwritten data and the uncommitted part of the journal. The same call would stop the machine's own file system, so it is
//! made only on a descriptor that is known to belong to this device. The device stays open, so no other image can take its
//! number.

use super::cache::{Cache, CacheLoss};
use super::fuse::FuseMount;
use super::run_tool;
use crate::kernel::shut_down_file_system;
use crate::rng::SeededRng;
use anyhow::{Context, ensure};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The name and the content of a file that is written without a sync. Its loss proves the power loss.
const MARKER: &str = "unsynced";
/// A process that the harness forks holds the harness's open files for a moment.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// No flush completes for this long before a power loss, so that the loss hits a busy server in the middle of a sync. To
/// the server, the disk is only slow.
const LAST_FLUSH: Duration = Duration::from_millis(150);

#[derive(Debug)]
pub struct Device {
    /// The kernel detaches the image when this file is closed and the file system is unmounted.
    file: File,
    path: PathBuf,
    mounted_at: PathBuf,
    image: File,
    /// The device's cache, or the reason why it has none.
    cache: Result<Arc<Cache>, String>,
    is_off: AtomicBool,
}

impl Device {
    /// Attaches the image to a new loop device, and mounts that at `dir`.
    pub(super) fn mount(image: &Path, dir: &Path) -> anyhow::Result<Device> {
        let image_file = File::options().write(true).open(image)?;
        let cache = Arc::new(Cache::default());
        let fuse_mount = FuseMount::cover(image, cache.clone());
        run_tool("mount", &["-o", "loop"], &[image, dir])?;
        let flags = ["--noheadings", "--output", "NAME", "--associated"];
        let opened = run_tool("losetup", &flags, &[image])
            .and_then(|path| Ok((File::open(&path).context(path.clone())?, path)));
        let (file, path) = opened.inspect_err(|_| drop(run_tool("umount", &[], &[dir])))?;
        Ok(Device {
            file,
            path: path.into(),
            mounted_at: dir.to_path_buf(),
            image: image_file,
            cache: fuse_mount.map(|_| cache).map_err(|why| format!("{why:#}")),
            is_off: AtomicBool::new(false),
        })
    }

    /// Whether the file system is shut down or unmounted.
    pub fn is_off(&self) -> bool {
        self.is_off.load(Ordering::Relaxed)
    }

    /// Returns the reason if the device has no cache, and so keeps every write that has reached it.
    pub fn why_no_cache(&self) -> Option<&str> {
        self.cache.as_ref().err().map(String::as_str)
    }

    /// Discards writes that were not synced. The file system is unusable until [`Device::power_on`].
    ///
    /// The disk's users must not see it fail. So `stop_users` is called just before, and must not wait for the disk.
    pub fn power_off(
        &self,
        rng: &mut SeededRng,
        stop_users: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<CacheLoss> {
        let root = File::open(&self.mounted_at)?;
        ensure!(
            root.metadata()?.dev() == self.file.metadata()?.rdev(),
            "{} is not a file system of the harness",
            self.mounted_at.display()
        );
        std::fs::write(self.mounted_at.join(MARKER), MARKER).context("writing a marker")?;
        self.is_off.store(true, Ordering::Relaxed);
        let cache = self.cache.as_ref().ok();
        if let Some(cache) = cache {
            cache.block_flushes();
            std::thread::sleep(LAST_FLUSH);
        }
        let stopped = stop_users();
        let loss = cache.map(|cache| cache.switch_off(&self.image, rng));
        shut_down_file_system(&root).context("shutting down a file system")?;
        stopped?;
        Ok(loss.transpose()?.unwrap_or_default())
    }

    /// Mounts the file system again, which must not be in use. Returns whether it has lost an unsynced write.
    pub fn power_on(&self) -> anyhow::Result<bool> {
        let until = Instant::now() + UNMOUNT_TIMEOUT;
        while let Err(error) = run_tool("umount", &[], &[&self.mounted_at]) {
            if Instant::now() >= until {
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        if let Ok(cache) = &self.cache {
            // The kernel's buffers may still have sectors that the device has lost.
            run_tool("blockdev", &["--flushbufs"], &[&self.path])?;
            cache.switch_on();
        }
        run_tool("mount", &["-t", "ext4"], &[&self.path, &self.mounted_at])?;
        self.is_off.store(false, Ordering::Relaxed);
        let marker = self.mounted_at.join(MARKER);
        match std::fs::read(&marker) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
            content => {
                let is_lost = content? != MARKER.as_bytes();
                std::fs::remove_file(marker)?;
                Ok(is_lost)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Disk;
    use super::*;
    use crate::rng::Purpose;
    use std::io::Write;
    use std::os::unix::fs::{FileExt, OpenOptionsExt};

    fn power_off(device: &Device) -> anyhow::Result<CacheLoss> {
        device.power_off(&mut SeededRng::new(1, Purpose::Faults, 0), || Ok(()))
    }

    /// Overwrites a synced file of ones with twos, by direct I/O and without a sync. Returns the file after a power loss.
    fn overwrite_directly(device: &Device) -> Vec<u8> {
        #[repr(align(4096))]
        struct Aligned([u8; 65_536]);
        let path = device.mounted_at.join("journal");
        let mut options = File::options();
        let options = options.write(true).create_new(true);
        let file = options.custom_flags(libc::O_DIRECT).open(&path).unwrap();
        file.write_all_at(&Aligned([1; 65_536]).0, 0).unwrap();
        file.sync_all().unwrap();
        file.write_all_at(&Aligned([2; 65_536]).0, 0).unwrap();
        power_off(device).unwrap();
        drop(file);
        assert!(device.power_on().unwrap());
        std::fs::read(path).unwrap()
    }

    /// Runs the test on a thread with private mounts. Without root, prints a notice instead.
    fn with_disks(test: impl FnOnce(&Path, [Disk; 2]) + Send + 'static) {
        let tried = std::thread::spawn(|| {
            if let Err(why) = super::super::tests::prepare_for_disks() {
                return eprintln!("skipped: {why:#}");
            }
            let dir = tempfile::tempdir().unwrap();
            let disks = ["one", "other"].map(|name| {
                std::fs::create_dir(dir.path().join(name))?;
                Disk::mount(&dir.path().join(name))
            });
            test(dir.path(), disks.map(Result::unwrap));
        });
        tried.join().unwrap();
    }

    #[test]
    fn a_power_loss_keeps_exactly_the_synced_writes() {
        with_disks(|dir, [disk, _]| {
            let path = dir.join("one/log");
            for round in 1..=2 {
                let log = File::options().append(true).create(true).open(&path);
                let mut log = log.unwrap();
                log.write_all(&[1; 10_000]).unwrap();
                log.sync_all().unwrap();
                log.write_all(&[2; 10_000]).unwrap();
                power_off(&disk.device).unwrap();
                drop(log);
                assert!(disk.device.power_on().unwrap());
                let kept = std::fs::read(&path).unwrap();
                assert!(kept.starts_with(&vec![1; round * 10_000]) && !kept.contains(&2));
                File::options()
                    .write(true)
                    .open(&path)
                    .unwrap()
                    .set_len(round as u64 * 10_000)
                    .unwrap();
            }
        });
    }

    #[test]
    fn a_power_loss_tears_a_direct_write_that_was_not_synced() {
        with_disks(|_, [disk, _]| {
            if let Err(why) = File::open("/dev/fuse") {
                return eprintln!("skipped: /dev/fuse: {why}");
            }
            assert_eq!(disk.device.why_no_cache(), None);
            let kept = overwrite_directly(&disk.device);
            assert!(kept.contains(&1) && kept.contains(&2) && !kept.contains(&0));
        });
    }

    #[test]
    fn without_fuse_a_disk_has_no_cache_and_says_why() {
        with_disks(|dir, _| {
            // The mounts of this thread are private.
            if Path::new("/dev/fuse").exists() {
                rustix::mount::mount_bind("/dev/null", "/dev/fuse").unwrap();
            }
            std::fs::create_dir(dir.join("plain")).unwrap();
            let disk = Disk::mount(&dir.join("plain")).unwrap();
            assert!(disk.device.why_no_cache().is_some());
            assert_eq!(overwrite_directly(&disk.device), [2; 65_536]);
        });
    }

    #[test]
    fn another_file_system_at_the_mount_point_is_left_alone() {
        with_disks(|dir, [one, _other]| {
            let confused = Device {
                file: one.device.file.try_clone().unwrap(),
                path: one.device.path.clone(),
                mounted_at: dir.join("other"),
                image: one.device.image.try_clone().unwrap(),
                cache: one.device.cache.clone(),
                is_off: AtomicBool::new(false),
            };
            let error = power_off(&confused).unwrap_err().to_string();
            assert!(error.contains("not a file system of the harness"));
            std::fs::write(dir.join("other/file"), "still writable").unwrap();
        });
    }
}
