//! Counts the instructions of a fixed amount of work under valgrind, and compares them with those that are expected. Unlike times,
//! they are the same on a busy machine. `bash .ci/run instructions` runs this.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // The benchmark starts valgrind.

mod work;

use std::env;
use std::process::{Command, ExitCode};
use understudy_protocol::record::Record;
use work::trio::Trio;

struct Work {
    name: &'static str,
    /// In the profile `ci`, by the newest stable compiler.
    expected: u64,
    run: fn(),
}

const WORKS: [Work; 2] = [
    Work {
        name: "puts",
        expected: 151_000_000,
        run: puts,
    },
    Work {
        name: "records",
        expected: 64_800_000,
        run: records,
    },
];

/// So many hundredths more fail.
const MORE_MAX: f64 = 10.0;

/// 32 clients put 256 bytes each, a hundred times, and both copies take it.
fn puts() {
    const CLIENTS: usize = 32;
    let mut trio = Trio::new();
    for _ in 0..100 {
        assert_eq!(trio.round(CLIENTS), CLIENTS, "every write is answered");
    }
    trio.settle();
    assert!(trio.is_level(), "the copies have everything");
}

fn records() {
    let encoded = work::record();
    for _ in 0..5_000 {
        let (record, _) = Record::decode(&encoded.bytes).expect("it was just encoded");
        assert_eq!(record.encode().checksum, encoded.checksum);
    }
}

fn main() -> ExitCode {
    // cargo gives flags of its own.
    let asked = env::args().nth(1);
    let asked = WORKS
        .iter()
        .find(|work| Some(work.name) == asked.as_deref());
    if let Some(work) = asked {
        (work.run)();
        return ExitCode::SUCCESS;
    }
    // Overflow checks and assertions are in the one that the gate builds.
    let compares = cfg!(debug_assertions) && cfg!(target_arch = "x86_64");
    let mut too_many = false;
    for work in &WORKS {
        let counted = match count(work.name) {
            Ok(counted) => counted,
            Err(why) => {
                eprintln!("{}: {why}", work.name);
                return ExitCode::FAILURE;
            }
        };
        let more = (counted as f64 / work.expected as f64 - 1.0) * 100.0;
        match compares {
            true => println!("{:10} {counted:>14} instructions, {more:+.1} %", work.name),
            false => println!("{:10} {counted:>14} instructions", work.name),
        }
        too_many |= compares && more > MORE_MAX;
    }
    if too_many {
        eprintln!(
            "more than {MORE_MAX} % above what {} expects: make it cheaper, or expect more there and say why in the commit",
            file!()
        );
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs this program once more, for one work, and has its instructions counted.
fn count(work: &str) -> Result<u64, String> {
    let program = env::current_exe().map_err(|error| error.to_string())?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=cachegrind", "--cache-sim=no"]);
    valgrind.arg("--cachegrind-out-file=/dev/null");
    let output = valgrind.arg(program).arg(work).output();
    let output = output.map_err(|error| format!("valgrind cannot be run: {error}"))?;
    let told = String::from_utf8_lossy(&output.stderr);
    let line = told.lines().find(|line| line.contains("refs:"));
    let count = line.and_then(|line| line.rsplit(' ').next());
    let count = count.and_then(|count| count.replace(',', "").parse().ok());
    match count.filter(|_| output.status.success()) {
        Some(count) => Ok(count),
        None => Err(format!("valgrind counted nothing:\n{told}")),
    }
}
