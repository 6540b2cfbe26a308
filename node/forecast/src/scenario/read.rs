//! Parses every key of a scenario with its range and default, and checks the constraints between keys.

use super::replication::replication;
use super::section::{Choices, ErrorLog, Section};
use super::{
    Arrivals, CLIENTS_MAX, Choice, Costs, Link, Load, MachineSharing, OBJECTS_MAX, OUTAGES_MAX,
    Outage, Protocol, Run, SERVERS_MAX, SITES_MAX, Scenario, ServerSpec, Site, TRANSACTIONS_MAX,
    TRIAL_TRANSACTIONS_MAX, Want, server_names,
};
use crate::result::FIGURES;
use toml::Spanned;
use toml::de::DeTable;
use understudy_proto::limits::{
    OPS_PER_REQUEST_MAX, REQUEST_BYTES_MAX, SHARDS_PER_NAMESPACE_DEFAULT, SHARDS_PER_NAMESPACE_MAX,
    TRANSACTION_BYTES_MAX, TRANSACTION_SHARDS_MAX, VALUE_BYTES_MAX,
};

/// Names in `[link]` that are not site names.
const LAN: &str = "lan";
const WAN: &str = "wan";
const CLIENTS: &str = "clients";

/// The memory limit for all replicas of one run together.
const MEMORY_MAX: u64 = 8 << 30;
/// The maximum simulated time of one run, a little over eleven days.
const SECONDS_MAX: f64 = 1e6;

const SHARES: &Choices<MachineSharing> = &[
    ("none", MachineSharing::None),
    ("site", MachineSharing::Site),
    ("servers", MachineSharing::Servers),
    ("all", MachineSharing::All),
];
const ARRIVALS: &Choices<Arrivals> = &[
    ("closed", Arrivals::Closed),
    ("open", Arrivals::Open),
    ("steady", Arrivals::Steady),
];
const PROTOCOLS: &Choices<Protocol> = &[("grpc", Protocol::Grpc), ("http", Protocol::Http)];

/// The size of a counter's value, and an upper bound on the size of a key.
const COUNTER_BYTES: u64 = 8;
const KEY_BYTES: u64 = 16;

/// Parses one combination. Returns `None` if an error was recorded.
pub fn read(
    errors: &ErrorLog,
    root: &Spanned<DeTable<'_>>,
    choices: Vec<Choice>,
) -> Option<Scenario> {
    let root = Section::root(errors, root);
    let sites = sites(root.section("site"))?;
    let links = links(root.section("link"), &sites);
    let server = server(root.section("server"));
    let costs = costs(root.section("costs"));
    let load = load(root.section("load"), &sites);
    let replication = replication(root.section("replication"), &sites, &load);
    let outages = outages(root.list("outage"), &sites);
    let run = run(root.section("run"), &sites, &load);
    let want = want(root.section("want"));
    let show = show(&root);
    if replication.algorithm.stores {
        check_memory(&root, &sites, &load, &run, replication.copies);
    }
    root.finish();
    if !errors.is_empty() {
        return None;
    }
    let (lan, clients, wan) = links;
    Some(Scenario {
        choices,
        sites,
        lan,
        clients,
        wan,
        server,
        costs,
        load,
        replication,
        outages,
        run,
        want,
        show,
    })
}

/// Returns `None` if there are too many sites. Nothing else is validated then.
fn sites(table: Section<'_, '_>) -> Option<Vec<Site>> {
    let tables = table.sections();
    if !(1..=SITES_MAX).contains(&tables.len()) {
        table.table_error(format!(
            "expected 1 to {SITES_MAX} sites, such as [site.eu]"
        ));
    }
    if tables.len() > SITES_MAX {
        return None;
    }
    let mut sites = Vec::new();
    for (name, site) in tables {
        let fits = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if name.len() > 40 || name.is_empty() || !name.chars().all(fits) {
            table.error(
                &name,
                "expected a name of up to 40 letters, digits, `-` and `_`",
            );
        }
        if [LAN, WAN, CLIENTS].contains(&name.as_str()) {
            table.error(&name, "this is the name of a link, so no site can have it");
        }
        let servers = site.count("servers", 1..=SERVERS_MAX, 1) as usize;
        let clients = site.counts("clients", servers, 0..=CLIENTS_MAX, 10);
        site.finish();
        sites.push(Site { name, clients });
    }
    let servers: usize = sites.iter().map(|site| site.clients.len()).sum();
    let clients: u64 = sites.iter().flat_map(|site| &site.clients).sum();
    if servers as u64 > SERVERS_MAX {
        table.table_error(format!("{servers} servers; expected at most {SERVERS_MAX}"));
    } else if servers > 0 && !(1..=CLIENTS_MAX).contains(&clients) {
        table.table_error(format!(
            "{clients} clients; expected 1 to {CLIENTS_MAX} over all sites"
        ));
    }
    Some(sites)
}

