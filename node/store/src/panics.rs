//! Detects panics in threads that a process cannot work without. The watcher then ends the process, and a supervisor
//! restarts it. Otherwise the process would keep running without the thread's work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// A flag that is set when any watched thread panics.
#[derive(Clone, Debug, Default)]
pub struct Panics(Arc<AtomicBool>);

/// A guard that a watched thread holds while it runs.
#[derive(Debug)]
pub struct PanicGuard(Arc<AtomicBool>);

impl Panics {
    pub fn watch(&self) -> PanicGuard {
        PanicGuard(self.0.clone())
    }

    pub fn happened(&self) -> bool {
        self.0.load(Relaxed)
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.store(true, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::spawn;

    #[test]
    fn a_normal_thread_exit_is_not_a_panic() {
        let panics = Panics::default();
        let watched = panics.watch();
        spawn(move || drop(watched)).join().unwrap();
        assert!(!panics.happened());
        let watched = panics.watch();
        let thread = spawn(move || {
            let _watched = watched;
            panic!("on purpose");
        });
        assert!(thread.join().is_err());
        assert!(panics.happened());
    }
}
