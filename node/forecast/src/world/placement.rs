//! The placement of each shard's replicas and primary on servers, and its changes during an outage.

use crate::ids::{Server, Shard};
use crate::scenario::{Primaries, ReadsAt, Scenario};

#[derive(Debug)]
pub struct Placement {
    /// The site of each server.
    site_of: Vec<usize>,
    up: Vec<bool>,
    /// The one-way latency between each two sites.
    latency_ms: Vec<Vec<f64>>,
    shards: Vec<ShardPlacement>,
    reads_at: ReadsAt,
    lazy_between_sites: bool,
}

#[derive(Debug)]
struct ShardPlacement {
    /// The primary first.
    copies: Vec<Server>,
    /// The replica that was removed because its server is down.
    removed: Option<Server>,
    /// Incremented for each new primary.
    epoch: u64,
    /// Incremented for each change.
    revision: u64,
}

impl Placement {
    pub fn new(scenario: &Scenario) -> Placement {
        let site_of = scenario.site_of_servers();
        let latency = |a: usize, b: usize| match a == b {
            true => scenario.lan.latency_ms,
            false => scenario.between(a, b).latency_ms,
        };
        let sites = scenario.sites.len();
        let latencies = |a: usize| (0..sites).map(|b| latency(a, b)).collect();
        let mut placer = Placer::new(scenario, &site_of);
        let configured = &scenario.replication.placement;
        let mut place = |shard: usize| match configured.is_empty() {
            true => placer.place(Shard(shard)),
            false => configured[shard % configured.len()]
                .iter()
                .copied()
                .map(Server)
                .collect(),
        };
        let shards = (0..scenario.load.shards as usize).map(|shard| ShardPlacement {
            copies: place(shard),
            removed: None,
            epoch: 1,
            revision: 1,
        });
        Placement {
            shards: shards.collect(),
            up: vec![true; site_of.len()],
            latency_ms: (0..sites).map(latencies).collect(),
            site_of,
            reads_at: scenario.replication.reads_at,
            lazy_between_sites: scenario.replication.lazy_between_sites,
        }
    }

    pub fn primary(&self, shard: Shard) -> Server {
        self.shards[shard.0].copies[0]
    }

    /// Returns all replicas, the primary first.
    pub fn copies(&self, shard: Shard) -> &[Server] {
        &self.shards[shard.0].copies
    }

    /// Returns whether an eager (synchronously replicating) algorithm at server `at` must wait for the replica on
    /// `replica` before it responds.
    pub fn is_eager(&self, at: Server, replica: Server) -> bool {
        !self.lazy_between_sites || self.site(at) == self.site(replica)
    }

    pub fn epoch(&self, shard: Shard) -> u64 {
        self.shards[shard.0].epoch
    }

    pub fn revision(&self, shard: Shard) -> u64 {
        self.shards[shard.0].revision
    }

    pub fn reads_at(&self) -> ReadsAt {
        self.reads_at
    }

    pub fn site(&self, server: Server) -> usize {
        self.site_of[server.0]
    }

    pub fn is_up(&self, server: Server) -> bool {
        self.up[server.0]
    }

    pub fn servers(&self) -> usize {
        self.up.len()
    }

    pub fn shards(&self) -> impl Iterator<Item = Shard> + use<> {
        (0..self.shards.len()).map(Shard)
    }

    /// Returns the replica that clients of server `at` read from, preferring replicas that are up.
    pub fn nearest_replica(&self, at: Server, shard: Shard) -> Server {
        let replicas = self.copies(shard);
        if replicas.contains(&at) && self.is_up(at) {
            return at;
        }
        let nearest = replicas.iter().min_by(|a, b| self.compare(at, **a, **b));
        *nearest.expect("a shard has a copy")
    }

    /// Returns the server that the clients of `server` connect to: the nearest other one while it is down.
    pub fn entry_server(&self, server: Server) -> Server {
        if self.is_up(server) {
            return server;
        }
        let others = (0..self.up.len()).map(Server);
        let nearest = others.min_by(|a, b| self.compare(server, *a, *b));
        nearest.expect("there is a server")
    }

    /// Orders servers by their distance from `from`. Servers that are down come last.
    fn compare(&self, from: Server, a: Server, b: Server) -> std::cmp::Ordering {
        let latency = |to: Server| self.latency_ms[self.site(from)][self.site(to)];
        let down = |to: Server| !self.is_up(to);
        let by_latency = latency(a).total_cmp(&latency(b));
        down(a).cmp(&down(b)).then(by_latency).then(a.cmp(&b))
    }

    // ---- outages

    pub fn mark_down(&mut self, server: Server) {
        self.up[server.0] = false;
    }