/// Returns the links within a site, to the clients, and between sites.
fn links(table: Section<'_, '_>, sites: &[Site]) -> (Link, Link, Vec<Vec<Link>>) {
    let lan = link(table.section(LAN), Some(0.1), 1_000.0);
    let clients = table.section(CLIENTS);
    let clients = match clients.is_present() {
        true => link(clients, Some(0.1), 1_000.0),
        false => lan,
    };
    let default = table.section(WAN);
    let default = default.is_present().then(|| link(default, None, 100.0));
    let names: Vec<String> = pairs(sites).map(|(a, b)| pair_name(a, b, sites)).collect();
    let mut wan: Vec<Vec<Option<Link>>> = vec![vec![None; sites.len()]; sites.len()];
    for (name, section) in table.sections() {
        if [LAN, WAN, CLIENTS].contains(&name.as_str()) {
            continue;
        }
        let Some((a, b)) = parse_ends(&name, sites) else {
            let known = names.iter().map(String::as_str);
            table.unknown_table(&name, known.chain([LAN, WAN, CLIENTS]));
            continue;
        };
        wan[a.min(b)][a.max(b)] = Some(link(section, None, 100.0));
    }
    for (a, b) in pairs(sites) {
        if wan[a][b].is_none() && default.is_none() {
            table.error(
                &pair_name(a, b, sites),
                "these sites have no link: add this table, or [link.wan] for all that have none",
            );
        }
    }
    let or_others = |link: Option<Link>| link.or(default).unwrap_or(lan);
    let wan = wan.into_iter();
    let wan = wan.map(|row| row.into_iter().map(or_others).collect());
    (lan, clients, wan.collect())
}

/// Returns the indexes of all pairs of sites.
fn pairs(sites: &[Site]) -> impl Iterator<Item = (usize, usize)> + use<> {
    let count = sites.len();
    (0..count).flat_map(move |a| (a + 1..count).map(move |b| (a, b)))
}

fn pair_name(a: usize, b: usize, sites: &[Site]) -> String {
    format!("{}-{}", sites[a].name, sites[b].name)
}

/// Returns the two sites in a link name such as `eu-us`. A site's name may itself contain `-`.
fn parse_ends(name: &str, sites: &[Site]) -> Option<(usize, usize)> {
    let site = |name: &str| sites.iter().position(|site| site.name == name);
    let parts = name.match_indices('-');
    let mut ends = parts.filter_map(|(at, _)| Some((site(&name[..at])?, site(&name[at + 1..])?)));
    ends.find(|(a, b)| a != b)
}

fn link(table: Section<'_, '_>, latency_ms: Option<f64>, mbit: f64) -> Link {
    let given = table.optional_number("latency_ms", 0.0..=60_000.0);
    if given.is_none() && latency_ms.is_none() && !table.has("latency_ms") {
        table.error(
            "latency_ms",
            "is missing: how long a message takes, one way",
        );
    }
    let mss_bytes = table.count("mss_bytes", 1..=65_495, 1_460);
    let link = Link {
        latency_ms: given.or(latency_ms).unwrap_or_default(),
        jitter_ms: table.number("jitter_ms", 0.0..=60_000.0, 0.0),
        mbit: table.number("mbit", 0.001..=1_000_000.0, mbit),
        packet_bytes: table.count("packet_bytes", 1..=65_495, mss_bytes),
        mss_bytes,
        mtu_bytes: table.count("mtu_bytes", 41..=65_535, (mss_bytes + 40).max(1_500)),
        packet_acks: table.flag("packet_acks", false),
    };
    if link.mss_bytes + 40 > link.mtu_bytes {
        table.error(
            "mss_bytes",
            format!(
                "{} bytes and 40 of headers do not fit into mtu_bytes = {}",
                link.mss_bytes, link.mtu_bytes
            ),
        );
    }
    table.finish();
    link
}

fn server(table: Section<'_, '_>) -> ServerSpec {
    let server = ServerSpec {
        cores: table.count("cores", 1..=1_024, 2),
        shares_machine: table.choice("shares_machine", SHARES, MachineSharing::None),
        full_logs: table.flag("full_logs", true),
        cache_objects: table.optional_count("cache_objects", 0..=OBJECTS_MAX),
    };
    table.finish();
    server
}

