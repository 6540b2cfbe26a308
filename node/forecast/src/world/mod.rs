//! The discrete-event simulation behind a forecast: clients, servers with threads and disks, and the network between
//! them.
//!
//! The world executes the decisions of an algorithm, charges time for them, and measures. All events go through one
//! queue, timed in nanoseconds, so the same scenario and seed give the same run. A *step* is one iteration of a data
//! thread, in which the thread handles its whole mailbox.

mod algorithm;
mod backlog;
mod cache;
mod clients;
mod cores;
mod disk;
mod environment;
mod machines;
mod network;
mod outages;
mod outbox;
mod placement;
mod propagation;
mod requests;
mod rounds;
mod step_context;
mod tally;
mod transport;
mod trial;

pub use crate::ids::{Server, Shard};
pub use algorithm::Algorithm;
pub use placement::Placement;
pub use step_context::{StepContext, Volume};

use crate::costs::Unit;
use crate::dice::SeededRng;
use crate::queue::Queue;
use crate::result::{Component, Measured, Verdict};
use crate::scenario::{Scenario, Updates};
use crate::transaction::Transaction;
use clients::Clients;
use cores::CoreSlot;
use environment::Environment;
use machines::{Machines, Task, Work};
use network::Network;
use outages::Outages;
use outbox::Outboxes;
use std::rc::Rc;
use step_context::{Outcome, ServerMessage};
use tally::Tally;
use transport::{Frame, Job};
use trial::Trial;

/// The purposes of the random number streams.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
enum Purpose {
    Network = 1,
    Backoff = 2,
    /// The stream of the first client. The other clients use the following streams.
    Clients = 1 << 32,
}

impl From<Purpose> for u64 {
    fn from(purpose: Purpose) -> u64 {
        purpose as u64
    }
}

/// The cost of giving a core to a thread that has not slept, or to a thread of the store, as a share of `turn_us`.
const SWITCH_TURNS: f64 = 0.25;
/// The same for each further iteration of a data thread that stays awake.
const ITERATION_TURNS: f64 = 0.15;

/// Converts milliseconds to simulated nanoseconds. `us` does the same for microseconds.
fn ms(time: f64) -> u64 {
    (time * 1e6) as u64
}

fn us(time: f64) -> u64 {
    (time * 1e3) as u64
}

#[derive(Debug)]
enum Event<M> {
    /// The servers have settled, and the load starts.
    Begin,
    /// The client with this index sends its next transaction.
    Next(usize),
    /// The client resends the transaction.
    Retry(Rc<Transaction>),
    /// The client's deadline expires. Scheduled only if an outage could lose the transaction.
    Timeout(Rc<Transaction>),
    Arrive(Frame<M>),
    /// This data thread has woken up on its core.
    Awake(usize),
    /// A worker of the clients has handled a message. The worker still holds its core.
    WorkerDone(CoreSlot, Job<M>),
    /// A data thread has handled a message. `start` is as in `StepDone`.
    Handled {
        thread: usize,
        start: u32,
        job: Job<M>,
    },
    /// A server's disk writer or background thread has finished some CPU work.
    Done(Work, CoreSlot),
    /// A data thread has finished a step. `start` is its server's restart count when the step began, which reveals a
    /// crash since.
    StepDone {
        thread: usize,
        start: u32,
    },
    /// A disk's wait for further writes has ended.
    DiskWaitOver {
        server: Server,
        wait: u64,
    },
    /// A disk has completed a request, and its writer wakes up.
    Completed(Server, Work),
    /// The messages from one server to another have waited long enough to be batched.
    FlushOutbox {
        route: (Server, Server),
        number: u64,
    },
    Tick,
    Outage(outages::Step),
    /// A window of the trial has ended.
    WindowOver,
}

/// An entry in a data thread's mailbox.
#[derive(Debug)]
enum Input<M> {
    Request(Rc<Transaction>),
    Messages {
        from: Server,
        messages: Vec<ServerMessage<M>>,
    },
    Durable(Vec<u64>),
    Assignment(Shard),
    Tick,
}