    /// Removes the server's replicas and promotes successors. Returns the shards whose assignment changed.
    pub fn fail_over(
        &mut self,
        server: Server,
        successor: impl Fn(Shard, &[Server]) -> Server,
    ) -> Vec<Shard> {
        let mut changed = Vec::new();
        for shard in self.shards() {
            let placed = &mut self.shards[shard.0];
            if !placed.copies.contains(&server) || placed.copies.len() == 1 {
                continue;
            }
            let was_primary = placed.copies[0] == server;
            placed.copies.retain(|replica| *replica != server);
            placed.removed = Some(server);
            if was_primary {
                let next = successor(shard, &placed.copies);
                placed.copies.retain(|replica| *replica != next);
                placed.copies.insert(0, next);
                placed.epoch += 1;
            }
            placed.revision += 1;
            changed.push(shard);
        }
        changed
    }

    /// Restores the server's replicas, as secondaries where another replica took over. Returns the shards whose
    /// assignment changed.
    pub fn mark_up(&mut self, server: Server) -> Vec<Shard> {
        self.up[server.0] = true;
        let mut changed = Vec::new();
        for shard in self.shards() {
            let placed = &mut self.shards[shard.0];
            if placed.removed == Some(server) {
                placed.removed = None;
                placed.copies.push(server);
            } else if placed.copies[0] == server {
                // No replica took over, so the restarted primary begins a new epoch.
                placed.epoch += 1;
            } else if !placed.copies.contains(&server) {
                continue;
            }
            placed.revision += 1;
            changed.push(shard);
        }
        changed
    }
}

/// Spreads primaries and replicas as the managers do: over sites first, then over servers.
struct Placer<'s> {
    site_of: &'s [usize],
    /// The servers that may host replicas.
    servers: Vec<usize>,
    sites: usize,
    copies: usize,
    primaries: Primaries,
    /// For each shard the site whose clients write it most.
    homes: Vec<usize>,
    primary_count: Vec<usize>,
    replica_count: Vec<usize>,
}

impl<'s> Placer<'s> {
    fn new(scenario: &Scenario, site_of: &'s [usize]) -> Placer<'s> {
        let sites = &scenario.replication.sites;
        let may_host = |site: usize| sites.is_empty() || sites.contains(&site);
        let servers = site_of.iter().enumerate();
        let servers = servers.filter(|(_, site)| may_host(**site));
        Placer {
            site_of,
            servers: servers.map(|(server, _)| server).collect(),
            sites: scenario.sites.len(),
            copies: scenario.replication.copies as usize,
            primaries: scenario.replication.primaries,
            homes: match scenario.load.local > 0.0 {
                true => homes(scenario),
                false => vec![busiest_site(scenario); scenario.load.shards as usize],
            },
            primary_count: vec![0; site_of.len()],
            replica_count: vec![0; site_of.len()],
        }
    }

    fn place(&mut self, shard: Shard) -> Vec<Server> {
        let site = match self.primaries {
            Primaries::Spread => None,
            Primaries::NearWriters => Some(self.homes[shard.0]),
            Primaries::Site(site) => Some(site),
        };
        let is_at_site = |server: &usize| site.is_none_or(|site| self.site_of[*server] == site);
        let load = |server: &usize| (self.primary_count[*server], self.replica_count[*server]);
        let servers = || self.servers.iter().copied();
        // The writers' site may be excluded from hosting replicas.
        let primary = servers().filter(is_at_site).min_by_key(load);
        let primary = primary.or_else(|| servers().min_by_key(load));
        let primary = primary.expect("each site has a server");
        self.primary_count[primary] += 1;
        self.replica_count[primary] += 1;
        let mut at_site = vec![0; self.sites];
        at_site[self.site_of[primary]] += 1;
        let mut replicas = vec![Server(primary)];
        while replicas.len() < self.copies {
            let unused = self.servers.iter().copied();
            let unused = unused.filter(|each| !replicas.contains(&Server(*each)));
            let order = |each: &usize| (at_site[self.site_of[*each]], self.replica_count[*each]);
            let next = unused.min_by_key(order).expect("there are enough servers");
            self.replica_count[next] += 1;
            at_site[self.site_of[next]] += 1;
            replicas.push(Server(next));
        }
        replicas
    }
}

fn clients_per_site(scenario: &Scenario) -> Vec<u64> {
    let sites = scenario.sites.iter();
    sites.map(|site| site.clients.iter().sum()).collect()
}

fn busiest_site(scenario: &Scenario) -> usize {
    let clients = clients_per_site(scenario);
    let sites = 0..clients.len();
    let busiest = sites.max_by_key(|site| (clients[*site], std::cmp::Reverse(*site)));
    busiest.unwrap_or_default()
}

/// Returns each shard's home site. Sites get shards in proportion to their clients.
pub fn homes(scenario: &Scenario) -> Vec<usize> {
    let clients = clients_per_site(scenario);
    let total: u64 = clients.iter().sum();
    let mut assigned = vec![0_u64; clients.len()];
    let shards = 1..=scenario.load.shards;
    let home = |so_far: u64| {
        // The next shard goes to the site that is furthest below its share.
        let deficit =
            |site: &usize| (clients[*site] * so_far) as i128 - (assigned[*site] * total) as i128;
        let site = (0..clients.len()).max_by_key(|site| (deficit(site), std::cmp::Reverse(*site)));
        let site = site.unwrap_or_default();
        assigned[site] += 1;
        site
    };
    shards.map(home).collect()
}
