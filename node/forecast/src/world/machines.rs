//! Models the threads of each machine, and the work that waits for them.
//!
//! A server has data threads, a disk writer and a background thread. A data thread decodes and encodes the messages of its
//! connections one by one, and between those it handles its whole mailbox in one step. Clients that share a machine have one
//! worker per core.

use super::Input;
use super::backlog::{Backlog, Trend};
use super::cores::{CoreSlot, Cores};
use super::disk::{Disk, Stage, Writes};
use super::rounds::Round;
use super::step_context::StepOutput;
use super::transport::{Frame, Job};
use crate::defaults::{EVENT_INTERVAL, data_threads};
use crate::ids::{Server, Shard};
use crate::scenario::{MachineSharing, Scenario};
use std::collections::VecDeque;

#[derive(Debug)]
pub(super) struct Machines<M> {
    pub threads: Vec<Thread<M>>,
    pub disks: Vec<Disk>,
    pub rounds: Vec<Round>,
    machines: Vec<Machine>,
    /// The number of data threads per server.
    threads_each: usize,
    cores: u64,
    /// `None` if the clients have their own machines.
    clients: Option<Workers<M>>,
    /// Work that has been given a core and has not started yet.
    ready: VecDeque<(Work, CoreSlot)>,
    /// The scheduler's credit for each sleeping data thread, and then for each writer.
    lags: Vec<i64>,
    pub now: u64,
}

#[derive(Debug)]
pub(super) struct Thread<M> {
    pub server: Server,
    machine: usize,
    pub mailbox: Vec<Input<M>>,
    /// The output of the current step.
    pub output: StepOutput<M>,
    /// The clients' requests that wait to be decoded. The other messages, in `jobs`, have their own connections or
    /// directions, and do not queue behind them.
    requests: VecDeque<Job<M>>,
    jobs: VecDeque<Job<M>>,
    backlog: Backlog,
    /// The number of messages handled since the last step.
    handled: u32,
    /// Writes that wait until the thread has handled the messages that are ready.
    pub unflushed: Option<Writes>,
    /// True if the thread has run a step since it woke up.
    pub has_stepped: bool,
    /// True from the arrival of a write, or of a message that may cause one, until the end of its iteration.
    pub has_writes: bool,
    pub phase: Phase,
    /// True if the thread runs or waits for a core.
    is_awake: bool,
    /// The core on which the thread has run since it woke up.
    slot: Option<CoreSlot>,
    /// The process's restart count. The output of an earlier process is discarded.
    pub restarts: u32,
    busy: u64,
    /// The time at which the current task ends.
    busy_until: u64,
}

/// A data thread's place in its iteration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Serving,
    /// The thread reads its connections and steps once more, so that more writes share the sync.
    Gathering,
    /// The thread sends the round's messages, and then offers its core to other threads.
    Sending,
    /// The thread reads its connections before it ends the round.
    Closing,
}

/// What a data thread does next.
#[derive(Debug)]
pub(super) enum Task<M> {
    Message(Job<M>),
    Step,
    Flush,
    CloseRound,
}

/// The clients' threads, one per core of their machine.
#[derive(Debug)]
struct Workers<M> {
    machine: usize,
    waiting: VecDeque<Job<M>>,
    /// The number of workers that run or wait for a core.
    awake: u64,
    /// True while a woken worker has not started yet. No other worker is woken until it has.
    is_waking: bool,
}

/// Work that needs a core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Work {
    /// The data thread with this index.
    Thread(usize),
    /// A worker of the clients.
    Clients,
    /// A server's disk writer. `start` detects a restart during the round.
    Writer {
        server: Server,
        start: u32,
        stage: Stage,
    },
    /// The thread that moves a server's writes from the journal into the store's files.
    Background(Server),
}

#[derive(Debug)]
struct Machine {
    cores: Cores,
    busy: u64,
    /// The time at which the disk, whose bandwidth all servers of the machine share, has written everything.
    disk_free_at: u64,
    disk_busy: u64,
}

impl<M> Thread<M> {
    fn has_work(&self) -> bool {
        let queued = self.mailbox.len() + self.requests.len() + self.jobs.len();
        queued > 0 || self.phase != Phase::Serving
    }
}

