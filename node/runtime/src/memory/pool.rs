//! The memory that the process holds for its clients. All threads borrow from one pool, and each loan is booked to an *account*
//! of its client.
//!
//! An account may grow to three times the pool's free bytes. So the client that holds the most is the first that has to wait,
//! and leaves room for the others. Clients behind a proxy share their accounts. For their sake, a large loan needs more room than
//! a small one, and each [`Use`] has its own account.
//!
//! Under pressure, clients that have stopped reading are *evicted*: their streams or connections end.

use super::THROTTLE;
use crate::client_limits::BOUND;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use understudy_proto::failure::{Failure, Reason};

/// The pool of this process. Only a data node sets a limit.
pub static POOL: Pool = Pool::new(usize::MAX / 4);
static OWN: LazyLock<Arc<Accounts>> = LazyLock::new(|| Accounts::new(true));

/// Smaller messages are limited by their number only.
pub const LARGE_BYTES: usize = 16 * 1024;
const USES: usize = Use::Stream as usize + 1;
const MIB: usize = 1024 * 1024;
const SMALL_ACCOUNT_BYTES: usize = 2 * MIB;
/// The time after which a client that has taken nothing may be evicted. A stream can be resumed, but a response is lost.
const STREAM_STALL_MAX: Duration = Duration::from_secs(2);
const RESPONSE_STALL_MAX: Duration = Duration::from_secs(5);
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// A request that is arriving or running.
    Request,
    /// An estimate for data that is being read from the store, which does not take long.
    Reading,
    /// An estimate for objects that wait for other shards, or for the commit of their write.
    Gathering,
    /// A response that is being fetched from another node.
    Fetch,
    /// A response that is not sent yet.
    Response,
    /// The messages of a stream that are not sent yet.
    Stream,
}

pub struct Pool {
    limit: AtomicUsize,
    used: AtomicUsize,
    released: Notify,
    next_id: AtomicU64,
    unread: Mutex<BTreeMap<u64, Eviction>>,
    evicted_at: Mutex<Option<Instant>>,
}

/// The accounts of one client.
pub struct Accounts {
    pool: &'static Pool,
    /// Whether the client is a member of the cluster.
    pub(crate) is_member: bool,
    held: [AtomicUsize; USES],
    /// The loans of an account that have to wait are served in order. Those of more than 1 MiB have their own queue.
    queues: [[tokio::sync::Mutex<()>; 2]; USES],
}

/// A call or a connection of a client. Clones share the time at which the client last took a part of the response.
#[derive(Clone, Debug)]
pub struct Borrower {
    accounts: Arc<Accounts>,
    progressed_at: Arc<Mutex<Instant>>,
}

/// Bytes that count until this value is dropped.
#[derive(Debug)]
pub struct Loan {
    accounts: Arc<Accounts>,
    purpose: Use,
    bytes: usize,
}

/// A loan whose bytes wait for the client to read them.
#[derive(Debug)]
pub struct Unread(Loan, u64);

struct Eviction {
    borrower: Borrower,
    began: Instant,
    stall_max: Duration,
    bytes: usize,
    evict: Box<dyn FnOnce() + Send>,
}

impl Pool {
    const fn new(limit: usize) -> Pool {
        Pool {
            limit: AtomicUsize::new(limit),
            used: AtomicUsize::new(0),
            released: Notify::const_new(),
            next_id: AtomicU64::new(0),
            unread: Mutex::new(BTreeMap::new()),
            evicted_at: Mutex::new(None),
        }
    }

    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, SeqCst);
    }

    /// Whether so little is lent that nothing needs to wait.
    #[inline]
    pub fn is_mostly_free(&self) -> bool {
        self.used.load(SeqCst) < self.limit.load(SeqCst) / 4 && !THROTTLE.is_on()
    }

    /// Near the process's memory limit, only clients that hold little get more.
    fn free(&self) -> usize {
        let free = (self.limit.load(SeqCst)).saturating_sub(self.used.load(SeqCst));
        match THROTTLE.is_on() {
            true => free.min(MIB),
            false => free,
        }
    }

    /// Evicts stalled clients if the memory is short, even if no loan waits.
    pub fn relieve(&self) {
        if self.free() <= MIB {
            self.evict_stalled(0);
        }
    }

    /// Frees an eighth of the pool at the expense of stalled clients that hold at least `held_min`, the largest first.
    fn evict_stalled(&self, held_min: usize) {
        let now = Instant::now();
        let mut evicted_at = self.evicted_at.lock();
        if evicted_at.is_some_and(|at| now < at + EVICTION_INTERVAL) {
            return;
        }
        *evicted_at = Some(now);
        // Near the process's limit, buffers may fill faster than the usual wait allows.
        let haste = if THROTTLE.is_on() { 4 } else { 1 };
        let mut unread = self.unread.lock();
        let stalled = unread.iter().filter_map(|(id, it)| {
            let since = it.began.max(*it.borrower.progressed_at.lock());
            let held = it.borrower.accounts.total();
            (now >= since + it.stall_max / haste && held >= held_min).then_some((
                Reverse(held),
                since,
                *id,
            ))
        });
        let mut stalled = Vec::from_iter(stalled);
        stalled.sort_unstable();
        let (mut chosen, mut freed) = (Vec::new(), 0);
        for eviction in stalled.iter().filter_map(|(_, _, id)| unread.remove(id)) {
            freed += eviction.bytes;
            chosen.push(eviction.evict);
            if freed >= self.limit.load(SeqCst) / 8 {
                break;
            }
        }
        drop((unread, evicted_at));
        for evict in chosen {
            tracing::warn!(
                "disconnecting a client that does not read, because other clients need the memory"
            );
            evict();
        }
    }
}

