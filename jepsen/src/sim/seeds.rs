//! Runs one seed, or many in parallel, optionally twice each. A panic in the code under test ends only its seed. A
//! *future* is an alternative continuation of a seed's run, and a *world* is the set of parameters that a seed draws.

use super::history::History;
use super::seed_report::Counts;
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

/// Installs a panic hook that keeps the message for the seed's report instead of printing it.
pub fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        PANICKED.with(|message| *message.borrow_mut() = Some(info.to_string()));
    }));
}

/// Runs one seed.
pub fn run(seed: u64, mode: TraceMode) -> SeedReport {
    run_future(seed, None, mode)
}

/// Runs one seed, switching to an alternative future if one is given.
pub fn run_future(seed: u64, future: Option<Future>, mode: TraceMode) -> SeedReport {
    run_and_count(seed, future, mode).0
}

fn run_and_count(seed: u64, future: Option<Future>, mode: TraceMode) -> (SeedReport, Counts) {
    let simulate = || Simulation::new(seed, future, mode).run_and_count();
    let run = catch_unwind(AssertUnwindSafe(simulate));
    run.unwrap_or_else(|_| {
        let what = PANICKED.with(|message| message.borrow_mut().take());
        let report = SeedReport {
            result: SeedResult::Panicked {
                what: what.unwrap_or_default(),
            },
            hash: 0,
            statistics: Statistics::default(),
            last_lines: Vec::new(),
            history: History::default(),
            near_miss_us: None,
        };
        (report, Counts::default())
    })
}

/// The minimum number of seeds for the coverage check. Fewer seeds could miss a situation by chance.
pub(super) const COVERAGE_SEEDS_MIN: u64 = 100;
/// Each situation must occur at least once per this number of seeds. The actual rates are several times higher.
const SEEDS_PER_DELTA: u64 = 4;
const SEEDS_PER_BREAK: u64 = 16;
const SEEDS_PER_NEVER: u64 = 16;
const SEEDS_PER_CONSENT: u64 = 2;
const SEEDS_PER_EXPIRED: u64 = 1;
const SEEDS_PER_MERGE: u64 = 100;
const SEEDS_PER_MODE_CHANGE: u64 = 4;

/// The seeds to run, and how to run them.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    pub start: u64,
    /// The number of seeds, or `None` to run until `time` is up.
    pub count: Option<u64>,
    pub time: Option<Duration>,
    pub threads: usize,
    pub twice: bool,
    /// True if the summary should include the hash of each trace.
    pub hashes: bool,
    pub keep_going: bool,
    /// The number of alternative futures for a clean seed that came close to losing a write.
    pub futures: u64,
    /// A world is skipped unless its description contains all of these strings.
    pub only: &'a [String],
}

/// The combined result of many seeds.
#[derive(Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub statistics: Statistics,
    /// The fewest events, and the fewest faults, that a clean seed had.
    pub minima: Option<(u64, u64)>,
    /// The failed seeds in ascending order, each with its alternative future, if any.
    pub failed: Vec<(u64, Option<Future>, SeedResult)>,
    /// The trace hash of each seed in ascending order of seeds, if the options request hashes.
    pub hashes: Vec<(u64, u64)>,
    pub took: Duration,
}

impl Summary {
    pub fn exit_code(&self) -> u8 {
        self.failed
            .first()
            .map_or(0, |(_, _, result)| result.exit_code())
    }

    /// Reports a situation that occurred too rarely. Clean seeds prove nothing about a situation that they hardly
    /// reach.
    pub fn coverage_gap(&self) -> Option<String> {
        let (seeds, sum) = (self.seeds, &self.statistics);
        let required = [
            ("deltas", sum.deltas, SEEDS_PER_DELTA),
            ("broken copies", sum.broken, SEEDS_PER_BREAK),
            ("requests that never ran", sum.never, SEEDS_PER_NEVER),
            ("updates with consent", sum.consented, SEEDS_PER_CONSENT),
            ("expired objects", sum.expired, SEEDS_PER_EXPIRED),
            ("merged orphans", sum.merged, SEEDS_PER_MERGE),
            ("changes of mode", sum.mode_changes, SEEDS_PER_MODE_CHANGE),
        ];
        let is_rare = |(_, count, seeds_per): &(&str, u64, u64)| *count < seeds / seeds_per;
        let rare = required.into_iter().find(is_rare);
        let (what, count, _) = rare.filter(|_| seeds >= COVERAGE_SEEDS_MIN)?;
        Some(format!(
            "only {count} {what} in {seeds} seeds: the worlds lead to too few"
        ))
    }

