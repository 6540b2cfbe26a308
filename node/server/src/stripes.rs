//! State that every request changes, with one part (*stripe*) for each thread, so that threads do not wait for each other.

use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Threads share a stripe only if more than this number serve requests.
pub const STRIPES: usize = 256;

#[derive(Debug)]
pub struct Stripes<T>(Vec<Stripe<T>>);

/// The alignment keeps the locks of different threads in different cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe<T>(Mutex<T>);

impl<T: Default> Default for Stripes<T> {
    fn default() -> Stripes<T> {
        Stripes((0..STRIPES).map(|_| Stripe::default()).collect())
    }
}

impl<T> Stripes<T> {
    /// Locks the current thread's stripe. The lock is contended only while a reader goes through all stripes.
    #[inline]
    pub fn own(&self) -> MutexGuard<'_, T> {
        self.0[own_index()].0.lock()
    }

    /// Locks one stripe after the other.
    pub fn all(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|stripe| stripe.0.lock())
    }
}

#[inline]
fn own_index() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static INDEX: usize = THREADS.fetch_add(1, Relaxed) % STRIPES);
    INDEX.with(|index| *index)
}
