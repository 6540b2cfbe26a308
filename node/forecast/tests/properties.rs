//! Checks properties on random deployments: no resource carries more than its capacity, and better hardware never gives
//! a clearly worse result.
//!
//! `FORECAST_CASES` sets the number of deployments for each property, and `FORECAST_FIRST_SEED` the seed of the first.

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

use std::collections::BTreeMap;
use understudy_forecast::dice::SeededRng;
use understudy_forecast::result::Response;
use understudy_forecast::scenario::{MachineSharing, Updates};
use understudy_forecast::{Forecast, Placement, Scenario};

/// The approximate number of transactions in one run.
const TRANSACTIONS: u64 = 1_500;
/// A result is clearly worse if it is worse by this factor.
const CLEARLY: f64 = 1.25;

/// Runs `check` for each seed, and fails with the faults that it returns.
fn for_each_seed(cases: u64, check: impl Fn(&mut SeededRng) -> Option<String>) {
    let number = |name: &str| Some(std::env::var(name).ok()?.parse::<u64>().expect(name));
    let first = number("FORECAST_FIRST_SEED").unwrap_or(0);
    let seeds = first..first + number("FORECAST_CASES").unwrap_or(cases);
    let faults = Vec::from_iter(seeds.filter_map(|seed| {
        let fault = check(&mut SeededRng::new(seed, 0_u64, 0))?;
        Some(format!("seed {seed}: {fault}"))
    }));
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

/// A scenario as a map from dotted keys to values.
#[derive(Clone, Default)]
struct Deployment(BTreeMap<String, String>);

impl Deployment {
    fn set(&mut self, key: &str, value: impl std::fmt::Debug) {
        self.0.insert(key.to_string(), format!("{value:?}"));
    }

    fn text(&self) -> String {
        let lines = self.0.iter();
        String::from_iter(lines.map(|(key, value)| format!("{key} = {value}\n")))
    }

    fn scenario(&self) -> Scenario {
        let scenarios = Scenario::read("random", &self.text());
        scenarios
            .unwrap_or_else(|errors| panic!("{errors}\n{}", self.text()))
            .remove(0)
    }
}

/// The keys that describe hardware, each with a good value and the worst one. A deployment has a few keys far from the good
/// value, so that every kind of resource is sometimes the bottleneck.
const HARDWARE: &[(&str, f64, f64)] = &[
    ("costs.turn_us", 5.0, 200.0),
    ("costs.wake_us", 1.0, 200.0),
    ("costs.message_us", 2.0, 200.0),
    ("costs.operation_us", 1.0, 2_000.0),
    ("costs.record_us", 5.0, 500.0),
    ("costs.http_us", 2.0, 200.0),
    ("costs.item_us", 1.0, 100.0),
    ("costs.commit_us", 5.0, 200.0),
    ("costs.sync_cpu_us", 20.0, 500.0),
    ("costs.byte_ns", 0.5, 50.0),
    ("costs.client_us", 5.0, 500.0),
    ("costs.sync_ms", 0.05, 10.0),
    ("costs.disk_mbyte", 2_000.0, 0.5),
    ("costs.read_ms", 0.01, 3.0),
    ("costs.write_ms", 0.001, 1.0),
    ("link.lan.mbit", 10_000.0, 1.0),
    ("link.lan.latency_ms", 0.02, 2.0),
    ("link.clients.mbit", 10_000.0, 1.0),
    ("link.clients.latency_ms", 0.02, 2.0),
    ("link.wan.mbit", 10_000.0, 1.0),
    ("link.wan.latency_ms", 0.2, 30.0),
];

/// Returns a deployment whose closed-loop clients send as fast as the servers respond.
fn random(rng: &mut SeededRng) -> Deployment {
    let mut it = Deployment::default();
    let (mut servers, mut clients) = (0, 0);
    for site in &["a", "b", "c"][..*rng.pick(&[1, 1, 2, 3])] {
        let (count, each) = (rng.between(1, 4), *rng.pick(&[1, 4, 12]));
        it.set(&format!("site.{site}.servers"), count);
        it.set(&format!("site.{site}.clients"), each);
        (servers, clients) = (servers + count, clients + count * each);
    }
    for (key, good, worst) in HARDWARE {
        let badness = rng.fraction().powi(5);
        it.set(key, good * (worst / good).powf(badness));
    }
    it.set("server.cores", rng.pick(&[1, 2, 2, 4, 8]));
    it.set(
        "server.shares_machine",
        rng.pick(&["none", "none", "site", "servers", "all"]),
    );
    it.set("server.cache_objects", rng.pick(&[0, 100, 1_000, 1_000]));
    let algorithm = *rng.pick(&[
        "lazy",
        "lazy",
        "in_sync",
        "in_sync",
        "lazy_primary",
        "eager_primary",
    ]);
    let operations = *rng.pick(&[1, 1, 2, 4]);
    if algorithm == "in_sync" && operations > 1 {
        it.set("load.across_shards", rng.pick(&[0.0, 0.3, 1.0]));
    }
    it.set("load.operations", operations);
    it.set("load.every_ms", 0);
    it.set("load.objects", 1_000);
    it.set("load.shards", rng.pick(&[1, 2, 4, 10]));
    it.set("load.reads", rng.pick(&[0.0, 0.0, 0.5, 0.9, 1.0]));
    it.set("load.value_bytes", rng.pick(&[10, 500, 5_000]));
    it.set("load.protocol", rng.pick(&["grpc", "http"]));
    it.set("replication.algorithm", algorithm);
    it.set("replication.copies", rng.between(1, servers.min(3)));
    it.set("replication.primaries", rng.pick(&["spread", "a"]));
    it.set("run.transactions", TRANSACTIONS.div_ceil(clients));
    it
}

/// The reads and the updates that the clients of one site complete in a second.
type Rates = [f64; 2];

/// Returns the resource that needs the largest share of its capacity for these rates, and that share. The computation uses
/// none of the simulation's own accounts. It is a lower bound, because it counts only operations and the bytes of values.
fn busiest(scenario: &Scenario, rates: &[Rates], all_replicas: bool) -> (String, f64) {
    let (load, costs, placement) = (&scenario.load, &scenario.costs, Placement::new(scenario));
    let sites = scenario.site_of_servers();
    let mut demands = BTreeMap::<String, f64>::new();
    let mut add = |resource: String, seconds: f64| *demands.entry(resource).or_default() += seconds;
    let machine = |server: usize| match scenario.server.shares_machine {
        MachineSharing::None => server,
        MachineSharing::Site => sites[server],
        MachineSharing::Servers | MachineSharing::All => 0,
    };
    // An endpoint is a server, or with `true` the clients at its site.
    let path = |(from, from_client): (usize, bool), (to, to_client): (usize, bool)| {
        let (a, b) = (sites[from], sites[to]);
        match (from_client, to_client) {
            _ if a != b => vec![(
                format!("link from site {a} to {b}"),
                scenario.between(a, b).mbit,
            )],
            (true, _) => vec![(format!("link from clients to {to}"), scenario.clients.mbit)],
            (_, true) => vec![(
                format!("link from {from} to clients"),
                scenario.clients.mbit,
            )],
            _ if from == to => Vec::new(),
            _ => Vec::from(
                [format!("link from {from}"), format!("link to {to}")]
                    .map(|it| (it, scenario.lan.mbit)),
            ),
        }
    };
    let operations = load.operations as f64;
    for (site, [reads, updates]) in rates.iter().enumerate() {
        let completed = reads + updates;
        let first_server = sites.partition_point(|other| *other < site);
        // The bytes that the site's clients write and read in each shard.
        let written = updates * operations * (1.0 - load.reads) / load.updates().max(1e-9);
        let [written, read] = [written, (completed * operations - written).max(0.0)]
            .map(|count| count * load.value_bytes as f64 / load.shards as f64);
        for shard in placement.shards() {
            let (primary, executed) = (
                placement.primary(shard).0,
                completed * operations / load.shards as f64,
            );
            let cpu = executed * costs.operation_us / 1e6;
            add(
                format!("processors {}", machine(primary)),
                cpu / scenario.server.cores as f64,
            );
            add(format!("thread of shard {}", shard.0), cpu);
            let (clients, server) = ((first_server, true), (primary, false));
            let mut flows = Vec::new();
            // Within a site, the links of a forwarded request depend on how far each client has got.
            if scenario.replication.updates == Updates::Direct || sites[primary] != site {
                flows.extend([
                    (path(clients, server), written),
                    (path(server, clients), read),
                ]);
            }
            let replicas = placement.copies(shard);
            for replica in &replicas[..if all_replicas { replicas.len() } else { 1 }] {
                add(
                    format!("disk {}", machine(replica.0)),
                    written / 1e6 / costs.disk_mbyte,
                );
                flows.push((path(server, (replica.0, false)), written));
            }
            for (links, bytes) in flows {
                for (link, mbit) in links {
                    add(link, bytes * 8.0 / 1e6 / mbit);
                }
            }
        }
    }
    let busiest = demands.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
    busiest.expect("there is a shard")
}

/// Returns a fault if the share exceeds 1 by more than the random mix of transactions explains.
fn check_share(deployment: &Deployment, (resource, share): (String, f64)) -> Option<String> {
    let load = deployment.scenario().load;
    let writes = if load.reads < 1.0 {
        1.0 - load.reads
    } else {
        1.0
    };
    let rarest = TRANSACTIONS as f64 * writes / load.shards as f64;
    let text = deployment.text();
    (share > 1.02 + 3.0 / rarest.sqrt())
        .then(|| format!("{resource} carries {share:.2} times its capacity in\n{text}"))
}

#[test]
fn no_resource_carries_more_than_its_capacity() {
    for_each_seed(100, |rng| {
        let mut deployment = random(rng);
        // All work for the counted transactions then lies within the measured time.
        deployment.set("run.warm_up", 0);
        let scenario = deployment.scenario();
        let forecast = scenario.sample();
        let rate = |times: &Option<Response>| {
            times
                .iter()
                .map(|it| it.count as f64 / forecast.seconds)
                .sum()
        };
        let rates = Vec::from_iter(
            forecast
                .sites
                .iter()
                .map(|it| [rate(&it.reads), rate(&it.updates)]),
        );
        // In a short run, lazy replicas may fall behind.
        let is_eager = scenario.replication.algorithm.eager;
        let machines = match scenario.server.shares_machine {
            MachineSharing::None => scenario.servers(),
            MachineSharing::Site => scenario.sites.len(),
            MachineSharing::Servers => 2,
            MachineSharing::All => 1,
        };
        let cpu = forecast.cpu_us.values().sum::<f64>() / 1e6 * forecast.transactions_per_s;
        let cpu = (
            "all processors".to_string(),
            cpu / (machines as u64 * scenario.server.cores) as f64,
        );
        let mut shares = [busiest(&scenario, &rates, is_eager), cpu].into_iter();
        shares.find_map(|share| check_share(&deployment, share))
    });
}

#[test]
fn the_throughput_under_overload_fits_all_resources() {
    for_each_seed(4, |rng| {
        let mut deployment = random(rng);
        let scenario = deployment.scenario();
        let clients = Vec::from_iter(
            scenario
                .sites
                .iter()
                .map(|it| it.clients.iter().sum::<u64>() as f64),
        );
        let all_clients: f64 = clients.iter().sum();
        let updates = scenario.load.updates();
        let rates = |per_s: f64| {
            let sites = clients.iter().map(|count| per_s * count / all_clients);
            Vec::from_iter(sites.map(|rate| [rate * (1.0 - updates), rate * updates]))
        };
        let capacity = 1.0 / busiest(&scenario, &rates(1.0), true).1;
        let offered = rng.pick(&[1.5, 6.0]) * capacity.min(scenario.sample().transactions_per_s);
        deployment.set("load.arrivals", "open");
        deployment.set("load.every_ms", 1e3 * all_clients / offered);
        let sustained = deployment.scenario().forecast().transactions_per_s;
        check_share(&deployment, busiest(&scenario, &rates(sustained), true))
    });
}

/// Forecasts `in_sync` updates of three servers on one machine with one core.
fn on_one_machine(rest: &str) -> Forecast {
    let text = format!(
        "site.a = {{ servers = 3, clients = 4 }}\nreplication.algorithm = \"in_sync\"\nload.reads = 0
        server = {{ cores = 1, shares_machine = \"servers\" }}\n{rest}"
    );
    Scenario::read("one machine", &text).unwrap()[0].forecast()
}

#[test]
fn a_shared_disk_is_busy_with_the_bytes_of_all_its_servers() {
    let forecast =
        on_one_machine("load.every_ms = 0\nload.value_bytes = 10_000\ncosts.disk_mbyte = 10");
    let busiest = forecast.busiest();
    assert!(
        busiest.name.starts_with("disk") && busiest.busy > 0.9,
        "{busiest:?}"
    );
}

#[test]
fn background_work_counts_towards_an_overload() {
    // An update takes 7.4 times `record_us`, so the limit is 135 a second.
    let forecast = on_one_machine("load.updates_per_s = 180\ncosts.record_us = 1_000");
    assert!(
        forecast.overloaded.is_some() && forecast.transactions_per_s < 150.0,
        "{}",
        forecast.transactions_per_s
    );
}

/// Returns whether no mean response time has grown by more than it takes to pass a request and its response to another thread,
/// at the server and at the client. A machine with more cores has more threads.
fn only_wakes_threads(before: &Forecast, after: &Forecast) -> bool {
    let waking_ms = 4.0 * (before.costs.turn_us + before.costs.wake_us) / 1e3;
    let means = |forecast: &Forecast| {
        let times = forecast
            .sites
            .iter()
            .flat_map(|it| [&it.reads, &it.updates]);
        Vec::from_iter(times.map(|it| it.as_ref().map(|times| times.mean_ms)))
    };
    let mut pairs = means(before).into_iter().zip(means(after));
    pairs.all(|(old, new)| old.zip(new).is_none_or(|(old, new)| new <= old + waking_ms))
}

#[test]
fn no_faster_disk_lowers_the_throughput_of_a_mixed_load() {
    for (clients, reads) in [(20, 0.9), (3, 0.0)] {
        let rates = [0.05, 0.1, 0.2, 0.28, 0.35, 0.5, 1.0].map(|sync_ms| {
            let text = format!(
                "site.a = {{ servers = 3, clients = {clients} }}\nload = {{ every_ms = 0, reads = {reads:?} }}
                costs.sync_ms = {sync_ms:?}\nrun.transactions = 200"
            );
            Scenario::read("disks", &text).unwrap()[0].sample().transactions_per_s
        });
        for (index, rate) in rates.iter().enumerate() {
            assert!(
                rates[index..].iter().all(|slower| *slower < 1.1 * rate),
                "{rates:?}"
            );
        }
    }
}

#[test]
fn better_hardware_is_never_clearly_worse() {
    for_each_seed(30, |rng| {
        let deployment = random(rng);
        let before = deployment.scenario().sample();
        if before.failed_share > 0.0 {
            // Which transactions meet their deadline is then mostly chance.
            return None;
        }
        let mut improvements = vec![("server.cores", 2.0), ("server.cache_objects", 4.0)];
        for _ in 0..3 {
            let ((key, good, worst), factor) = (rng.pick(HARDWARE), *rng.pick(&[1.5, 3.0, 10.0]));
            improvements.push((*key, if good > worst { factor } else { 1.0 / factor }));
        }
        improvements.into_iter().find_map(|(key, factor)| {
            let (mut better, old) = (deployment.clone(), &deployment.0[key]);
            let new = old.parse::<f64>().expect("it is a number") * factor;
            better.0.insert(key.to_string(), new.to_string());
            let after = better.scenario().sample();
            // Clients without a pause have the mean response time that their throughput implies.
            let (from, to) = (before.transactions_per_s, after.transactions_per_s);
            let is_hand_over = key == "server.cores" && only_wakes_threads(&before, &after);
            (to * CLEARLY < from && !is_hand_over).then(|| {
                format!(
                    "{key} = {new} lowers the throughput from {from:.0} to {to:.0} in\n{}",
                    deployment.text()
                )
            })
        })
    });
}
