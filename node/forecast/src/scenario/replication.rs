//! Parses the table `[replication]`: the algorithm and the placement of replicas.

use super::section::{Choices, Section};
use super::{
    ALGORITHMS, Entry, Forward, Kind, Load, Primaries, Protocol, ReadsAt, Replication, Site,
    Updates, server_names,
};
use crate::defaults;
use std::collections::BTreeMap;
use understudy_proto::limits::{COPIES_MAX, SHARDS_PER_NAMESPACE_MAX};
use understudy_protocol::policy::ReplicationFormat;
use understudy_protocol::tables::{NamespaceSettings, Refusal, ReplicationMode};

const READS_AT: &Choices<ReadsAt> = &[("primary", ReadsAt::Primary), ("any", ReadsAt::Any)];
const UPDATES: &Choices<Updates> = &[
    ("direct", Updates::Direct),
    ("forward", Updates::Forward),
    ("reject", Updates::Reject),
];
const FORWARD: &Choices<Forward> = &[
    ("components", Forward::Components),
    ("operation", Forward::Operation),
    ("object", Forward::Object),
];

pub fn replication(table: Section<'_, '_>, sites: &[Site], load: &Load) -> Replication {
    let algorithm = algorithm(&table);
    let replica_sites = allowed_sites(&table, sites);
    let numbered = sites.iter().enumerate();
    let allowed =
        numbered.filter(|(site, _)| replica_sites.is_empty() || replica_sites.contains(site));
    let servers: usize = allowed.map(|(_, site)| site.clients.len()).sum();
    let servers = servers.max(1) as u64;
    let usual = NamespaceSettings::default();
    let counts = 1..=u64::from(COPIES_MAX);
    let copies = table.count("copies", counts.clone(), servers.min(usual.copies.into()));
    if copies > servers {
        let there = match replica_sites.is_empty() {
            true => "there are",
            false => "these sites have",
        };
        let why = format!("{copies} copies need as many servers, and {there} {servers}");
        table.error("copies", why);
    }
    let usual_forward = match usual.replication_format {
        ReplicationFormat::Components => Forward::Components,
        ReplicationFormat::Operation => Forward::Operation,
        ReplicationFormat::Object => Forward::Object,
    };
    // An HTTP client does not know the primaries.
    let usual_updates = match load.protocol {
        Protocol::Grpc => Updates::Direct,
        Protocol::Http => Updates::Forward,
    };
    let down_after_ms = defaults::down_after().as_millis() as f64;
    let mut replication = Replication {
        algorithm,
        copies: if algorithm.copies { copies } else { 1 },
        primaries: primaries(&table, sites, &replica_sites),
        sites: replica_sites,
        placement: placement(&table, sites, copies),
        forward: table.choice("forward", FORWARD, usual_forward),
        min_in_sync: table.count("min_in_sync", counts, usual.min_in_sync.into()),
        transactions: load.spans_shards(),
        lazy_between_sites: table.flag("lazy_between_sites", false),
        wait_for: table.count("wait_for", 0..=u64::from(COPIES_MAX) - 1, 0),
        reads_at: table.choice("reads_at", READS_AT, ReadsAt::Primary),
        updates: table.choice("updates", UPDATES, usual_updates),
        linear: table.choice(
            "interaction",
            &[("constant", false), ("linear", true)],
            false,
        ),
        voting: table.flag("voting", false),
        take_over_ms: table.number("take_over_ms", 0.0..=600_000.0, down_after_ms),
        notes: Vec::new(),
    };
    if algorithm.kind == Kind::InSync {
        fit_min_in_sync(&table, &mut replication);
    }
    check(&table, &replication, copies);
    table.finish();
    replication
}

impl Replication {
    /// Returns the settings of the namespace that `lazy` and `in_sync` simulate.
    pub(crate) fn namespace(&self) -> NamespaceSettings {
        NamespaceSettings {
            copies: self.copies as u32,
            mode: match self.algorithm.kind {
                Kind::InSync => ReplicationMode::InSync,
                _ => ReplicationMode::Lazy,
            },
            min_in_sync: self.min_in_sync as u32,
            transactions: self.transactions,
            replication_format: match self.forward {
                Forward::Components => ReplicationFormat::Components,
                Forward::Operation => ReplicationFormat::Operation,
                Forward::Object => ReplicationFormat::Object,
            },
            ..NamespaceSettings::default()
        }
    }
}

/// Handles a `min_in_sync` that some shard can never reach. The default is lowered with a note, and a value from the
/// file is an error.
fn fit_min_in_sync(table: &Section<'_, '_>, replication: &mut Replication) {
    let fewest = replication.placement.iter().map(Vec::len).min();
    let (most, why) = match fewest {
        _ if replication.lazy_between_sites => {
            let note = "lazy_between_sites exists only in forecasts: a real in_sync namespace waits for its copies at all sites";
            replication.notes.push(note.to_string());
            (1, "`lazy_between_sites` can leave a primary alone")
        }
        Some(fewest) => (fewest.max(1) as u64, "`placement` has such a shard"),
        None => (replication.copies, "there are no more copies"),
    };
    let wanted = replication.min_in_sync;
    if wanted <= most {
        return;
    }
    if !table.has("min_in_sync") {
        replication.min_in_sync = most;
        replication.notes.push(format!(
            "this forecast uses min_in_sync = {most}, as {why}: a real namespace needs `--min-in-sync {most}`, and its default is {wanted}"
        ));
    } else if wanted <= replication.copies {
        // `check` reports a value above `copies`, in the product's words.
        table.error("min_in_sync", format!("expected at most {most}, as {why}"));
    }
}

