//! `understudy bench put-options`: compares the servers' CPU time for a plain put, a put with an idempotency key, and a put with a time
//! to live.
//!
//! Each kind has its own namespace in one cluster. The kinds alternate, and each round starts with another one, so that all see the same
//! machine conditions.

use super::args::{PutOptionsArgs, Workload};
use super::measured::{Measured, cpu_per_operation, table};
use super::{NODES, create_namespace, load, print_json, start};
use crate::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use crate::terminal::report;
use serde::Serialize;

const PLAIN: &str = "plain";
const KEYED: &str = "idempotency-key";
const EXPIRING: &str = "time-to-live";
/// The default time to live: one day, so that no object expires during the measurement.
const TTL_MS: u64 = 24 * 3_600 * 1_000;

#[derive(Debug, Serialize)]
struct Compared {
    measured: Vec<Measured>,
    plain_cpu_us: f64,
    idempotency_key_cpu_us: f64,
    ttl_cpu_us: f64,
}

pub async fn run(args: &PutOptionsArgs) -> anyhow::Result<()> {
    let (local, client) = start(&args.cluster, PLAIN).await?;
    for name in [KEYED, EXPIRING] {
        create_namespace(&client, &args.cluster, name).await?;
    }
    wait_healthy(&client, u32::from(NODES), START_TIMEOUT).await?;
    let mut workloads = [PLAIN, KEYED, EXPIRING].map(|name| Workload {
        namespace: name.to_string(),
        idempotency_keys: name == KEYED,
        ttl_ms: (name == EXPIRING).then_some(args.workload.ttl_ms.unwrap_or(TTL_MS)),
        ..args.workload.clone()
    });
    let mut measured = Vec::new();
    for round in 1..=args.rounds {
        for workload in &workloads {
            let run = load::run(&local.endpoints(), &local.pids(), workload).await?;
            let name = format!("{} {round}", workload.namespace);
            measured.push(Measured { name, ..run });
        }
        workloads.rotate_left(1);
    }
    drop(local);
    let compared = Compared {
        plain_cpu_us: cpu_per_operation(&measured, PLAIN)?,
        idempotency_key_cpu_us: cpu_per_operation(&measured, KEYED)?,
        ttl_cpu_us: cpu_per_operation(&measured, EXPIRING)?,
        measured,
    };
    if args.cluster.is_json() {
        return print_json(&compared);
    }
    report!("{}", table(&compared.measured).trim_end())?;
    for (name, cpu) in [
        (PLAIN, compared.plain_cpu_us),
        (KEYED, compared.idempotency_key_cpu_us),
        (EXPIRING, compared.ttl_cpu_us),
    ] {
        let ratio = cpu / compared.plain_cpu_us;
        report!("server CPU for each put, {name:<16} {cpu:>7.1} us {ratio:>6.2} x")?;
    }
    Ok(())
}