struct World<'s, A: Algorithm> {
    scenario: &'s Scenario,
    algorithm: A,
    queue: Queue<Event<A::Message>>,
    /// The number of queued events that must be handled before the world is idle.
    pending: u64,
    environment: Environment,
    machines: Machines<A::Message>,
    outboxes: Outboxes<A::Message>,
    network: Network,
    clients: Clients,
    outages: Outages,
    tally: Tally,
    trial: Option<Trial>,
    /// The random part of the delays before retries.
    backoff: SeededRng,
}

/// Determines when a run ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Length {
    /// After the scenario's number of transactions.
    Transactions,
    /// When all outages are over, and it is clear whether a backlog keeps growing.
    Trial,
}

/// Simulates one run of a scenario.
pub fn simulate<A: Algorithm>(scenario: &Scenario, seed: u64) -> Measured {
    simulate_for::<A>(scenario, seed, Length::Transactions)
}

pub fn simulate_for<A: Algorithm>(scenario: &Scenario, seed: u64, length: Length) -> Measured {
    let mut world = World::<A>::new(scenario, seed, length);
    world.warm_caches(seed);
    world.begin();
    let mut measured = None;
    while let Some(event) = world.queue.pop() {
        world.environment.now = world.queue.now();
        world.machines.now = world.queue.now();
        world.tally.events += 1;
        world.handle(event);
        world.run_ready();
        if measured.is_none() && world.tally.check_finished(world.environment.now) {
            measured = Some(world.measure());
        }
        if let Some(measured) = &measured
            && (world.pending == 0
                || length == Length::Trial
                || measured.verdict != Verdict::Unknown)
        {
            break;
        }
    }
    let mut measured = measured.expect("clients send until the run ends");
    // The messages that were in flight at the end belong to the measured transactions. After a warm-up, those that were
    // in flight at its end have taken their place.
    if scenario.run.warm_up == 0.0 {
        measured.between_servers = world.network.between_servers;
        measured.with_clients = world.network.with_clients;
    }
    measured.lag = world.environment.propagation.lag;
    measured.events = world.tally.events;
    measured
}