impl<M> Machines<M> {
    pub fn new(scenario: &Scenario) -> Machines<M> {
        let (cores, sharing) = (scenario.server.cores, scenario.server.shares_machine);
        let threads_each = data_threads(cores).min(scenario.load.shards) as usize;
        let sites = scenario.site_of_servers();
        let machine_of = |server: usize| match sharing {
            MachineSharing::None => server,
            MachineSharing::Site => sites[server],
            MachineSharing::Servers | MachineSharing::All => 0,
        };
        let thread = |server: usize| Thread {
            server: Server(server),
            machine: machine_of(server),
            mailbox: Vec::new(),
            output: StepOutput::default(),
            requests: VecDeque::new(),
            jobs: VecDeque::new(),
            backlog: Backlog::default(),
            handled: 0,
            unflushed: None,
            has_stepped: false,
            has_writes: false,
            phase: Phase::Serving,
            is_awake: false,
            slot: None,
            restarts: 0,
            busy_until: 0,
            busy: 0,
        };
        let threads = (0..sites.len()).flat_map(|server| (0..threads_each).map(move |_| server));
        let machine = |number| Machine {
            cores: Cores::new(number, cores),
            disk_free_at: 0,
            disk_busy: 0,
            busy: 0,
        };
        let of_clients = match sharing {
            MachineSharing::None | MachineSharing::Site => None,
            MachineSharing::Servers => Some(1),
            MachineSharing::All => Some(0),
        };
        let last = (0..sites.len()).map(machine_of).chain(of_clients).max();
        let workers = |machine| Workers {
            machine,
            waiting: VecDeque::new(),
            awake: 0,
            is_waking: false,
        };
        Machines {
            threads: threads.map(thread).collect(),
            disks: sites.iter().map(|_| Disk::default()).collect(),
            rounds: sites.iter().map(|_| Round::default()).collect(),
            machines: (0..=last.unwrap_or_default()).map(machine).collect(),
            threads_each,
            cores,
            clients: of_clients.map(workers),
            ready: VecDeque::new(),
            lags: vec![0; sites.len() * (threads_each + 1)],
            now: 0,
        }
    }

    /// Returns the thread that serves the shard on this server.
    pub fn thread_of(&self, server: Server, shard: Shard) -> usize {
        server.0 * self.threads_each + shard.0 % self.threads_each
    }

    /// Returns the server's thread with the same index, modulo the thread count. For a thread of another server, that is
    /// the thread with the same shards. For a client or a server, it is the thread that serves their connection.
    pub fn counterpart(&self, thread: usize, server: Server) -> usize {
        server.0 * self.threads_each + thread % self.threads_each
    }

    /// Returns the thread's index within its server, and the server's thread count.
    pub fn local_index(&self, thread: usize) -> (usize, usize) {
        (thread % self.threads_each, self.threads_each)
    }

    pub fn threads_of(&self, server: Server) -> std::ops::Range<usize> {
        let first = server.0 * self.threads_each;
        first..first + self.threads_each
    }

    /// Adds an input to a thread's mailbox and wakes the thread.
    pub fn deliver(&mut self, number: usize, input: Input<M>) {
        let thread = &mut self.threads[number];
        thread.has_writes |= match &input {
            Input::Request(transaction) => transaction.is_update(),
            Input::Messages { .. } | Input::Durable(_) => true,
            Input::Assignment(_) | Input::Tick => false,
        };
        thread.mailbox.push(input);
        self.wake(number);
    }

    /// Returns whether any thread of the server may be about to write.
    pub fn has_writes(&self, server: Server) -> bool {
        let threads = &self.threads[self.threads_of(server)];
        threads.iter().any(|thread| thread.has_writes)
    }

    /// Queues a message for a thread and wakes the thread.
    pub fn submit(&mut self, number: usize, job: Job<M>) {
        let thread = &mut self.threads[number];
        let queued = thread.requests.len() + thread.jobs.len();
        thread.backlog.on_arrival(queued as u64, 1);
        match job {
            Job::Receive(Frame::Request(..)) => thread.requests.push_back(job),
            _ => thread.jobs.push_back(job),
        }
        self.wake(number);
    }

    fn wake(&mut self, number: usize) {
        let thread = &mut self.threads[number];
        if !std::mem::replace(&mut thread.is_awake, true) {
            let machine = thread.machine;
            self.queue(machine, Work::Thread(number));
        }
    }

    // ---- the clients' workers

    /// Returns whether the clients share a machine, and so wait for its cores.
    pub fn has_clients(&self) -> bool {
        self.clients.is_some()
    }

    fn workers(&mut self) -> &mut Workers<M> {
        self.clients.as_mut().expect("the clients are here")
    }

    pub fn submit_to_clients(&mut self, job: Job<M>) {
        self.workers().waiting.push_back(job);
        self.wake_worker();
    }

