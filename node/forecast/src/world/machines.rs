//! Models CPU cores and the scheduling of threads on them.
//!
//! A server has shard threads, which handle their whole mailbox in one step, workers, which encode and decode messages
//! one by one, and a disk writer. A runnable thread takes an idle core, which needs some time to wake. If no core is
//! idle, the thread queues on one core and, as under Linux, stays there even if another core is free earlier. Newly
//! woken shard threads and writers run before queued workers.

use super::Input;
use super::disk::Disk;
use super::step_context::StepOutput;
use super::transport::Job;
use crate::ids::{Server, Shard};
use crate::scenario::{MachineSharing, Scenario};
use std::collections::VecDeque;

/// The time slice: how long a thread may keep a core while other threads wait for it.
const SLICE: u64 = 3_000_000;

#[derive(Debug)]
pub(super) struct Machines<M> {
    pub threads: Vec<Thread<M>>,
    pub disks: Vec<Disk>,
    machines: Vec<Machine>,
    /// The number of shard threads per server.
    threads_each: usize,
    cores: u64,
    /// The workers of each server, and then those of the clients, if they share the machine.
    workers: Vec<Workers<M>>,
    /// Work that has been given a core and has not started yet.
    ready: VecDeque<(Work, CoreSlot)>,
}

#[derive(Debug)]
pub(super) struct Thread<M> {
    pub server: Server,
    machine: usize,
    pub mailbox: Vec<Input<M>>,
    /// The output of the current step.
    pub output: StepOutput<M>,
    /// True if the thread neither runs nor waits for a core.
    is_asleep: bool,
    /// The core on which the thread runs.
    slot: CoreSlot,
    /// The process's restart count. The output of an earlier process is discarded.
    pub restarts: u32,
    pub busy: u64,
}

/// The threads of a process that encode and decode messages, one per core.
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
    /// A step of the shard thread with this index.
    Step(usize),
    /// A worker of the process with this index.
    Messages(usize),
    /// A server's disk writer before and after a sync. `start` detects a restart in between.
    Round {
        server: Server,
        start: u32,
    },
    Written {
        server: Server,
        start: u32,
    },
}

/// A thread's occupancy of a core.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct CoreSlot {
    core: usize,
    since: u64,
    /// True if the core was idle before.
    pub was_idle: bool,
}

#[derive(Debug)]
struct Machine {
    cores: Vec<Core>,
    /// The round-robin index of the core on which the next thread queues if none is idle.
    next: usize,
    busy: u64,
}

/// A core with its run queues. A queued thread does not move to a core that is free earlier.
#[derive(Default, Debug)]
struct Core {
    has_work: bool,
    /// Newly woken threads, which run before the workers and preempted threads in `waiting`.
    woken: VecDeque<Work>,
    waiting: VecDeque<Work>,
}

impl<M> Machines<M> {
    pub fn new(scenario: &Scenario) -> Machines<M> {
        let (cores, sharing) = (scenario.server.cores, scenario.server.shares_machine);
        // As on a node by default, half of the cores run shard threads and the others handle messages.
        let threads_each = cores.div_ceil(2).min(scenario.load.shards) as usize;
        let sites = scenario.site_of_servers();
        let machine_of = |server: usize| match sharing {
            MachineSharing::None => server,
            MachineSharing::Site => sites[server],
            MachineSharing::All => 0,
        };
        let thread = |server: usize| Thread {
            server: Server(server),
            machine: machine_of(server),
            mailbox: Vec::new(),
            output: StepOutput::default(),
            is_asleep: true,
            slot: CoreSlot::default(),
            restarts: 0,
            busy: 0,
        };
        let threads = (0..sites.len()).flat_map(|server| (0..threads_each).map(move |_| server));
        let machine = |_| Machine {
            cores: (0..cores).map(|_| Core::default()).collect(),
            next: 0,
            busy: 0,
        };
        let count = 1 + (0..sites.len()).map(machine_of).max().unwrap_or_default();
        let workers = |machine| Workers {
            machine,
            waiting: VecDeque::new(),
            awake: 0,
            is_waking: false,
        };
        let clients = (sharing == MachineSharing::All).then_some(0);
        let processes = (0..sites.len()).map(machine_of).chain(clients);
        Machines {
            threads: threads.map(thread).collect(),
            disks: sites.iter().map(|_| Disk::default()).collect(),
            machines: (0..count).map(machine).collect(),
            threads_each,
            cores,
            workers: processes.map(workers).collect(),
            ready: VecDeque::new(),
        }
    }

