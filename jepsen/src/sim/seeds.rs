//! Running seeds: one, many in threads, each twice. A panic in the code under test ends its seed, not the run.

use super::history::History;
use super::world::World;
use super::{Future, SeedReport, SeedResult, Simulation, Statistics, TraceMode};
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

thread_local! {
    static PANICKED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Panics are told with their seed instead of being printed when they happen.
pub fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        PANICKED.with(|told| *told.borrow_mut() = Some(info.to_string()));
    }));
}

/// One seed.
pub fn run(seed: u64, mode: TraceMode) -> SeedReport {
    run_future(seed, None, mode)
}

/// One seed, up to some moment, and then another future.
pub fn run_future(seed: u64, future: Option<Future>, mode: TraceMode) -> SeedReport {
    let simulate = || Simulation::new(seed, future, mode).run();
    let run = catch_unwind(AssertUnwindSafe(simulate));
    run.unwrap_or_else(|_| {
        let what = PANICKED.with(|told| told.borrow_mut().take());
        SeedReport {
            result: SeedResult::Panicked {
                what: what.unwrap_or_default(),
            },
            hash: 0,
            statistics: Statistics::default(),
            last: Vec::new(),
            history: History::default(),
            near_miss_us: None,
        }
    })
}

/// Fewer seeds may have none by chance.
const TELLING_SEEDS_MIN: u64 = 100;
/// Each is expected at least once in so many seeds; there are some times as many.
const SEEDS_PER_DELTA: u64 = 4;
const SEEDS_PER_BREAK: u64 = 16;
const SEEDS_PER_NEVER: u64 = 16;
const SEEDS_PER_CONSENT: u64 = 2;

/// Which seeds, and how.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    pub start: u64,
    /// No end: until the time is up.
    pub count: Option<u64>,
    pub time: Option<Duration>,
    pub threads: usize,
    pub twice: bool,
    /// Whether the summary gets the hash of each trace.
    pub hashes: bool,
    pub keep_going: bool,
    /// How many other futures a clean seed gets that came near to a loss.
    pub futures: u64,
    /// Worlds are passed over whose description lacks one of these.
    pub only: &'a [String],
}

/// What came of many seeds.
#[derive(Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub statistics: Statistics,
    /// The fewest events, and the fewest faults, that a clean seed had.
    pub least: Option<(u64, u64)>,
    /// Seeds that did not end clean, in the order of their numbers, and in which future.
    pub failed: Vec<(u64, Option<Future>, SeedResult)>,
    /// Of the trace of each seed, in the order of their numbers, if the options say so.
    pub hashes: Vec<(u64, u64)>,
    pub took: Duration,
}

impl Summary {
    pub fn exit_code(&self) -> u8 {
        self.failed
            .first()
            .map_or(0, |(_, _, result)| result.exit_code())
    }

    /// Many clean seeds in which something hardly happened tell nothing about it.
    pub fn too_few(&self) -> Option<String> {
        let (seeds, sum) = (self.seeds, &self.statistics);
        let wanted = [
            ("deltas", sum.deltas, SEEDS_PER_DELTA),
            ("broken copies", sum.broken, SEEDS_PER_BREAK),
            ("requests that never ran", sum.never, SEEDS_PER_NEVER),
            ("updates with consent", sum.consented, SEEDS_PER_CONSENT),
        ];
        let few = |(_, count, each): &(&str, u64, u64)| *count < seeds / each;
        let few = wanted.into_iter().find(few);
        let (what, count, _) = few.filter(|_| seeds >= TELLING_SEEDS_MIN)?;
        Some(format!(
            "only {count} {what} in {seeds} seeds: the worlds lead to too few"
        ))
    }

    fn add(&mut self, seed: u64, future: Option<Future>, report: &SeedReport) {
        self.seeds += 1;
        if future.is_none() {
            self.hashes.push((seed, report.hash));
        }
        let (sum, one) = (&mut self.statistics, report.statistics);
        sum.events += one.events;
        sum.faults += one.faults;
        sum.acknowledged += one.acknowledged;
        sum.orphans += one.orphans;
        sum.recorded_again += one.recorded_again;
        sum.conflicts += one.conflicts;
        sum.decided += one.decided;
        sum.forgotten += one.forgotten;
        sum.may_have_run += one.may_have_run;
        sum.without_managers += one.without_managers;
        sum.no_lease += one.no_lease;
        sum.deltas += one.deltas;
        sum.operations += one.operations;
        sum.with_objects += one.with_objects;
        sum.forced += one.forced;
        sum.compared += one.compared;
        sum.consented += one.consented;
        sum.declined += one.declined;
        sum.broken += one.broken;
        sum.never += one.never;
        sum.virtual_us += one.virtual_us;
        if report.result != SeedResult::Clean {
            self.failed.push((seed, future, report.result.clone()));
            return;
        }
        let (events, faults) = self.least.unwrap_or((u64::MAX, u64::MAX));
        self.least = Some((events.min(one.events), faults.min(one.faults)));
    }
}

/// Runs the chosen seeds; stops at the first that is not clean, unless it is to keep going.
pub fn run_many(options: Options) -> Summary {
    let began = Instant::now();
    let next = AtomicU64::new(options.start);
    let stop = AtomicBool::new(false);
    let summary = Mutex::new(Summary::default());
    let futures = Mutex::new(Vec::new());
    let take_future = || futures.lock().expect("no thread panics with it").pop();
    let work = || {
        while !stop.load(Ordering::Relaxed) {
            if options.time.is_some_and(|time| began.elapsed() >= time) {
                return;
            }
            let (number, future) = match take_future() {
                Some((number, future)) => (number, Some(future)),
                None => (next.fetch_add(1, Ordering::Relaxed), None),
            };
            let past = |count| number >= options.start + count;
            if future.is_none() && options.count.is_some_and(past) {
                return;
            }
            if !World::draw(number).mentions(options.only) {
                continue;
            }
            let report = run_once_or_twice(number, future, options);
            let clean = report.result == SeedResult::Clean;
            if let (true, None, Some(at_us)) = (clean, future, report.near_miss_us) {
                let all = (1..=options.futures).map(|n| (number, Future { number: n, at_us }));
                futures
                    .lock()
                    .expect("no thread panics with it")
                    .extend(all);
            }
            summary
                .lock()
                .expect("no thread panics with it")
                .add(number, future, &report);
            if !clean && !options.keep_going {
                stop.store(true, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..options.threads.max(1) {
            scope.spawn(work);
        }
    });
    let mut summary = summary.into_inner().expect("no thread panics with it");
    summary.failed.sort_by_key(|(seed, _, _)| *seed);
    summary.hashes.sort_unstable();
    summary.took = began.elapsed();
    summary
}

fn run_once_or_twice(seed: u64, future: Option<Future>, options: Options) -> SeedReport {
    let mode = match options.twice || options.hashes {
        true => TraceMode::Hash,
        false => TraceMode::Nothing,
    };
    let mut report = run_future(seed, future, mode);
    if options.twice && report.result == SeedResult::Clean {
        let again = run_future(seed, future, mode);
        if again.hash != report.hash {
            let invariant = "determinism".to_string();
            let what = format!(
                "the traces are {:016x} and {:016x}",
                report.hash, again.hash
            );
            report.result = SeedResult::InvariantBroken { invariant, what };
        }
    }
    report
}