/// The defaults are the output of `understudy bench costs`. `tests/benchmarks.rs` checks that they still fit the model.
fn costs(table: Section<'_, '_>) -> Costs {
    let us = 0.0..=1_000_000.0;
    let ms = 0.0..=60_000.0;
    let costs = Costs {
        turn_us: table.number("turn_us", us.clone(), 17.4),
        wake_us: table.number("wake_us", us.clone(), 5.83),
        message_us: table.number("message_us", us.clone(), 7.9),
        http_us: table.number("http_us", us.clone(), 0.796),
        item_us: table.number("item_us", us.clone(), 0.436),
        operation_us: table.number("operation_us", us.clone(), 0.103),
        record_us: table.number("record_us", us.clone(), 2.71),
        commit_us: table.number("commit_us", us.clone(), 6.31),
        byte_ns: table.number("byte_ns", us.clone(), 1.92),
        client_us: table.number("client_us", us.clone(), 8.9),
        sync_ms: table.number("sync_ms", ms.clone(), 0.0868),
        sync_cpu_us: table.number("sync_cpu_us", us, 32.8),
        disk_mbyte: table.number("disk_mbyte", 0.001..=1_000_000.0, 2130.0),
        read_ms: table.number("read_ms", ms.clone(), 0.0448),
        write_ms: table.number("write_ms", ms, 0.0),
    };
    table.finish();
    costs
}

fn load(table: Section<'_, '_>, sites: &[Site]) -> Load {
    let part = 0.0..=1.0;
    let objects = table.count("objects", 1..=OBJECTS_MAX, 10_000);
    let updates_per_s = table.optional_number("updates_per_s", 0.001..=1e9);
    // A closed loop cannot hold a given update rate.
    let arrivals = match updates_per_s {
        Some(_) => Arrivals::Open,
        None => Arrivals::Closed,
    };
    let across_shards = table.number("across_shards", part.clone(), 0.0);
    let mut load = Load {
        every_ms: table.number("every_ms", 0.0..=86_400_000.0, 1_000.0),
        arrivals: table.choice("arrivals", ARRIVALS, arrivals),
        protocol: table.choice("protocol", PROTOCOLS, Protocol::Grpc),
        operations: table.count("operations", 1..=OPS_PER_REQUEST_MAX as u64, 1),
        across_shards,
        reads_across_shards: table.number("reads_across_shards", part.clone(), across_shards),
        counters: table.flag("counters", false),
        reads: table.number("reads", part.clone(), 0.8),
        same_mix: table.flag("same_mix", false),
        value_bytes: table.count("value_bytes", 0..=VALUE_BYTES_MAX as u64, 256),
        objects,
        shards: table.count(
            "shards",
            1..=u64::from(SHARDS_PER_NAMESPACE_MAX),
            objects.min(SHARDS_PER_NAMESPACE_DEFAULT.into()),
        ),
        skew: table.number("skew", 0.0..=10.0, 0.0),
        local: table.number("local", part, 0.0),
        timeout_ms: table.number("patience_ms", 1.0..=60_000.0, 1_000.0),
    };
    if let Some(updates_per_s) = updates_per_s {
        let clients: u64 = sites.iter().flat_map(|site| &site.clients).sum();
        let updates = clients as f64 * load.updates();
        if table.has("every_ms") {
            table.error(
                "updates_per_s",
                "every_ms already says how much the clients send",
            );
        } else if load.arrivals == Arrivals::Closed {
            let why =
                "with arrivals = \"closed\" it depends on the answers: use \"open\" or \"steady\"";
            table.error("updates_per_s", why);
        } else if updates == 0.0 {
            table.error("updates_per_s", "this load has no writes");
        } else {
            load.every_ms = updates * 1e3 / updates_per_s;
        }
    }
    if load.counters {
        load.value_bytes = COUNTER_BYTES;
        if table.has("value_bytes") {
            table.error("value_bytes", "counters have a fixed size");
        }
    }
    if load.shards > load.objects {
        table.error("shards", "there are more of them than objects");
    }
    if load.arrivals != Arrivals::Closed && load.every_ms <= 0.0 {
        table.error(
            "every_ms",
            "expected more than 0 unless arrivals = \"closed\"",
        );
    }
    if load.operations * load.value_bytes > REQUEST_BYTES_MAX as u64 {
        table.error("value_bytes", "a transaction may write 4 MiB at most");
    }
    if load.spans_shards() {
        check_across_shards(&table, &load);
    }
    table.finish();
    load
}

fn check_across_shards(table: &Section<'_, '_>, load: &Load) {
    // So the limit on operations also bounds the shards of a transaction.
    const { assert!(OPS_PER_REQUEST_MAX <= TRANSACTION_SHARDS_MAX) };
    if load.operations < 2 {
        table.error("across_shards", "needs `operations` of at least 2");
    }
    if load.operations * (KEY_BYTES + load.value_bytes) > TRANSACTION_BYTES_MAX as u64 {
        let why = format!("such a transaction may have {TRANSACTION_BYTES_MAX} bytes at most");
        table.error("across_shards", why);
    }
}

