//! Random histories that end in a recovery of the managers, checked against what really happened.
//!
//! The tables, their commands and `recover` are the real code. Stores (`store`), their replicas (`replicas`) and the
//! leader (`leader`) are models, so that each node can remember different tables. `events` picks machine faults
//! (`machines`) and operator commands (`operator`), and `loss` picks which nodes respond to the recovery. `invariants` has
//! the invariants, and `limits` the exceptions that the manual documents.
//!
//! Not covered: restores, corrupt replicas, older feature levels, rolled-back managers, clocks that go back,
//! and two independent recoveries.
//!
//! `HISTORIES=200000` runs more seeds, `HISTORIES_FROM` sets the first one, and `HISTORY=seed` runs one. `--nocapture`
//! shows how often each situation was reached.

mod events;
mod invariants;
mod leader;
mod limits;
mod loss;
mod machines;
mod operator;
mod replicas;
mod sessions;
mod store;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use world::World;

const HISTORIES: u64 = 5_000;

/// The situations that the histories must reach to prove anything.
const SITUATIONS: &[&str] = &[
    "a second recovery",
    "the old managers return",
    "all stores answer",
    "a store is missing",
    "the operator forces a recovery",
    "a session survives a recovery",
    "two stores of a node answer",
    "a folder of a node is read",
    "nobody remembers the last tables",
    "a copy is later than every row",
    "a copy with orphans answers",
    "a shard stays",
    "a shard is unknown",
    "a shard awaits a person",
    "a person's choice is promoted",
    "only a cut tells of a write after a recovery",
    "an orphan is given back",
];

fn history(seed: u64, verbose: bool) -> World {
    let mut world = World::new(seed, verbose);
    let result = catch_unwind(AssertUnwindSafe(|| world.run_history()));
    if result.is_err() {
        world.fail("a panic", String::new());
    }
    world
}

#[test]
fn every_history_keeps_the_three_guarantees_of_a_recovery() {
    let number = |name: &str| std::env::var(name).ok().and_then(|s| s.parse::<u64>().ok());
    let first = number("HISTORIES_FROM").unwrap_or(0);
    let all = first..first + number("HISTORIES").unwrap_or(HISTORIES);
    let seeds = number("HISTORY").map_or(all, |seed| seed..seed + 1);
    let mut reached: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failed: BTreeMap<&str, Vec<(usize, u64)>> = BTreeMap::new();
    for seed in seeds.clone() {
        let world = history(seed, false);
        for situation in &world.reached {
            *reached.entry(situation).or_default() += 1;
        }
        if let Some(demand) = world.broken {
            failed.entry(demand).or_default().push((world.lines, seed));
        }
    }
    for (situation, histories) in &reached {
        println!("{histories:>7} {situation}");
    }
    for (demand, seeds) in &mut failed {
        seeds.sort();
        let shortest: Vec<u64> = seeds.iter().take(8).map(|(_, seed)| *seed).collect();
        println!("{} fail by {demand}, such as {shortest:?}", seeds.len());
    }
    if let Some((_, seed)) = failed.values().flatten().min() {
        history(*seed, true);
        panic!("the shortest history that fails is above: HISTORY={seed}");
    }
    if seeds.end - seeds.start >= HISTORIES {
        for situation in SITUATIONS {
            assert!(reached.contains_key(situation), "never: {situation}");
        }
    }
}