impl Accounts {
    pub fn new(is_member: bool) -> Arc<Accounts> {
        Accounts::in_pool(&POOL, is_member)
    }

    fn in_pool(pool: &'static Pool, is_member: bool) -> Arc<Accounts> {
        Arc::new(Accounts {
            pool,
            is_member,
            held: Default::default(),
            queues: Default::default(),
        })
    }

    pub(crate) fn total(&self) -> usize {
        self.held.iter().map(|held| held.load(SeqCst)).sum()
    }

    pub fn held(&self, purpose: Use) -> usize {
        self.held[purpose as usize].load(SeqCst)
    }

    pub fn has_room(&self, purpose: Use, bytes: usize) -> bool {
        let held = self.held(purpose);
        // A read may find little, so a client's only one does not wait for the room that it might need.
        (held == 0 && purpose == Use::Reading) || self.allows(held, bytes)
    }

    /// Whether an account that holds `held` bytes may take `bytes` more.
    fn allows(&self, held: usize, bytes: usize) -> bool {
        let limit = self.pool.limit.load(SeqCst);
        let used = self.pool.used.load(SeqCst) + bytes.min(limit);
        match held {
            // Two nodes whose pools are full must not wait for each other.
            0 if self.is_member => true,
            // A first loan may overdraw the pool, so that many large holders together cannot stop a new client. A small account may
            // overdraw it further, so that first loans cannot stop it either.
            _ if held + bytes <= SMALL_ACCOUNT_BYTES => used <= limit + limit / 4 * 3,
            0 => used <= limit + limit / 2,
            _ => held + bytes + 8 * bytes.min(MIB) <= 3 * self.pool.free(),
        }
    }

    /// Counts bytes that are in memory already.
    pub fn take(self: &Arc<Accounts>, purpose: Use, bytes: usize) -> Loan {
        let mut loan = Loan {
            accounts: self.clone(),
            purpose,
            bytes: 0,
        };
        loan.resize(bytes);
        loan
    }

    /// Returns the failure for a request that gets no room.
    pub fn refusal(&self) -> Failure {
        let (held, why) = (self.total(), "this node is short of memory (memory_bytes)");
        if held == 0 || self.is_member {
            return Failure::no(Reason::Overloaded, format!("{why}; retry later"));
        }
        let why = format!("{why}, and holds {held} bytes for this client already; retry later");
        let failure = Failure::no(Reason::Overloaded, why).with(BOUND, "bytes");
        failure.with("limit", held.to_string())
    }
}

impl std::fmt::Debug for Accounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Accounts({:?})", self.held)
    }
}

impl std::ops::Deref for Borrower {
    type Target = Arc<Accounts>;

    fn deref(&self) -> &Arc<Accounts> {
        &self.accounts
    }
}