fn outages(mut list: Vec<Section<'_, '_>>, sites: &[Site]) -> Vec<Outage> {
    if let Some(first) = list.get(OUTAGES_MAX) {
        first.table_error(format!("expected at most {OUTAGES_MAX} outages"));
        list.truncate(OUTAGES_MAX);
    }
    let names = server_names(sites);
    let mut outages: Vec<Outage> = Vec::new();
    for table in list {
        let server = table.text("server");
        if server.is_none() && !table.has("server") {
            table.error("server", "is missing: which one, such as \"eu-1\"");
        }
        let number = server.and_then(|server| {
            let number = names.iter().position(|name| *name == server);
            if number.is_none() {
                table.invalid_choice("server", &server, names.iter().map(String::as_str));
            }
            number
        });
        let outage = Outage {
            server: number.unwrap_or_default(),
            at_s: table.number("at_s", 0.0..=86_400.0, 10.0),
            for_s: table.number("for_s", 0.001..=86_400.0, 30.0),
        };
        let end_s = |outage: &Outage| outage.at_s + outage.for_s;
        let overlaps = |other: &Outage| outage.at_s <= end_s(other) && other.at_s <= end_s(&outage);
        if number.is_some() && outages.iter().any(overlaps) {
            table.error("at_s", "two outages at a time cannot be forecast");
        }
        table.finish();
        outages.push(outage);
    }
    outages
}

/// Checks that the replicas' objects and per-request entries fit into memory, for algorithms that store them.
fn check_memory(root: &Section<'_, '_>, sites: &[Site], load: &Load, run: &Run, replicas: u64) {
    let clients: u64 = sites.iter().flat_map(|site| &site.clients).sum();
    let transactions = clients.saturating_mul(run.transactions);
    let written = transactions.saturating_mul(load.operations);
    let objects = load
        .objects
        .min(written)
        .saturating_mul(load.value_bytes + 300);
    let entries = transactions.saturating_mul(200);
    let bytes = objects.saturating_add(entries).saturating_mul(replicas);
    if bytes > MEMORY_MAX {
        root.error(
            "load",
            format!(
                "the copies may take {} GiB of memory, and {} are the limit: use fewer objects, smaller values or fewer transactions",
                bytes >> 30,
                MEMORY_MAX >> 30
            ),
        );
    }
}

fn run(table: Section<'_, '_>, sites: &[Site], load: &Load) -> Run {
    let clients: u64 = sites.iter().flat_map(|site| &site.clients).sum();
    let run = Run {
        transactions: table.count("transactions", 1..=TRANSACTIONS_MAX, 100),
        warm_up: table.number("warm_up", 0.0..=0.9, 0.1),
        within: table.optional_number("within", 0.001..=1.0),
        runs_max: table.count("runs_max", 2..=1_000, 50),
        seed: table.count("seed", 0..=i64::MAX as u64, 1),
        trial_transactions_max: TRIAL_TRANSACTIONS_MAX,
    };
    if run.transactions.saturating_mul(clients) > TRANSACTIONS_MAX {
        table.error(
            "transactions",
            format!("{clients} clients make more than {TRANSACTIONS_MAX} in one run"),
        );
    }
    let lasts_s = run.transactions as f64 * load.every_ms / 1e3;
    if lasts_s > SECONDS_MAX {
        table.error(
            "transactions",
            format!("this load lasts {lasts_s:.0} s, and {SECONDS_MAX} are the limit"),
        );
    }
    table.finish();
    run
}

fn want(table: Section<'_, '_>) -> Want {
    let bound = |name: &'static str| Some((name, table.optional_number(name, 0.0..=1e12)?));
    let bounds = FIGURES
        .iter()
        .filter_map(|figure| bound(figure.name))
        .collect();
    table.finish();
    Want { bounds }
}

/// Parses `show`, the columns that replace the default ones.
fn show(root: &Section<'_, '_>) -> Vec<&'static str> {
    let mut columns = Vec::new();
    for name in root.texts("show").unwrap_or_default() {
        match FIGURES.iter().find(|figure| figure.name == name) {
            Some(figure) if !columns.contains(&figure.name) => columns.push(figure.name),
            Some(_) => root.error("show", format!("{name} is listed twice")),
            None => root.invalid_choice("show", &name, FIGURES.iter().map(|figure| figure.name)),
        }
    }
    columns
}