impl<'s, A: Algorithm> World<'s, A> {
    fn new(scenario: &'s Scenario, seed: u64, length: Length) -> World<'s, A> {
        let clients = Clients::new(scenario, seed);
        World {
            algorithm: A::new(scenario),
            queue: Queue::new(),
            pending: 0,
            environment: Environment::new(scenario),
            machines: Machines::new(scenario),
            outboxes: Outboxes::new(),
            network: Network::new(scenario, SeededRng::new(seed, Purpose::Network, 0)),
            outages: Outages::new(scenario),
            tally: Tally::new(scenario, clients.len() as u64, length),
            trial: (length == Length::Trial).then(|| Trial::new(scenario)),
            backoff: SeededRng::new(seed, Purpose::Backoff, 0),
            clients,
            scenario,
        }
    }

    fn begin(&mut self) {
        for shard in self.environment.placement.shards() {
            self.send_assignment(shard);
        }
        self.run_ready();
        if let Some(tick) = A::TICK_MS {
            self.queue.after(ms(tick as f64), Event::Tick);
        }
        let settled = ms(self.algorithm.settles_ms());
        self.queue.after(settled, Event::Begin);
    }

    fn handle(&mut self, event: Event<A::Message>) {
        match event {
            Event::Begin => self.on_begin(),
            Event::Next(client) => self.on_next(client),
            Event::Tick => self.on_tick(),
            Event::Timeout(transaction) => self.on_reply(transaction, Outcome::Retry),
            Event::Outage(step) => self.on_outage(step),
            Event::WindowOver => self.on_window_over(),
            event => {
                self.pending -= 1;
                self.handle_pending(event);
            }
        }
    }

    fn handle_pending(&mut self, event: Event<A::Message>) {
        match event {
            Event::Retry(transaction) if transaction.progress.get().answered => {}
            Event::Retry(transaction) => self.send_request(transaction, None),
            Event::Arrive(frame) => self.on_arrive(frame),
            Event::Awake(thread) => self.run_thread(thread),
            Event::WorkerDone(slot, job) => self.on_worker_done(slot, job),
            Event::Handled { thread, start, job } => self.on_handled(thread, start, job),
            Event::StepDone { thread, start } => self.on_step_done(thread, start),
            Event::Done(work, slot) => self.on_store_work_done(work, slot),
            Event::DiskWaitOver { server, wait } => self.on_waited(server, wait),
            Event::Completed(server, work) => self.machines.wake_helper(server, work),
            Event::FlushOutbox { route, number } => self.on_flush_outbox(route, number),
            _ => unreachable!("other events are not counted as pending"),
        }
    }

    /// Schedules an event that must be handled before the world is idle.
    fn after(&mut self, delay: u64, event: Event<A::Message>) {
        self.pending += 1;
        self.queue.after(delay, event);
    }

    fn on_begin(&mut self) {
        self.network.begin(self.environment.now);
        self.tally.begin(self.environment.now);
        self.reset_stats();
        for client in 0..self.clients.len() {
            let first = self.clients.first_delay(client);
            self.queue.after(first, Event::Next(client));
        }
        for (delay, step) in self.outages.steps() {
            self.queue.after(delay, Event::Outage(step));
        }
        self.begin_trial();
    }

    fn on_tick(&mut self) {
        if self.tally.is_finished() {
            return;
        }
        for server in (0..self.environment.placement.servers()).map(Server) {
            if self.environment.placement.is_up(server) {
                let threads = self.machines.threads_of(server);
                threads.for_each(|thread| self.machines.deliver(thread, Input::Tick));
                self.probe_if_due(server);
            }
        }
        let tick = A::TICK_MS.expect("the algorithm uses ticks");
        self.queue.after(ms(tick as f64), Event::Tick);
    }

    /// Notifies all running replicas of the shard's current placement.
    fn send_assignment(&mut self, shard: Shard) {
        for replica in self.environment.placement.copies(shard) {
            if self.environment.placement.is_up(*replica) {
                let thread = self.machines.thread_of(*replica, shard);
                self.machines.deliver(thread, Input::Assignment(shard));
            }
        }
    }

    /// Resets the statistics at the end of the warm-up, or of a window of the trial.
    fn reset_stats(&mut self) {
        self.tally.reset_stats(self.environment.now);
        self.network.reset_stats();
        self.environment.costs.work.fill(0.0);
        self.machines.reset_stats(self.environment.now);
        self.environment
            .propagation
            .reset_stats(self.environment.now);
        (self.environment.conflicts, self.environment.misses) = (0, 0);
    }

    // ---- CPU work

    fn run_ready(&mut self) {
        while let Some((work, slot)) = self.machines.take_ready() {
            let costs = &mut self.environment.costs;
            let wake_time = u64::from(slot.was_idle) * costs.wake;
            match work {
                Work::Thread(thread) => {
                    let has_slept = self.machines.start_thread(thread, slot);
                    let cpu = costs.charge(Unit::Turn, if has_slept { 1.0 } else { SWITCH_TURNS });
                    self.machines
                        .charge_thread(thread, cpu, cpu, self.environment.now);
                    self.tally.on_work(Component::Threads, cpu);
                    self.after(wake_time + cpu, Event::Awake(thread));
                }
                Work::Clients => self.begin_worker(wake_time, slot),
                Work::Writer { server, .. } | Work::Background(server) => {
                    let turn = costs.charge(Unit::Turn, SWITCH_TURNS);
                    self.charge_cpu(Some(server), Component::Threads, turn);
                    let cpu = self.begin_store_work(work);
                    self.after(wake_time + turn + cpu, Event::Done(work, slot));
                }
            }
        }
    }

    /// Charges the CPU time of a server's other threads or, for `None`, of the clients.
    fn charge_cpu(&mut self, server: Option<Server>, part: Component, cpu: u64) {
        self.machines.charge_machine(server, cpu);
        self.tally.on_work(part, cpu);
    }

    /// Starts the next task of a data thread that has a core.
    fn run_thread(&mut self, thread: usize) {
        match self.machines.next_task(thread) {
            Some(Task::Message(job)) => {
                let (cpu, start) = (self.charge(&job), self.machines.threads[thread].restarts);
                self.machines
                    .charge_thread(thread, cpu, cpu, self.environment.now);
                self.tally.on_work(Component::Transport, cpu);
                self.after(cpu, Event::Handled { thread, start, job });
            }
            Some(Task::Step) => self.run_step(thread),
            Some(Task::Flush) => self.flush(thread),
            Some(Task::CloseRound) => self.close_round(thread),
            None => {}
        }
    }

    /// Lets a data thread continue after a task, unless another thread takes its core.
    fn resume(&mut self, thread: usize) {
        if self.machines.keeps_core(thread) {
            self.run_thread(thread);
        }
    }

    fn on_handled(&mut self, thread: usize, start: u32, job: Job<A::Message>) {
        if self.machines.threads[thread].restarts == start {
            self.finish_job(job);
        }
        self.resume(thread);
    }

    /// Runs one step, in which the thread handles its whole mailbox.
    fn run_step(&mut self, number: usize) {
        let thread = &mut self.machines.threads[number];
        let (at, start) = (thread.server, thread.restarts);
        let mut inputs = std::mem::take(&mut thread.mailbox);
        let mut output = std::mem::take(&mut thread.output);
        // The wake-up has paid for the first iteration.
        if std::mem::replace(&mut thread.has_stepped, true) {
            let costs = &mut self.environment.costs;
            output.cpu[Component::Threads as usize] += costs.charge(Unit::Turn, ITERATION_TURNS);
        }
        for input in inputs.drain(..) {
            let mut ctx = StepContext {
                environment: &mut self.environment,
                output: &mut output,
                at,
                thread: self.machines.local_index(number),
                is_replicating: false,
            };
            let updates = self.scenario.replication.updates;
            handle_input(&mut self.algorithm, input, updates, &mut ctx);
        }
        if self.machines.disks[at.0].is_behind() {
            output.cpu[Component::Store as usize] += std::mem::take(&mut output.background_cpu);
        }
        let duration = output.duration();
        self.machines.charge_thread(
            number,
            duration - output.io_wait,
            duration,
            self.environment.now,
        );
        self.tally.on_step(&output.cpu);
        let thread = &mut self.machines.threads[number];
        (thread.mailbox, thread.output) = (inputs, output);
        let thread = number;
        self.after(duration, Event::StepDone { thread, start });
    }
}

/// Passes one input of a step to the algorithm.
fn handle_input<A: Algorithm>(
    algorithm: &mut A,
    input: Input<A::Message>,
    updates: Updates,
    ctx: &mut StepContext<'_, A::Message>,
) {
    match input {
        Input::Request(transaction) => {
            let runs_at = algorithm.runs_at(ctx.at, &transaction, &ctx.environment.placement);
            if runs_at == ctx.at {
                algorithm.on_request(transaction, ctx);
            } else if updates == Updates::Forward {
                let bytes = ctx.environment.sizes.forwarded_request(&transaction);
                let forwarded = ServerMessage::Forwarded(transaction);
                ctx.push(runs_at, bytes, forwarded, true);
            } else {
                ctx.reply(&transaction, Outcome::Redirect(runs_at));
            }
        }
        Input::Messages { from, messages } => {
            for message in messages {
                match message {
                    ServerMessage::Message(message) => {
                        ctx.is_replicating = true;
                        algorithm.on_message(from, message, ctx);
                        ctx.is_replicating = false;
                    }
                    ServerMessage::Forwarded(transaction) => {
                        let placement = &ctx.environment.placement;
                        match algorithm.runs_at(ctx.at, &transaction, placement) == ctx.at {
                            true => algorithm.on_request(transaction, ctx),
                            false => ctx.refuse(&transaction),
                        }
                    }
                    ServerMessage::Answered(transaction, outcome) => {
                        ctx.output.answers.push((transaction, outcome));
                    }
                }
            }
        }
        Input::Durable(numbers) => algorithm.on_durable(&numbers, ctx),
        Input::Assignment(shard) => algorithm.on_row(shard, ctx),
        Input::Tick => algorithm.on_tick(ctx),
    }
}
