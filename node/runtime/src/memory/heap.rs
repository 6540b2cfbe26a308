//! Measures the process's memory, and returns freed memory to the kernel. There are two heaps: Rust's global allocator,
//! and the C library's, which RocksDB uses. Both keep freed memory for reuse.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

static RELEASE_HOOK: OnceLock<fn()> = OnceLock::new();

/// Reads the process's resident memory without mapped files, whose pages the kernel can drop.
#[derive(Debug)]
pub struct Meter(File);

impl Meter {
    /// The file stays open, so that measuring also works when the process has run out of descriptors.
    pub fn open() -> io::Result<Meter> {
        File::open("/proc/self/statm").map(Meter)
    }

    #[allow(unsafe_code)] // The standard library does not give the page size.
    pub fn used_bytes(&self) -> Option<u64> {
        let mut buffer = [0; 160];
        let length = self.0.read_at(&mut buffer, 0).ok()?;
        let mut fields = str::from_utf8(&buffer[..length]).ok()?.split(' ').skip(1);
        let mut pages = || fields.next()?.parse::<u64>().ok();
        let (resident, of_files) = (pages()?, pages()?);
        // SAFETY: the function takes no pointer, and only reads the process's auxiliary vector.
        let page_bytes = unsafe { libc::getauxval(libc::AT_PAGESZ) };
        Some(resident.saturating_sub(of_files) * page_bytes)
    }
}

/// Names the function that makes the global allocator release its free memory.
pub fn set_release_hook(hook: fn()) {
    RELEASE_HOOK.get_or_init(|| hook);
}

/// Returns the free pages of both heaps to the kernel.
#[allow(unsafe_code)] // The C library's heap has no safe interface.
pub fn release() {
    if let Some(hook) = RELEASE_HOOK.get() {
        hook();
    }
    #[cfg(target_env = "gnu")]
    // SAFETY: the function takes no pointer, and locks each arena.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes the C library unmap large blocks, such as those of memtables, as soon as they are freed. That costs page faults.
/// By default each thread's arena keeps up to twice the largest block at its end, where [`release`] cannot reach it.
#[allow(unsafe_code)] // The C library's heap has no safe interface.
pub fn unmap_large_blocks() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function takes no pointer. Allocations in other threads work with either value of a threshold.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 512 * 1024);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1024 * 1024);
    }
}