impl Borrower {
    pub fn new(accounts: Arc<Accounts>) -> Borrower {
        Borrower {
            accounts,
            progressed_at: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Returns the borrower for the process's own work.
    pub fn own() -> Borrower {
        Borrower::new(OWN.clone())
    }

    /// Waits until the account has room, and then counts the bytes.
    pub async fn borrow(&self, purpose: Use, bytes: usize) -> Loan {
        if !self.has_room(purpose, bytes) {
            Box::pin(self.wait_for_room(purpose, bytes)).await;
        }
        self.take(purpose, bytes.min(self.pool.limit.load(SeqCst)))
    }

    async fn wait_for_room(&self, purpose: Use, bytes: usize) {
        let _first = self.queues[purpose as usize][usize::from(bytes > MIB)]
            .lock()
            .await;
        loop {
            let released = self.pool.released.notified();
            if self.has_room(purpose, bytes) {
                return;
            }
            self.pool.evict_stalled(self.total());
            let _ = timeout(EVICTION_INTERVAL, released).await;
        }
    }

    /// Records that the client has taken a part of its response.
    pub fn on_progress(&self) {
        *self.progressed_at.lock() = Instant::now();
    }

    /// Counts bytes that wait for the client. `evict` has to free them.
    pub fn until_read(
        &self,
        purpose: Use,
        bytes: usize,
        evict: impl FnOnce() + Send + 'static,
    ) -> Unread {
        let eviction = Eviction {
            borrower: self.clone(),
            began: Instant::now(),
            stall_max: match purpose {
                Use::Stream => STREAM_STALL_MAX,
                _ => RESPONSE_STALL_MAX,
            },
            bytes,
            evict: Box::new(evict),
        };
        let id = self.pool.next_id.fetch_add(1, SeqCst);
        self.pool.unread.lock().insert(id, eviction);
        Unread(self.take(purpose, bytes), id)
    }
}

impl Loan {
    /// Fails if the account would not get this loan now.
    pub fn check(&self) -> Result<(), Failure> {
        let held = self.accounts.held(self.purpose);
        match self.accounts.allows(held - self.bytes, self.bytes) {
            true => Ok(()),
            false => Err(self.accounts.refusal()),
        }
    }

    pub fn resize(&mut self, bytes: usize) {
        let (pool, before) = (self.accounts.pool, self.bytes);
        // A decrease wraps around.
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.accounts.held[self.purpose as usize].fetch_add(change, SeqCst);
        pool.used.fetch_add(change, SeqCst);
        if bytes < before {
            pool.released.notify_waiters();
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let _eviction = self.0.accounts.pool.unread.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn client(pool: &'static Pool) -> Borrower {
        Borrower::new(Accounts::in_pool(pool, false))
    }

    fn take_all(borrower: &Borrower, purpose: Use) -> Vec<Loan> {
        Vec::from_iter(std::iter::from_fn(|| {
            borrower.borrow(purpose, MIB).now_or_never()
        }))
    }

    #[tokio::test]
    async fn the_client_that_holds_the_most_waits_first() {
        static LIMITED: Pool = Pool::new(100 * MIB);
        let (greedy, other) = (client(&LIMITED), client(&LIMITED));
        let loans = take_all(&greedy, Use::Response);
        assert!((70..=75).contains(&loans.len()), "{}", loans.len());
        // Behind a proxy, these belong to other clients.
        assert!(greedy.has_room(Use::Response, MIB / 4) && greedy.has_room(Use::Stream, 3 * MIB));
        let others = take_all(&other, Use::Response);
        assert!(others.len() > 15 && !greedy.has_room(Use::Response, 0));
        drop((loans, others));
        assert_eq!(LIMITED.used.load(SeqCst), 0);
    }

    #[tokio::test]
    async fn one_response_that_fills_the_pool_leaves_room_for_small_accounts() {
        static LIMITED: Pool = Pool::new(100 * MIB);
        let _download = client(&LIMITED).take(Use::Response, 150 * MIB);
        assert_eq!(take_all(&client(&LIMITED), Use::Request).len(), 2);
    }

    #[tokio::test]
    async fn many_clients_together_are_bounded_and_do_not_stop_a_member() {
        static LIMITED: Pool = Pool::new(100 * MIB);
        let loans = (0..1_000).flat_map(|_| take_all(&client(&LIMITED), Use::Response));
        let loans = Vec::from_iter(loans);
        assert_eq!(loans.len(), 175);
        let member = Borrower::new(Accounts::in_pool(&LIMITED, true));
        assert_eq!(take_all(&member, Use::Stream).len(), 1);
    }

    #[tokio::test]
    async fn only_a_stalled_client_that_holds_as_much_as_the_waiting_one_is_evicted() {
        static LIMITED: Pool = Pool::new(100 * MIB);
        let unread = |borrower: &Borrower, bytes| {
            let slot = Arc::new(Mutex::new(None));
            let emptied = slot.clone();
            let evict = move || drop(emptied.lock().take());
            *slot.lock() = Some(borrower.until_read(Use::Stream, bytes, evict));
            slot
        };
        let (small, stalled) = (client(&LIMITED), client(&LIMITED));
        let steady = Borrower::new(stalled.accounts.clone());
        let slots = [
            unread(&small, MIB),
            unread(&steady, 70 * MIB),
            unread(&stalled, 5 * MIB),
        ];
        let progressing = async {
            loop {
                steady.on_progress();
                tokio::time::sleep(EVICTION_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = progressing => {}
            _ = steady.borrow(Use::Stream, MIB) => {}
        }
        assert_eq!(slots.map(|it| it.lock().is_some()), [true, true, false]);
    }
}