    /// Returns the thread that serves the shard on this server.
    pub fn thread_of(&self, server: Server, shard: Shard) -> usize {
        server.0 * self.threads_each + shard.0 % self.threads_each
    }

    /// The thread of another server that has the same shards as this one.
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

    /// Returns the process of a server or, for `None`, of the clients. Clients on their own machines have no process.
    pub fn process_of(&self, server: Option<Server>) -> Option<usize> {
        let process = server.map_or(self.disks.len(), |server| server.0);
        (process < self.workers.len()).then_some(process)
    }

    /// Adds an input to a thread's mailbox and wakes the thread.
    pub fn deliver(&mut self, number: usize, input: Input<M>) {
        let thread = &mut self.threads[number];
        thread.mailbox.push(input);
        if std::mem::take(&mut thread.is_asleep) {
            let machine = thread.machine;
            self.queue(machine, Work::Step(number));
        }
    }

    /// Queues a job for the workers of a process.
    pub fn submit(&mut self, process: usize, job: Job<M>) {
        self.workers[process].waiting.push_back(job);
        self.wake_worker(process);
    }

    fn wake_worker(&mut self, process: usize) {
        let workers = &mut self.workers[process];
        if !workers.is_waking && workers.awake < self.cores && !workers.waiting.is_empty() {
            workers.is_waking = true;
            workers.awake += 1;
            let machine = workers.machine;
            self.queue(machine, Work::Messages(process));
        }
    }

    /// Returns the first job of a worker that just got a core, or `None` if other workers have emptied the queue.
    pub fn first_job(&mut self, process: usize, slot: CoreSlot) -> Option<Job<M>> {
        self.workers[process].is_waking = false;
        let job = self.workers[process].waiting.pop_front();
        match job {
            Some(_) => self.wake_worker(process),
            None => self.park_worker(process, slot),
        }
        job
    }

    /// Returns the worker's next job, or `None` if the queue is empty or the worker must yield its core.
    pub fn next_job(&mut self, process: usize, slot: CoreSlot, now: u64) -> Option<Job<M>> {
        let workers = &mut self.workers[process];
        let core = &mut self.machines[workers.machine].cores[slot.core];
        if workers.waiting.is_empty() {
            self.park_worker(process, slot);
            return None;
        }
        let must_yield = now - slot.since >= SLICE && !core.waiting.is_empty();
        if must_yield || !core.woken.is_empty() {
            match must_yield {
                true => core.waiting.push_back(Work::Messages(process)),
                false => core.waiting.push_front(Work::Messages(process)),
            }
            let machine = workers.machine;
            self.release(machine, slot);
            return None;
        }
        workers.waiting.pop_front()
    }

    fn park_worker(&mut self, process: usize, slot: CoreSlot) {
        let workers = &mut self.workers[process];
        workers.awake -= 1;
        let machine = workers.machine;
        self.release(machine, slot);
    }

    /// Gives the work an idle core, or queues it on a busy one.
    fn queue(&mut self, machine: usize, work: Work) {
        let machine = &mut self.machines[machine];
        let free = machine.cores.iter().position(|core| !core.has_work);
        if let Some(core) = free {
            machine.cores[core].has_work = true;
            let slot = CoreSlot {
                core,
                since: 0,
                was_idle: true,
            };
            self.ready.push_back((work, slot));
            return;
        }
        machine.next = (machine.next + 1) % machine.cores.len();
        let core = &mut machine.cores[machine.next];
        match work {
            Work::Messages(_) => core.waiting.push_back(work),
            _ => core.woken.push_back(work),
        }
    }