    /// Like [`Summary::coverage_gap`], but requires no expired objects, merged orphans or changes of mode.
    #[deprecated(note = "use `coverage_gap`, which checks more situations")]
    pub fn too_few(&self) -> Option<String> {
        let summary = Summary {
            seeds: self.seeds,
            statistics: Statistics {
                expired: u64::MAX,
                merged: u64::MAX,
                mode_changes: u64::MAX,
                ..self.statistics
            },
            ..Summary::default()
        };
        summary.coverage_gap()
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
        sum.expired += one.expired;
        sum.merged += one.merged;
        sum.mode_changes += one.mode_changes;
        sum.virtual_us += one.virtual_us;
        if report.result != SeedResult::Clean {
            self.failed.push((seed, future, report.result.clone()));
            return;
        }
        let (events, faults) = self.minima.unwrap_or((u64::MAX, u64::MAX));
        self.minima = Some((events.min(one.events), faults.min(one.faults)));
    }
}

/// Runs the chosen seeds, and stops at the first failure unless `keep_going` is set.
pub fn run_many(options: Options) -> Summary {
    run_many_and_count(options).0
}

pub(super) fn run_many_and_count(options: Options) -> (Summary, Counts) {
    let began = Instant::now();
    let next = AtomicU64::new(options.start);
    let stop = AtomicBool::new(false);
    let summary = Mutex::new(Summary::default());
    let total = Mutex::new(Counts::default());
    let futures = Mutex::new(Vec::new());
    let take_future = || futures.lock().expect("the mutex is not poisoned").pop();
    let work = || {
        while !stop.load(Ordering::Relaxed) {
            if options.time.is_some_and(|time| began.elapsed() >= time) {
                return;
            }
            let (number, future) = match take_future() {
                Some((number, future)) => (number, Some(future)),
                None => (next.fetch_add(1, Ordering::Relaxed), None),
            };
            let is_past_end = |count| number >= options.start + count;
            if future.is_none() && options.count.is_some_and(is_past_end) {
                return;
            }
            if !World::draw(number).mentions(options.only) {
                continue;
            }
            let (report, counts) = run_once_or_twice(number, future, options);
            *total.lock().expect("the mutex is not poisoned") += counts;
            let clean = report.result == SeedResult::Clean;
            if let (true, None, Some(at_us)) = (clean, future, report.near_miss_us) {
                let all = (1..=options.futures).map(|n| (number, Future { number: n, at_us }));
                futures
                    .lock()
                    .expect("the mutex is not poisoned")
                    .extend(all);
            }
            summary
                .lock()
                .expect("the mutex is not poisoned")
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
    let mut summary = summary.into_inner().expect("the mutex is not poisoned");
    summary.failed.sort_by_key(|(seed, _, _)| *seed);
    summary.hashes.sort_unstable();
    summary.took = began.elapsed();
    let total = total.into_inner();
    (summary, total.expect("the mutex is not poisoned"))
}

fn run_once_or_twice(seed: u64, future: Option<Future>, options: Options) -> (SeedReport, Counts) {
    let mode = match options.twice || options.hashes {
        true => TraceMode::Hash,
        false => TraceMode::Nothing,
    };
    let (mut report, counts) = run_and_count(seed, future, mode);
    if options.twice && report.result == SeedResult::Clean {
        let second = run_future(seed, future, mode);
        if second.hash != report.hash {
            let invariant = "determinism".to_string();
            let what = format!(
                "the traces are {:016x} and {:016x}",
                report.hash, second.hash
            );
            report.result = SeedResult::InvariantBroken { invariant, what };
        }
    }
    (report, counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(deprecated)]
    fn too_few_requires_only_its_four_situations() {
        let mut summary = Summary {
            seeds: 100,
            statistics: Statistics {
                deltas: 25,
                broken: 6,
                never: 6,
                consented: 50,
                ..Statistics::default()
            },
            ..Summary::default()
        };
        assert_eq!(summary.too_few(), None);
        assert!(summary.coverage_gap().is_some());
        summary.statistics.deltas = 3;
        assert_eq!(
            summary.too_few().as_deref(),
            Some("only 3 deltas in 100 seeds: the worlds lead to too few")
        );
        summary.seeds = 99;
        assert_eq!(summary.too_few(), None);
    }
}
