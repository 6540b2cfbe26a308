//! Writes an observed namespace as a forecast scenario: its sites, links, load and replicas.

use super::observed::Observed;
use std::fmt::Write;
use understudy_client::proto::limits::TRANSACTION_BYTES_MAX;
use understudy_forecast::scenario::Costs;

/// The replication settings and replica placement, which the advice may change.
#[derive(Clone, PartialEq, Debug)]
pub struct Layout {
    pub in_sync: bool,
    /// The name of the replication format.
    pub forward: &'static str,
    /// For each shard, the indexes of the nodes that hold its replicas, primary first.
    pub shards: Vec<Vec<usize>>,
}

/// The number of simulated clients. They are divided among the sites in proportion to the observed requests.
const CLIENTS: f64 = 100.0;
/// A namespace with more shards is represented by a sample of this size.
const SHARDS_MAX: usize = 64;
/// The simulated duration, as far as the limits on the number of transactions allow.
const SECONDS: f64 = 120.0;
/// The minimum simulated request rate. At lower rates no request queues, so simulating a longer time would add nothing.
const PER_SECOND_MIN: f64 = 5.0;

pub fn scenario(observed: &Observed, costs: &Costs, replicas: &Layout) -> String {
    let mut text = String::new();
    // Writing into a string does not fail.
    let _ = write_scenario(&mut text, observed, costs, replicas);
    text
}

fn write_scenario(
    text: &mut String,
    observed: &Observed,
    costs: &Costs,
    replicas: &Layout,
) -> std::fmt::Result {
    let all = observed.usage_from(None);
    let requests = (all.reads + all.updates).max(1) as f64;
    let mut clients = 0;
    for (site, name) in observed.sites.iter().enumerate() {
        let usage = observed.usage_from(Some(site));
        let share = (usage.reads + usage.updates) as f64 / requests;
        let per_server = clients_per_server(observed, site, (share * CLIENTS).ceil() as u64);
        clients += per_server.iter().sum::<u64>();
        let servers = per_server.len();
        let per_server: Vec<String> = per_server.iter().map(u64::to_string).collect();
        writeln!(text, "[site.s{site}] # {}", printable(name))?;
        writeln!(
            text,
            "servers = {servers}\nclients = [{}]",
            per_server.join(", ")
        )?;
    }
    let sites = observed.sites.len();
    let lan_ms = (0..sites).map(|site| observed.round_trip(site, site));
    let lan_ms = lan_ms.fold(f64::INFINITY, f64::min) / 2.0;
    writeln!(text, "[link.lan]\nlatency_ms = {lan_ms:.3}")?;
    for a in 0..sites {
        for b in a + 1..sites {
            let latency = observed.round_trip(a, b) / 2.0;
            writeln!(
                text,
                "[link.s{a}-s{b}]\nlatency_ms = {latency:.3}\nmbit = 1000"
            )?;
        }
    }
    let cores = observed.nodes.iter().map(|node| node.cores).min();
    writeln!(text, "[server]\ncores = {}", cores.unwrap_or(2).min(1_024))?;
    write!(text, "{costs}")?;

    let per_second = (requests / observed.seconds).max(PER_SECOND_MIN);
    let operations = ((all.keys + all.operations) as f64 / requests).round();
    let across = [
        (
            "across_shards",
            observed.traffic(|it| it.updates_across_shards),
            all.updates,
        ),
        (
            "reads_across_shards",
            observed.traffic(|it| it.reads_across_shards),
            all.reads,
        ),
    ];
    let spans_shards = across.iter().any(|(_, spanning, _)| *spanning > 0);
    let operations = operations.clamp(if spans_shards { 2.0 } else { 1.0 }, 1_000.0);
    // A transaction is read-only only if all of its operations are reads.
    let reads = (all.reads as f64 / requests).powf(1.0 / operations);
    let value = (all.written_bytes / all.writes.max(1)).clamp(1, 1 << 20);
    // A request's limit has to leave space for the keys.
    let value = value.min(TRANSACTION_BYTES_MAX as u64 / operations as u64 - 100);
    let shards = sample(&replicas.shards);
    writeln!(
        text,
        "[load]\narrivals = \"open\"\nevery_ms = {:.3}\noperations = {operations}\nreads = {reads:.4}\nvalue_bytes = {value}\nshards = {}",
        1e3 * clients as f64 / per_second,
        shards.len(),
    )?;
    if observed.is_http() {
        writeln!(text, "protocol = \"http\"")?;
    }
    // Objects that are chosen in any shard may still all be in one.
    let spread = 1.0 - (shards.len() as f64).powf(1.0 - operations);
    for (key, spanning, count) in across.into_iter().filter(|_| spans_shards) {
        let share = spanning as f64 / count.max(1) as f64 / spread;
        writeln!(text, "{key} = {:.4}", share.min(1.0))?;
    }
    let anywhere = all.reads_anywhere * 2 > all.reads;
    let placement = shards.iter().map(|replicas| {
        let names: Vec<String> = replicas
            .iter()
            .map(|node| server(observed, *node))
            .collect();
        format!("\"{}\"", names.join(" "))
    });
    let placement: Vec<String> = placement.collect();
    writeln!(
        text,
        "[replication]\nalgorithm = \"{}\"\ncopies = {}\nreads_at = \"{}\"\nforward = \"{}\"\nplacement = [{}]",
        if replicas.in_sync { "in_sync" } else { "lazy" },
        shards.first().map_or(1, |replicas| replicas.len()),
        if anywhere { "any" } else { "primary" },
        replicas.forward,
        placement.join(", "),
    )?;
    if observed.is_forwarded() {
        writeln!(text, "updates = \"forward\"")?;
    }
    // A `lazy` namespace's value may exceed its number of replicas. The advice to change the mode lowers it too.
    let fewest = shards
        .iter()
        .map(|replicas| replicas.len())
        .min()
        .unwrap_or(1);
    let min_in_sync = fewest.min(observed.policy.min_in_sync as usize);
    if min_in_sync > 0 {
        writeln!(text, "min_in_sync = {min_in_sync}")?;
    }
    let transactions = (per_second * SECONDS).clamp(1_500.0, 20_000.0) / clients as f64;
    writeln!(text, "[run]\ntransactions = {}", transactions.ceil())
}

