//! Writes a linearizable history of a key-value store (or, with `spoil`, one with a single wrong read), for
//! benchmarking checkers: `cargo run --release -p understudy-jepsen --example sample_history -- OPERATIONS CLIENTS
//! [SEED] [spoil]`.
//!
//! The store is a map. The seed determines when each operation is invoked, takes effect and ends.

use anyhow::Context;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::io::{BufWriter, Write};

const KEYS: u32 = 100;
/// The average number of appends per put. A put resets the string, so strings stay short.
const APPENDS_PER_PUT: u32 = 10;

struct PendingOp {
    /// The operation's name, which Jepsen histories call `:f`.
    f: &'static str,
    key: u32,
    value: String,
    /// The operation has taken effect.
    applied: bool,
}

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize| arguments.get(at).map(|text| text.parse::<u64>());
    let usage = "usage: sample_history OPERATIONS CLIENTS [SEED] [spoil]";
    let operations = number(0).context(usage)?.context(usage)?;
    let clients = number(1).context(usage)?.context(usage)? as usize;
    let mut rng = ChaCha8Rng::seed_from_u64(number(2).and_then(Result::ok).unwrap_or(1));
    let spoil_at = arguments
        .iter()
        .any(|text| text == "spoil")
        .then_some(operations * 3 / 4);
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut store = vec![String::new(); KEYS as usize];
    let mut open: Vec<Option<PendingOp>> = (0..clients).map(|_| None).collect();
    let (mut invoked, mut completed, mut spoiled) = (0, 0, false);
    while completed < operations {
        let client = rng.random_range(0..clients);
        match &mut open[client] {
            None if invoked < operations => {
                let operation = random_op(&mut rng, invoked);
                invoked += 1;
                write_event(
                    &mut out,
                    client,
                    ":invoke",
                    &operation,
                    operation.f != "get",
                )?;
                open[client] = Some(operation);
            }
            None => {}
            Some(operation) if !operation.applied => {
                apply(&mut store[operation.key as usize], operation);
                operation.applied = true;
            }
            Some(operation) => {
                if operation.f == "get" && !spoiled && spoil_at.is_some_and(|at| completed > at) {
                    operation.value += "never written";
                    spoiled = true;
                }
                write_event(&mut out, client, ":ok", operation, true)?;
                open[client] = None;
                completed += 1;
            }
        }
    }
    Ok(out.flush()?)
}

fn random_op(rng: &mut impl Rng, number: u64) -> PendingOp {
    let f = match rng.random_range(0..2 * APPENDS_PER_PUT) {
        0 => "put",
        n if n <= APPENDS_PER_PUT => "append",
        _ => "get",
    };
    PendingOp {
        f,
        key: rng.random_range(0..KEYS),
        value: if f == "get" {
            String::new()
        } else {
            format!("x {number} y")
        },
        applied: false,
    }
}

fn apply(stored: &mut String, operation: &mut PendingOp) {
    match operation.f {
        "get" => operation.value.clone_from(stored),
        "put" => stored.clone_from(&operation.value),
        _ => *stored += &operation.value,
    }
}

fn write_event(
    out: &mut impl Write,
    client: usize,
    kind: &str,
    operation: &PendingOp,
    with_value: bool,
) -> std::io::Result<()> {
    let PendingOp { f, key, value, .. } = operation;
    let value = if with_value {
        format!("\"{value}\"")
    } else {
        "nil".to_string()
    };
    writeln!(
        out,
        "{{:process {client}, :type {kind}, :f :{f}, :key \"{key}\", :value {value}}}"
    )
}