fn algorithm(table: &Section<'_, '_>) -> &'static Entry {
    let Some(name) = table.text("algorithm") else {
        return &ALGORITHMS[0];
    };
    let named = ALGORITHMS.iter().find(|entry| entry.name == name);
    named.unwrap_or_else(|| {
        let names = ALGORITHMS.iter().map(|entry| entry.name);
        table.invalid_choice("algorithm", &name, names);
        &ALGORITHMS[0]
    })
}

/// Returns the indexes of the sites that may host replicas. Empty means all sites.
fn allowed_sites(table: &Section<'_, '_>, sites: &[Site]) -> Vec<usize> {
    let mut allowed = Vec::new();
    for name in table.texts("sites").unwrap_or_default() {
        match sites.iter().position(|site| site.name == name) {
            Some(site) => allowed.push(site),
            None => {
                let names = sites.iter().map(|site| site.name.as_str());
                table.invalid_choice("sites", &name, names);
            }
        }
    }
    allowed
}

fn primaries(table: &Section<'_, '_>, sites: &[Site], allowed: &[usize]) -> Primaries {
    let mut choices = vec![
        ("spread", Primaries::Spread),
        ("near_writers", Primaries::NearWriters),
    ];
    let names = sites.iter().enumerate();
    choices.extend(names.map(|(number, site)| (site.name.as_str(), Primaries::Site(number))));
    let primaries = table.choice("primaries", &choices, Primaries::Spread);
    if let Primaries::Site(site) = primaries
        && !allowed.is_empty()
        && !allowed.contains(&site)
    {
        table.error("primaries", "`sites` allows no copy at this site");
    }
    primaries
}

/// Returns the servers of each shard's replicas, the primary first. Some shards may have fewer than `replicas`.
fn placement(table: &Section<'_, '_>, sites: &[Site], replicas: u64) -> Vec<Vec<usize>> {
    let Some(texts) = table.texts("placement") else {
        return Vec::new();
    };
    for key in ["primaries", "sites"] {
        if table.has(key) {
            table.error(key, "`placement` says already where the copies are");
        }
    }
    if texts.is_empty() || texts.len() > SHARDS_PER_NAMESPACE_MAX as usize {
        let most = SHARDS_PER_NAMESPACE_MAX;
        table.error("placement", format!("expected 1 to {most} shards"));
        return Vec::new();
    }
    let names = server_names(sites);
    let numbers = names.iter().zip(0..);
    let numbers: BTreeMap<&str, usize> = numbers
        .map(|(name, number)| (name.as_str(), number))
        .collect();
    let mut placement = Vec::new();
    for text in texts {
        let mut servers = Vec::new();
        for name in text.split_whitespace() {
            match numbers.get(name) {
                Some(server) if !servers.contains(server) => servers.push(*server),
                Some(_) => table.error("placement", format!("{text:?} names {name} twice")),
                None => {
                    let names = names.iter().map(String::as_str);
                    table.invalid_choice("placement", name, names);
                }
            }
        }
        if !(1..=replicas).contains(&(servers.len() as u64)) {
            let problem =
                format!("expected a server for each shard, and up to {replicas}; found {text:?}");
            table.error("placement", problem);
        }
        placement.push(servers);
    }
    placement
}

/// Reports keys that contradict each other or that the algorithm does not support.
fn check(table: &Section<'_, '_>, replication: &Replication, replicas: u64) {
    let algorithm = replication.algorithm;
    let reject = |key: &str, why: &str| {
        table.error(key, format!("{} {why}", algorithm.name));
    };
    match defaults::check_namespace(replication.namespace()) {
        _ if replication.transactions && !algorithm.stores => {
            let why =
                "is a model without transactions across shards: `load.across_shards` needs in_sync";
            reject("algorithm", why);
        }
        Err(Refusal::Invalid { field, why }) if field == "transactions" => {
            let why = format!("`load.across_shards` needs `--transactions`, which {why}");
            table.error("algorithm", why);
        }
        Err(Refusal::Invalid { field, why }) => table.error(&field, why),
        _ => {}
    }
    if replication.transactions && replication.lazy_between_sites {
        let why =
            "a failover could lose half of a transaction, so `load.across_shards` has to be 0";
        table.error("lazy_between_sites", why);
    }
    if replication.voting && !algorithm.eager_model {
        reject("voting", "commits without a vote");
    }
    if replication.linear && !algorithm.eager_model {
        reject("interaction", "sends the updates of a transaction together");
    }
    if replication.forward != Forward::Components && !algorithm.stores {
        reject("forward", "is a model, which sends what was written");
    }
    if replication.wait_for > 0 && !algorithm.waits {
        reject("wait_for", "does not wait for a number of copies");
    }
    let placed = replication.placement.iter();
    let fewest = placed.map(|servers| servers.len() as u64).min();
    if replication.wait_for > 0 {
        match fewest {
            _ if replication.wait_for >= replicas => {
                table.error(
                    "wait_for",
                    format!("expected less than copies = {replicas}"),
                );
            }
            Some(fewest) if replication.wait_for >= fewest => {
                let why = format!("expected less than {fewest}, as `placement` has such a shard");
                table.error("wait_for", why);
            }
            _ => {}
        }
    }
    if replication.lazy_between_sites && !algorithm.eager {
        reject("lazy_between_sites", "is lazy everywhere already");
    }
    if !replication.placement.is_empty() && !algorithm.copies {
        reject("placement", "copies nothing");
    }
}
