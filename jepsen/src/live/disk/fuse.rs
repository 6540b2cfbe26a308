//! Serves a disk's image through FUSE, with a [`Cache`] in between. A loop device on the FUSE file passes each flush of
//! its file system on as an `fsync`.
//!
//! The kernel waits uninterruptibly for these responses, and aborts the requests only when `/dev/fuse` is closed. A killed
//! harness must therefore close that descriptor without first waiting for the disk. So the serving thread shares neither
//! its file table with threads that use the disk, nor their mount namespace, whose last user unmounts the disk.

use super::cache::Cache;
use crate::kernel;
use anyhow::Context;
use fuser::{
    Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, Session, SessionACL,
    WriteFlags,
};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::ffi::CString;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};

/// The attributes never change.
const ATTRIBUTES_TTL: Duration = Duration::from_secs(3_600);

/// A FUSE file that covers the image's path. After this value is dropped, the file is served until its last user closes it.
pub struct FuseMount(PathBuf);

impl FuseMount {
    pub fn cover(image: &Path, cache: Arc<Cache>) -> anyhow::Result<FuseMount> {
        let path = image.to_path_buf();
        let (mounted, has_mounted) = mpsc::channel();
        let (started, has_started) = mpsc::channel();
        let serve = move || match start_session(&path, cache, &mounted) {
            Ok(session) => {
                let _ = started.send(Ok(()));
                if let Err(error) = session.run() {
                    crate::note!("the disk {} has failed: {error}", path.display());
                }
            }
            Err(error) => drop(started.send(Err(error))),
        };
        // SAFETY: `serve` captures no descriptor, and sends none to another thread.
        #[allow(unsafe_code)]
        unsafe {
            kernel::spawn_with_own_files("disk cache", serve)?;
        }
        let result = has_started.recv();
        // Only this thread is still in the mount's namespace, so it also unmounts after an error.
        let fuse_mount = has_mounted.try_recv();
        result.context("the thread of the disk cache ended")??;
        Ok(fuse_mount?)
    }
}

impl Drop for FuseMount {
    fn drop(&mut self) {
        // If unmounting fails, the mount disappears with the run.
        let _ = unmount(&self.0, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
    }
}

/// Mounts without fuser's help, because fuser would later unmount the path in the wrong namespace.
fn start_session(
    path: &Path,
    cache: Arc<Cache>,
    mounted: &mpsc::Sender<FuseMount>,
) -> anyhow::Result<Session<CachedImage>> {
    let open = |path: &Path| File::options().read(true).write(true).open(path);
    let image = open(path)?;
    let bytes = image.metadata()?.len();
    let fuse = open(Path::new("/dev/fuse")).context("cannot open /dev/fuse")?;
    let options = CString::new(format!(
        "fd={},rootmode=100600,user_id=0,group_id=0",
        fuse.as_raw_fd()
    ))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("disk-cache", path, "fuse", flags, &*options).context("cannot mount a FUSE file")?;
    let _ = mounted.send(FuseMount(path.to_path_buf()));
    kernel::leave_own_mounts().context("cannot leave the mount namespace")?;
    let file = CachedImage {
        image,
        bytes,
        cache,
    };
    let session = Session::from_fd(file, fuse.into(), SessionACL::Owner, Config::default());
    session.context("cannot start a FUSE session")
}

/// A file system whose root is its only file.
struct CachedImage {
    image: File,
    bytes: u64,
    cache: Arc<Cache>,
}

impl Filesystem for CachedImage {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            kind: FileType::RegularFile,
            size: self.bytes,
            blocks: self.bytes / 512,
            blksize: 4_096,
            perm: 0o600,
            uid: 0,
            gid: 0,
            nlink: 1,
            rdev: 0,
            flags: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
        };
        reply.attr(&ATTRIBUTES_TTL, &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        // The page cache would keep the sectors that a power loss discards.
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let length = self.bytes.saturating_sub(offset).min(size.into());
        let mut data = vec![0; length as usize];
        match self.image.read_exact_at(&mut data, offset) {
            Ok(()) => reply.data(&data),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.cache.write(&self.image, offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.cache.flush() {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }
}