    /// Returns work that has been given a core. The caller must release the core afterwards.
    pub fn take_ready(&mut self, now: u64) -> Option<(Work, CoreSlot)> {
        let (work, slot) = self.ready.pop_front()?;
        let slot = CoreSlot { since: now, ..slot };
        Some((work, slot))
    }

    pub fn charge_thread(&mut self, thread: usize, cpu: u64, duration: u64) {
        let thread = &mut self.threads[thread];
        thread.busy += duration;
        self.machines[thread.machine].busy += cpu;
    }

    pub fn charge_process(&mut self, process: usize, cpu: u64) {
        self.machines[self.workers[process].machine].busy += cpu;
    }

    /// Hands the core to the next queued work, or marks it idle.
    fn release(&mut self, machine: usize, slot: CoreSlot) {
        let core = &mut self.machines[machine].cores[slot.core];
        let next = core.woken.pop_front();
        match next.or_else(|| core.waiting.pop_front()) {
            Some(work) => {
                let slot = CoreSlot {
                    was_idle: false,
                    ..slot
                };
                self.ready.push_back((work, slot));
            }
            None => core.has_work = false,
        }
    }

    /// Records the core on which the thread now runs.
    pub fn start_thread(&mut self, number: usize, slot: CoreSlot) {
        self.threads[number].slot = slot;
    }

    /// Ends a step. Returns true if the thread keeps its core for new inputs, false if it sleeps or yields.
    pub fn end_step(&mut self, number: usize, now: u64) -> bool {
        let thread = &mut self.threads[number];
        let core = &mut self.machines[thread.machine].cores[thread.slot.core];
        thread.is_asleep = thread.mailbox.is_empty();
        if !thread.is_asleep {
            if now - thread.slot.since < SLICE || core.waiting.is_empty() {
                return true;
            }
            core.waiting.push_back(Work::Step(number));
        }
        let (machine, slot) = (thread.machine, thread.slot);
        self.release(machine, slot);
        false
    }

    pub fn wake_writer(&mut self, server: Server, work: Work) {
        let machine = self.workers[server.0].machine;
        self.queue(machine, work);
    }

    pub fn park_writer(&mut self, server: Server, slot: CoreSlot) {
        let machine = self.workers[server.0].machine;
        self.release(machine, slot);
    }

    /// Discards all work in progress of a crashed server.
    pub fn on_crash(&mut self, server: Server) {
        for thread in self.threads_of(server) {
            self.threads[thread].restarts += 1;
            self.threads[thread].mailbox.clear();
        }
        self.workers[server.0].waiting.clear();
        self.disks[server.0].on_crash();
    }

    // ---- utilization

    pub fn reset_stats(&mut self) {
        self.threads.iter_mut().for_each(|thread| thread.busy = 0);
        self.machines
            .iter_mut()
            .for_each(|machine| machine.busy = 0);
        self.disks.iter_mut().for_each(|disk| disk.busy = 0);
    }

    /// Returns a server on the busiest machine, and that machine's busy time per core.
    pub fn busiest_machine(&self) -> (Server, u64) {
        let machines = self.machines.iter().enumerate();
        let busiest = machines.max_by_key(|(_, machine)| machine.busy);
        let (number, machine) = busiest.expect("there is a machine");
        let mut threads = self.threads.iter();
        let thread = threads.find(|thread| thread.machine == number);
        let server = thread.expect("a machine has a server").server;
        (server, machine.busy / self.cores)
    }

    /// The server with the busiest thread. One thread can be the limit where single shards get most of the load.
    pub fn busiest_thread(&self) -> (Server, u64) {
        let threads = self.threads.iter();
        let threads = threads.map(|thread| (thread.server, thread.busy));
        let busiest = threads.max_by_key(|(_, busy)| *busy);
        busiest.expect("there is a thread")
    }

    pub fn busiest_disk(&self) -> (Server, u64) {
        let disks = self.disks.iter().enumerate();
        let disks = disks.map(|(server, disk)| (Server(server), disk.busy));
        disks
            .max_by_key(|(_, busy)| *busy)
            .expect("there is a disk")
    }
}
