//! `understudy bench tls`: compares the servers' CPU time per operation with TLS and in plain text.
//!
//! Two temporary clusters run side by side. The same load alternates between them, so that both see the same machine conditions.

use super::args::{TlsArgs, Workload};
use super::measured::{Measured, cpu_per_operation, table};
use super::{MANAGERS, NODES, create_namespace, load, print_json};
use crate::local_cluster::ready::{START_TIMEOUT, wait_healthy};
use crate::local_cluster::{LocalCluster, Member, Shape};
use crate::measure::temp_dir;
use crate::terminal::report;
use serde::Serialize;
use std::path::Path;
use understudy_client::{Client, Settings};
use understudy_runtime::tls::{Authority, CertificateRequest, Files, Role, Tls};

#[derive(Debug, Serialize)]
struct Compared {
    measured: Vec<Measured>,
    plain_cpu_us_per_operation: f64,
    tls_cpu_us_per_operation: f64,
    /// The extra CPU time with TLS, as a percentage of the plain-text time.
    more_cpu_percent: f64,
}

/// One of the two clusters.
struct BenchCluster {
    name: &'static str,
    cluster: LocalCluster,
    workload: Workload,
}

pub async fn run(args: &TlsArgs) -> anyhow::Result<()> {
    let dir = temp_dir("understudy-", args.cluster.data_dir.as_deref())?;
    let tls = certificates(&dir.path().join("certs")).map_err(anyhow::Error::msg)?;
    let mut sides = [
        start(args, dir.path(), "plain", None).await?,
        start(args, dir.path(), "tls", Some(tls)).await?,
    ];
    let mut measured = Vec::new();
    for round in 1..=args.rounds {
        for side in &sides {
            let pids: Vec<u32> = side
                .cluster
                .members()
                .iter()
                .filter_map(Member::pid)
                .collect();
            let run = load::run(&side.cluster.endpoints(), &pids, &side.workload).await?;
            let name = format!("{} {round}", side.name);
            measured.push(Measured { name, ..run });
        }
        // Alternate which cluster goes first.
        sides.reverse();
    }
    for side in sides {
        side.cluster.stop().await;
    }
    if args.cluster.keep {
        let _ = dir.keep();
    }
    print(args, measured)
}

/// Creates a CA and one certificate that all processes and clients share.
fn certificates(dir: &Path) -> Result<Tls, String> {
    Authority::create(dir, 1)?;
    let request = CertificateRequest {
        name: "bench".to_string(),
        // The clients need the admin role to create a namespace.
        roles: vec![Role::Manager, Role::Node, Role::Admin],
        // Each node requires its own name in the certificate.
        hosts: ["127.0.0.1", "node-1", "node-2", "node-3"]
            .map(String::from)
            .to_vec(),
        days: 1,
        renew: false,
    };
    Authority::open(dir)?.issue(request)?;
    Tls::load(Files::beside(dir.join("bench.crt")))
}

async fn start(
    args: &TlsArgs,
    dir: &Path,
    name: &'static str,
    tls: Option<Tls>,
) -> anyhow::Result<BenchCluster> {
    let mut shape = Shape::new(MANAGERS, NODES, dir.join(name));
    shape.port_base = match (args.cluster.port_base, &tls) {
        (0, _) => 0,
        (base, None) => base,
        // The TLS cluster's ports follow those of the plain one.
        (base, Some(_)) => base.saturating_add(10 * (MANAGERS + NODES)),
    };
    shape.tls = tls.clone();
    let mut cluster = LocalCluster::start(&shape)?;
    cluster.wait_ready(START_TIMEOUT).await?;
    let settings = Settings {
        deadline: START_TIMEOUT,
        tls: tls.clone(),
        ..Settings::default()
    };
    let client = Client::connect_with(cluster.endpoints(), settings).await?;
    create_namespace(&client, &args.cluster, &args.workload.namespace).await?;
    wait_healthy(&client, u32::from(NODES), START_TIMEOUT).await?;
    let workload = Workload {
        tls,
        ..args.workload.clone()
    };
    Ok(BenchCluster {
        name,
        cluster,
        workload,
    })
}

fn print(args: &TlsArgs, measured: Vec<Measured>) -> anyhow::Result<()> {
    let plain = cpu_per_operation(&measured, "plain")?;
    let tls = cpu_per_operation(&measured, "tls")?;
    let compared = Compared {
        measured,
        plain_cpu_us_per_operation: plain,
        tls_cpu_us_per_operation: tls,
        more_cpu_percent: (tls / plain - 1.0) * 100.0,
    };
    if args.cluster.is_json() {
        return print_json(&compared);
    }
    report!("{}", table(&compared.measured).trim_end())?;
    let more = compared.more_cpu_percent;
    report!("server CPU for each operation: plain {plain:.1} us, TLS {tls:.1} us, {more:+.1} %")?;
    Ok(())
}