    fn wake_worker(&mut self) {
        let cores = self.cores;
        let workers = self.workers();
        if !workers.is_waking && workers.awake < cores && !workers.waiting.is_empty() {
            workers.is_waking = true;
            workers.awake += 1;
            let machine = workers.machine;
            self.queue(machine, Work::Clients);
        }
    }

    /// Returns the first job of a worker that just got a core, or `None` if other workers have emptied the queue.
    pub fn first_job(&mut self, slot: CoreSlot) -> Option<Job<M>> {
        self.workers().is_waking = false;
        let job = self.workers().waiting.pop_front();
        match job {
            Some(_) => self.wake_worker(),
            None => self.park_worker(slot),
        }
        job
    }

    /// Returns the worker's next job, or `None` if the queue is empty or the worker must yield its core.
    pub fn next_job(&mut self, slot: CoreSlot) -> Option<Job<M>> {
        if self.workers().waiting.is_empty() {
            self.park_worker(slot);
            return None;
        }
        if self.preempt(slot, false) {
            return None;
        }
        self.workers().waiting.pop_front()
    }

    fn park_worker(&mut self, slot: CoreSlot) {
        self.workers().awake -= 1;
        self.release(Work::Clients, slot);
    }

    // ---- cores

    /// Takes the core from the running work if another thread's turn has come. Returns whether it did.
    pub fn preempt(&mut self, slot: CoreSlot, yields: bool) -> bool {
        let cores = &mut self.machines[slot.machine].cores;
        self.ready.extend(cores.balance(slot, self.now));
        let next = cores.preempt(slot, yields, self.now);
        self.ready.extend(next);
        next.is_some()
    }

    fn queue(&mut self, machine: usize, work: Work) {
        let lag = self.lag_of(work).map_or(0, std::mem::take);
        let cores = &mut self.machines[machine].cores;
        self.ready.extend(cores.wake(work, lag, self.now));
    }

    /// Lets running work sleep.
    pub fn release(&mut self, work: Work, slot: CoreSlot) {
        let (lag, next) = self.machines[slot.machine].cores.sleep(slot, self.now);
        self.ready.extend(next);
        if let Some(saved) = self.lag_of(work) {
            *saved = lag;
        }
    }

    fn lag_of(&mut self, work: Work) -> Option<&mut i64> {
        match work {
            Work::Thread(number) => Some(&mut self.lags[number]),
            Work::Writer { server, .. } => Some(&mut self.lags[self.threads.len() + server.0]),
            Work::Clients | Work::Background(_) => None,
        }
    }

    /// Returns work that has been given a core. The caller must release the core afterwards.
    pub fn take_ready(&mut self) -> Option<(Work, CoreSlot)> {
        self.ready.pop_front()
    }

    pub fn charge_thread(&mut self, thread: usize, cpu: u64, duration: u64, now: u64) {
        let thread = &mut self.threads[thread];
        thread.busy += duration;
        thread.busy_until = now + duration;
        self.machines[thread.machine].busy += cpu;
    }

    /// Charges the CPU time of a server's other threads or, for `None`, of the clients.
    pub fn charge_machine(&mut self, server: Option<Server>, cpu: u64) {
        let machine = match server {
            Some(server) => self.machine_of(server),
            None => self.workers().machine,
        };
        self.machines[machine].busy += cpu;
    }

    fn machine_of(&self, server: Server) -> usize {
        self.threads[server.0 * self.threads_each].machine
    }

    // ---- data threads and writers

    /// Records the core on which the thread now runs. Returns whether the thread has slept, and not only waited for the core.
    pub fn start_thread(&mut self, number: usize, slot: CoreSlot) -> bool {
        let thread = &mut self.threads[number];
        let has_slept = thread.slot.replace(slot).is_none();
        thread.has_stepped &= !has_slept;
        has_slept
    }

    /// Returns whether a running thread keeps its core. If not, it waits for the core again.
    pub fn keeps_core(&mut self, number: usize) -> bool {
        let thread = &self.threads[number];
        !(thread.has_work() && self.preempt(thread.slot.expect("it runs"), false))
    }

