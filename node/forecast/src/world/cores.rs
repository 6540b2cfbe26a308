//! Models the cores of one machine, and shares them among threads as Linux's scheduler (EEVDF) does.
//!
//! A runnable thread takes an idle core, which needs some time to wake. If no core is idle, the thread queues on one core, and
//! stays there even if another core is free earlier. Once per time slice, one queued thread may move to an idle core.
//!
//! The threads of a core get equal shares of it. Each has a *virtual time*, which advances while it runs. A thread that goes to
//! sleep behind the average keeps the difference as its *lag*. A woken thread therefore takes the core at once only if it had
//! to wait earlier, or if the running thread has had more than its share.

use super::machines::Work;

/// The time slice: how long a thread may keep a core while other threads wait for it.
const SLICE: i64 = 2_000_000;

/// A thread's occupancy of a core.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct CoreSlot {
    pub machine: usize,
    core: usize,
    /// True if the core was idle before.
    pub was_idle: bool,
}

/// Work that has been given a core, and has not started yet.
pub(super) type Ready = Option<(Work, CoreSlot)>;

#[derive(Debug)]
pub(super) struct Cores {
    machine: usize,
    cores: Vec<Core>,
    /// The round-robin index of the core on which the next thread queues if none is idle.
    next: usize,
    /// The earliest time at which another thread may move to an idle core.
    balance_at: u64,
}

#[derive(Default, Debug)]
struct Core {
    /// The running thread, and then the queued ones.
    threads: Vec<Runnable>,
    /// The time up to which the running thread's virtual time has advanced.
    updated_at: u64,
    /// True if a thread has woken up that may replace the running one.
    is_contested: bool,
}

#[derive(Clone, Copy, Debug)]
struct Runnable {
    work: Work,
    virtual_time: i64,
    /// The virtual time at which the thread's slice ends.
    deadline: i64,
}

impl Cores {
    pub fn new(machine: usize, count: u64) -> Cores {
        Cores {
            machine,
            cores: (0..count).map(|_| Core::default()).collect(),
            next: 0,
            balance_at: 0,
        }
    }

    /// Gives the work an idle core, or queues it on a busy one.
    pub fn wake(&mut self, work: Work, lag: i64, now: u64) -> Ready {
        let idle = self.cores.iter().position(|core| core.threads.is_empty());
        let number = idle.unwrap_or_else(|| {
            self.next = (self.next + 1) % self.cores.len();
            self.next
        });
        let core = self.cores[number].at(now);
        let virtual_time = core.average() - lag;
        core.threads.push(Runnable {
            work,
            virtual_time,
            deadline: virtual_time + SLICE,
        });
        core.is_contested |= core.threads[0].virtual_time > core.average();
        idle.and_then(|_| self.start(number, true))
    }

    /// Takes the running thread off its core. Returns its lag, and the work that gets the core.
    pub fn sleep(&mut self, slot: CoreSlot, now: u64) -> (i64, Ready) {
        let core = self.cores[slot.core].at(now);
        let lag = core.average() - core.threads.remove(0).virtual_time;
        core.choose();
        (lag.clamp(0, SLICE), self.start(slot.core, false))
    }

    /// Returns the work that replaces the running thread, if its turn has come. A thread that `yields` gives up the rest of its slice.
    pub fn preempt(&mut self, slot: CoreSlot, yields: bool, now: u64) -> Ready {
        let core = self.cores[slot.core].at(now);
        let running = &mut core.threads[0];
        if yields || running.virtual_time >= running.deadline {
            running.deadline = running.deadline.max(running.virtual_time) + SLICE;
            core.is_contested = true;
        }
        let is_replaced = core.is_contested && core.choose();
        is_replaced.then(|| self.start(slot.core, false))?
    }

    /// Moves a thread that waits for this core to an idle one, like Linux's periodic load balancing. Otherwise two threads that
    /// never sleep would share one core for ever.
    pub fn balance(&mut self, slot: CoreSlot, now: u64) -> Ready {
        let is_due = now >= self.balance_at && self.cores[slot.core].threads.len() > 1;
        if !is_due || self.cores.iter().all(|core| !core.threads.is_empty()) {
            return None;
        }
        self.balance_at = now + SLICE as u64;
        let moved = self.cores[slot.core].threads.remove(1);
        self.wake(moved.work, 0, now)
    }

    fn start(&mut self, core: usize, was_idle: bool) -> Ready {
        let slot = CoreSlot {
            machine: self.machine,
            core,
            was_idle,
        };
        self.cores[core].is_contested = false;
        Some((self.cores[core].threads.first()?.work, slot))
    }
}

impl Core {
    /// Advances the virtual time of the running thread.
    fn at(&mut self, now: u64) -> &mut Core {
        let ran = now - std::mem::replace(&mut self.updated_at, now);
        if let Some(running) = self.threads.first_mut() {
            running.virtual_time += ran as i64;
        }
        self
    }

    fn average(&self) -> i64 {
        let sum: i64 = self.threads.iter().map(|it| it.virtual_time).sum();
        sum.div_euclid(self.threads.len().max(1) as i64)
    }

    /// Puts the next thread first: that with the earliest deadline, among those that have not had more than their share. Returns
    /// whether the first thread has changed.
    fn choose(&mut self) -> bool {
        let average = self.average();
        let eligible = self
            .threads
            .iter()
            .enumerate()
            .filter(|(_, it)| it.virtual_time <= average);
        let next = eligible
            .min_by_key(|(_, it)| it.deadline)
            .map_or(0, |(index, _)| index);
        if next > 0 {
            self.threads[..=next].rotate_right(1);
        }
        self.is_contested = false;
        next > 0
    }
}