/// Divides a site's clients among its nodes. Clients that do not route go to the nodes that received their requests.
fn clients_per_server(observed: &Observed, site: usize, clients: u64) -> Vec<u64> {
    let nodes = (0..observed.nodes.len()).filter(|node| observed.nodes[*node].site == site);
    let mut weights = Vec::from_iter(nodes.map(|node| observed.received_at(node)));
    if !observed.is_forwarded() || weights.iter().all(|weight| *weight == 0) {
        weights.fill(1);
    }
    let (total, mut sum) = (weights.iter().sum::<u64>(), 0);
    let each = weights.iter().map(|weight| {
        sum += weight;
        clients * sum / total - clients * (sum - weight) / total
    });
    each.collect()
}

fn sample(shards: &[Vec<usize>]) -> Vec<&Vec<usize>> {
    let count = shards.len().min(SHARDS_MAX);
    (0..count)
        .map(|index| &shards[index * shards.len() / count])
        .collect()
}

/// Returns the node's name in the scenario.
fn server(observed: &Observed, node: usize) -> String {
    let site = observed.nodes[node].site;
    let earlier = observed.nodes[..node]
        .iter()
        .filter(|other| other.site == site);
    format!("s{site}-{}", earlier.count() + 1)
}

/// Removes control characters, so that the name fits into a one-line comment.
fn printable(name: &str) -> String {
    name.chars().filter(|c| !c.is_control()).collect()
}
