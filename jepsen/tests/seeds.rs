//! Regression seeds of the simulator must pass, and a seed must always produce the same trace.

use understudy_jepsen::sim::{SeedResult, TraceMode, seeds};

/// Returns the seeds in the directory `seeds`. Each file begins with `seed NUMBER`, followed by the bug that it found.
fn known_seeds() -> Vec<u64> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/seeds");
    let mut seeds: Vec<u64> = std::fs::read_dir(dir)
        .expect("the directory of seeds is there")
        .map(|entry| {
            let path = entry.expect("it can be listed").path();
            let text = std::fs::read_to_string(&path).expect("it can be read");
            let first = text
                .lines()
                .next()
                .and_then(|line| line.strip_prefix("seed "));
            let number = first.and_then(|number| number.trim().parse().ok());
            number.unwrap_or_else(|| panic!("{} does not begin with a seed", path.display()))
        })
        .collect();
    seeds.sort_unstable();
    seeds
}

// Every world checks I1 and I2.
#[test]
fn regression_seeds_stay_clean() {
    for seed in known_seeds() {
        let report = seeds::run(seed, TraceMode::Nothing);
        assert_eq!(report.result, SeedResult::Clean, "seed {seed}");
    }
}

#[test]
fn the_same_seed_twice_gives_the_same_trace() {
    for seed in 1..4 {
        let hash = |_| seeds::run(seed, TraceMode::Hash).hash;
        assert_eq!(hash(0), hash(1), "seed {seed}");
        assert_ne!(seeds::run(seed + 1, TraceMode::Hash).hash, hash(0));
    }
}

/// Shorter runs would miss the interesting interleavings. Faults are counted in total, since one world may have few.
#[test]
fn seeds_have_enough_events_and_faults() {
    let mut faults = 0;
    for seed in 1..=50 {
        let statistics = seeds::run(seed, TraceMode::Nothing).statistics;
        assert!(statistics.events >= 2_000, "seed {seed}: {statistics:?}");
        faults += statistics.faults;
    }
    assert!(faults >= 50 * 5, "{faults} faults in 50 seeds");
}