    /// Returns the next task of a running thread, or `None` if the thread gives up its core.
    pub fn next_task(&mut self, number: usize) -> Option<Task<M>> {
        let thread = &mut self.threads[number];
        let slot = thread.slot.expect("it runs");
        if thread.phase == Phase::Sending {
            if let Some(job) = thread.jobs.pop_front() {
                return Some(Task::Message(job));
            }
            thread.phase = Phase::Closing;
            if self.preempt(slot, true) {
                return None;
            }
        }
        let thread = &mut self.threads[number];
        let has_messages = !thread.jobs.is_empty() || !thread.requests.is_empty();
        if !has_messages || thread.handled >= EVENT_INTERVAL {
            thread.handled = 0;
            if thread.phase == Phase::Closing {
                thread.phase = Phase::Serving;
                return Some(Task::CloseRound);
            } else if !thread.mailbox.is_empty() {
                return Some(Task::Step);
            } else if thread.phase == Phase::Gathering {
                return Some(Task::Flush);
            }
        }
        let job = thread.jobs.pop_front();
        let job = job.or_else(|| thread.requests.pop_front());
        match job {
            Some(_) => thread.handled += 1,
            None => {
                (thread.is_awake, thread.slot) = (false, None);
                self.release(Work::Thread(number), slot);
            }
        }
        job.map(Task::Message)
    }

    /// Occupies the bandwidth of the server's disk. Returns the time until earlier writes have ended.
    pub fn occupy_disk(&mut self, server: Server, length: u64) -> u64 {
        let machine = self.machine_of(server);
        let machine = &mut self.machines[machine];
        let queued = machine.disk_free_at.saturating_sub(self.now);
        machine.disk_free_at = self.now + queued + length;
        machine.disk_busy += length;
        queued
    }

    /// Wakes a server's writer or background thread.
    pub fn wake_helper(&mut self, server: Server, work: Work) {
        self.queue(self.machine_of(server), work);
    }

    /// Discards all work in progress of a crashed server.
    pub fn on_crash(&mut self, server: Server) {
        for thread in self.threads_of(server) {
            let thread = &mut self.threads[thread];
            thread.restarts += 1;
            thread.mailbox.clear();
            thread.requests.clear();
            thread.jobs.clear();
            (thread.unflushed, thread.has_writes) = (None, false);
        }
        self.rounds[server.0] = Round::default();
        self.disks[server.0].on_crash();
    }

    // ---- utilization

    pub fn reset_stats(&mut self, now: u64) {
        for thread in &mut self.threads {
            // The rest of a long step counts for the next period too.
            thread.busy = thread.busy_until.saturating_sub(now);
        }
        self.machines
            .iter_mut()
            .for_each(|machine| (machine.busy, machine.disk_busy) = (0, 0));
        self.disks.iter_mut().for_each(|disk| disk.busy = 0);
    }

    /// Ends the window of each thread's and each disk's backlog. Returns the trends that are not steady.
    pub fn end_windows(&mut self, scenario: &Scenario) -> Vec<(String, Trend)> {
        let threads = self.threads.iter_mut();
        let threads = threads.map(|each| ("one thread", each.server.0, &mut each.backlog));
        let disks = self.disks.iter_mut().enumerate();
        let disks = disks.map(|(server, disk)| ("disk", server, &mut disk.backlog));
        let trends = threads.chain(disks).filter_map(|(kind, server, backlog)| {
            let trend = backlog.end_window();
            let name = || format!("{kind} of {}", scenario.server_name(server));
            (trend != Trend::Steady).then(|| (name(), trend))
        });
        trends.collect()
    }

    /// Returns a server on the busiest machine, unless only clients run there, and that machine's busy time per core.
    pub fn busiest_machine(&self) -> (Option<Server>, u64) {
        let machines = self.machines.iter().enumerate();
        let busiest = machines.max_by_key(|(_, machine)| machine.busy);
        let (number, machine) = busiest.expect("there is a machine");
        let mut threads = self.threads.iter();
        let thread = threads.find(|thread| thread.machine == number);
        (thread.map(|it| it.server), machine.busy / self.cores)
    }

    /// The server with the busiest thread. One thread can be the limit where single shards get most of the load.
    pub fn busiest_thread(&self) -> (Server, u64) {
        let threads = self.threads.iter();
        let threads = threads.map(|thread| (thread.server, thread.busy));
        let busiest = threads.max_by_key(|(_, busy)| *busy);
        busiest.expect("there is a thread")
    }

    /// A disk is busy with the syncs of one server, or with the bytes of all servers of its machine.
    pub fn busiest_disk(&self) -> (Server, u64) {
        let disks = self.disks.iter().enumerate();
        let shared = |server| self.machines[self.machine_of(server)].disk_busy;
        let disks =
            disks.map(|(server, disk)| (Server(server), disk.busy.max(shared(Server(server)))));
        disks
            .max_by_key(|(_, busy)| *busy)
            .expect("there is a disk")
    }
}
