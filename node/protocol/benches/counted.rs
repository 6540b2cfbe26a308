//! Counts the instructions of fixed workloads under valgrind, and compares them with the expected counts. Unlike times,
//! the counts are stable on a busy machine. `bash .ci/run instructions` runs this.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // The benchmark starts valgrind.

mod work;

use std::env;
use std::process::{Command, ExitCode};
use understudy_protocol::record::Record;
use work::trio::Trio;

struct Work {
    name: &'static str,
    /// The expected instruction count, in the profile `ci` with the newest stable compiler.
    expected: u64,
    run: fn(),
}

const WORKS: [Work; 2] = [
    Work {
        name: "puts",
        expected: 44_100_000,
        run: puts,
    },
    Work {
        name: "records",
        expected: 37_000_000,
        run: records,
    },
];

/// The allowed excess over the expected count, in per cent.
const EXCESS_PERCENT_MAX: f64 = 10.0;

/// 32 clients each put 256 bytes a hundred times, replicated to both secondaries.
fn puts() {
    const CLIENTS: usize = 32;
    let mut trio = Trio::new();
    for _ in 0..100 {
        assert_eq!(trio.round(CLIENTS), CLIENTS, "every write is answered");
    }
    trio.settle();
    assert!(trio.is_caught_up(), "the copies have everything");
}

fn records() {
    let encoded = work::record();
    for _ in 0..5_000 {
        let (record, _) = Record::decode(&encoded.bytes).expect("it was just encoded");
        assert_eq!(record.encode().checksum, encoded.checksum);
    }
}

fn main() -> ExitCode {
    // cargo passes its own flags, which match no workload.
    let name = env::args().nth(1);
    let selected = WORKS.iter().find(|work| Some(work.name) == name.as_deref());
    if let Some(work) = selected {
        (work.run)();
        return ExitCode::SUCCESS;
    }
    // The expected counts are for the CI build, which has overflow checks.
    let compares = env!("OUT_DIR").contains("/ci/build/") && cfg!(target_arch = "x86_64");
    let mut too_many = false;
    for work in &WORKS {
        let counted = match count(work.name) {
            Ok(counted) => counted,
            Err(why) => {
                eprintln!("{}: {why}", work.name);
                return ExitCode::FAILURE;
            }
        };
        let excess = (counted as f64 / work.expected as f64 - 1.0) * 100.0;
        match compares {
            true => println!(
                "{:10} {counted:>14} instructions, {excess:+.1} %",
                work.name
            ),
            false => println!("{:10} {counted:>14} instructions", work.name),
        }
        too_many |= compares && excess > EXCESS_PERCENT_MAX;
    }
    if too_many {
        eprintln!(
            "more than {EXCESS_PERCENT_MAX} % above what {} expects: make it cheaper, or expect more there and say why in the commit",
            file!()
        );
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs this program under valgrind for one workload, and returns its instruction count.
fn count(work: &str) -> Result<u64, String> {
    let program = env::current_exe().map_err(|error| error.to_string())?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=cachegrind", "--cache-sim=no"]);
    valgrind.arg("--cachegrind-out-file=/dev/null");
    let output = valgrind.arg(program).arg(work).output();
    let output = output.map_err(|error| format!("valgrind cannot be run: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let line = stderr.lines().find(|line| line.contains("refs:"));
    let count = line.and_then(|line| line.rsplit(' ').next());
    let count = count.and_then(|count| count.replace(',', "").parse().ok());
    match count.filter(|_| output.status.success()) {
        Some(count) => Ok(count),
        None => Err(format!("valgrind counted nothing:\n{stderr}")),
    }
}
