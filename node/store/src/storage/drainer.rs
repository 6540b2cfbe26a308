//! The drainer thread, which runs drains (`drain.rs`) in the background, and retries them while RocksDB rejects writes.

use super::database::Database;
use super::deferred::Work;
use crate::panics::Panics;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The interval at which the thread checks that RocksDB accepts writes. After a rejection it uses `RETRY_INTERVAL`.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The handle of the drainer thread. Dropping it drains the rest, so that the next start has little to replay.
#[derive(Debug)]
pub(super) struct Drainer {
    database: Arc<Database>,
    thread: Option<JoinHandle<()>>,
}

impl Drainer {
    pub fn start(database: Arc<Database>, panics: &Panics) -> Drainer {
        let (thread_db, guard) = (database.clone(), panics.watch());
        let thread = std::thread::Builder::new()
            .name("drainer".into())
            .spawn(move || {
                let _guard = guard;
                run(&thread_db);
            })
            .expect("cannot start the drainer thread");
        Drainer {
            database,
            thread: Some(thread),
        }
    }
}

impl Drop for Drainer {
    fn drop(&mut self) {
        let drain = &self.database.deferred.drain;
        drain.request(|work| work.stop = true);
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already printed its message.
            let _ = thread.join();
        }
    }
}

fn run(database: &Database) {
    let drain = &database.deferred.drain;
    let mut flush = false;
    loop {
        let is_refused = drain.check_refusal().is_err();
        let work = drain.wait(if is_refused {
            RETRY_INTERVAL
        } else {
            CHECK_INTERVAL
        });
        flush |= work.flush;
        let must_drain = is_refused || work != Work::default();
        // The next round sees a failure through `refusal`.
        let drained = database.draining().write_deferred(must_drain).is_ok() && must_drain;
        if work.stop {
            return;
        }
        if drained && std::mem::take(&mut flush) {
            database.draining().begin_rocksdb_flush();
        }
    }
}
