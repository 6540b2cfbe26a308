//! The global allocator: mimalloc, called through its plain functions whenever they guarantee the alignment.
//!
//! The `mimalloc` crate always calls the functions that take an alignment. Those over-allocate on a slow path for every
//! block above 1 KiB, and whenever a size class has no free block at hand.

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc,
    mi_zalloc_aligned,
};
use std::alloc::{GlobalAlloc, Layout};

pub struct Allocator;

/// Returns free pages to the kernel. mimalloc does so by itself only after a second, and only while threads allocate.
#[allow(unsafe_code)] // The crate declares these functions only with a feature that needs another dependency.
pub fn release() {
    // SAFETY: the signatures are those of mimalloc.h. Any thread may call either function at any time.
    unsafe extern "C" {
        safe fn mi_thread_init();
        safe fn mi_collect(force: bool);
    }
    // A thread that has never allocated would collect nothing.
    mi_thread_init();
    mi_collect(true);
}

/// Whether every block of `size` bytes has this alignment. Like C's `malloc`, mimalloc aligns a block for any
/// fundamental type that fits into it: every block to a word, and blocks of at least 16 bytes to 16
/// (`MI_MAX_ALIGN_SIZE`).
#[inline]
fn is_naturally_aligned(size: usize, align: usize) -> bool {
    align <= size_of::<usize>() || (align <= 16 && align <= size)
}

// SAFETY: each function returns null or a block of at least the requested size, and does not unwind. The plain functions
// are only called if `is_naturally_aligned` holds for the new size. `mi_realloc` either returns the old pointer, which is
// aligned already, or a block from `mi_malloc`. `mi_free` and both reallocation functions accept any block of mimalloc,
// from any thread.
#[allow(unsafe_code)] // `GlobalAlloc` is an unsafe trait.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match is_naturally_aligned(layout.size(), layout.align()) {
            true => unsafe { mi_malloc(layout.size()) }.cast(),
            false => unsafe { mi_malloc_aligned(layout.size(), layout.align()) }.cast(),
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match is_naturally_aligned(layout.size(), layout.align()) {
            true => unsafe { mi_zalloc(layout.size()) }.cast(),
            false => unsafe { mi_zalloc_aligned(layout.size(), layout.align()) }.cast(),
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        unsafe { mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match is_naturally_aligned(size, layout.align()) {
            true => unsafe { mi_realloc(block.cast(), size) }.cast(),
            false => unsafe { mi_realloc_aligned(block.cast(), size, layout.align()) }.cast(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every small size, and the sizes around each boundary between mimalloc's larger size classes.
    fn sizes() -> impl Iterator<Item = usize> {
        let boundaries = (7..22).flat_map(|power| (4..8).map(move |step| step << (power - 2)));
        (1..127).chain(boundaries.flat_map(|size| [size - 1, size, size + 1]))
    }

    #[test]
    #[allow(unsafe_code)] // The test calls the allocator directly.
    fn blocks_of_all_size_classes_are_aligned_zeroed_and_keep_their_content() {
        for (size, power) in sizes().flat_map(|size| (0..=12).map(move |power| (size, power))) {
            let align = 1 << power;
            let layout = |size| Layout::from_size_align(size, align).unwrap();
            let checked = |block: *mut u8| {
                let is_aligned = block.addr().is_multiple_of(align);
                assert!(!block.is_null() && is_aligned, "{size} {align}");
                block
            };
            // SAFETY: no size is zero, accesses stay within their blocks, and each block is freed once with its layout.
            unsafe {
                // Several blocks are live at once, because the first block of a page is aligned more strictly.
                let blocks = [1, size / 2 + 1, size + 8, 2 * size].map(|new_size| {
                    let plain = checked(Allocator.alloc(layout(size)));
                    let zeroed = checked(Allocator.alloc_zeroed(layout(size)));
                    assert_eq!((*zeroed, *zeroed.add(size - 1)), (0, 0));
                    let last_kept = size.min(new_size) - 1;
                    *zeroed.add(last_kept) = 7;
                    let resized = checked(Allocator.realloc(zeroed, layout(size), new_size));
                    assert_eq!(*resized.add(last_kept), 7);
                    [(plain, size), (resized, new_size)]
                });
                for (block, size) in blocks.into_iter().flatten() {
                    Allocator.dealloc(block, layout(size));
                }
            }
        }
    }
}
