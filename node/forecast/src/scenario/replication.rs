//! Parses the table `[replication]`: the algorithm and the placement of replicas.

use super::section::{Choices, Section};
use super::{
    ALGORITHMS, Entry, Forward, Primaries, ReadsAt, Replication, Site, Updates, server_names,
};
use std::collections::BTreeMap;
use understudy_proto::limits::{COPIES_MAX, SHARDS_PER_NAMESPACE_MAX};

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

pub fn replication(table: Section<'_, '_>, sites: &[Site]) -> Replication {
    let algorithm = algorithm(&table);
    let replica_sites = allowed_sites(&table, sites);
    let numbered = sites.iter().enumerate();
    let allowed =
        numbered.filter(|(site, _)| replica_sites.is_empty() || replica_sites.contains(site));
    let servers: usize = allowed.map(|(_, site)| site.clients.len()).sum();
    let servers = servers.max(1) as u64;
    let copies = table.count("copies", 1..=u64::from(COPIES_MAX), servers.min(3));
    if copies > servers {
        let there = match replica_sites.is_empty() {
            true => "there are",
            false => "these sites have",
        };
        let why = format!("{copies} copies need as many servers, and {there} {servers}");
        table.error("copies", why);
    }
    let replication = Replication {
        algorithm,
        copies: if algorithm.copies { copies } else { 1 },
        primaries: primaries(&table, sites, &replica_sites),
        sites: replica_sites,
        placement: placement(&table, sites, copies),
        forward: table.choice("forward", FORWARD, Forward::Components),
        lazy_between_sites: table.flag("lazy_between_sites", false),
        wait_for: table.count("wait_for", 0..=u64::from(COPIES_MAX) - 1, 0),
        reads_at: table.choice("reads_at", READS_AT, ReadsAt::Primary),
        updates: table.choice("updates", UPDATES, Updates::Direct),
        linear: table.choice(
            "interaction",
            &[("constant", false), ("linear", true)],
            false,
        ),
        voting: table.flag("voting", false),
        take_over_ms: table.number("take_over_ms", 0.0..=600_000.0, 1_000.0),
    };
    check(&table, &replication, copies);
    table.finish();
    replication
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

/// Returns the servers of each shard's replicas, the primary first. Some shards may have fewer than `copies`.
fn placement(table: &Section<'_, '_>, sites: &[Site], copies: u64) -> Vec<Vec<usize>> {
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
        if !(1..=copies).contains(&(servers.len() as u64)) {
            let problem =
                format!("expected a server for each shard, and up to {copies}; found {text:?}");
            table.error("placement", problem);
        }
        placement.push(servers);
    }
    placement
}

/// Reports keys that contradict each other or that the algorithm does not support.
fn check(table: &Section<'_, '_>, replication: &Replication, copies: u64) {
    let algorithm = replication.algorithm;
    let reject = |key: &str, why: &str| {
        table.error(key, format!("{} {why}", algorithm.name));
    };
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
            _ if replication.wait_for >= copies => {
                table.error("wait_for", format!("expected less than copies = {copies}"));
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
