//! Generates the clients' transactions and their timing. Each client has its own random stream, so its transactions do
//! not depend on the servers' behaviour.

use super::placement::homes;
use super::{Purpose, ms};
use crate::dice::SeededRng;
use crate::ids::{Server, Shard};
use crate::scenario::{Arrivals, Load, Scenario};
use crate::transaction::{Operation, Transaction};
use std::cell::Cell;

#[derive(Debug)]
pub struct Clients {
    load: Load,
    list: Vec<Client>,
    popularity: Popularity,
    /// The shards that belong to each site.
    home_shards: Vec<Vec<usize>>,
}

#[derive(Debug)]
struct Client {
    rng: SeededRng,
    server: Server,
    site: usize,
    sequence: u64,
}

/// The distribution of accesses over the objects.
#[derive(Debug)]
enum Popularity {
    Even,
    /// The cumulative weights of a Zipf distribution: the object of rank r has the weight 1 / r^skew.
    Skewed(Vec<f64>),
}

impl Clients {
    pub fn new(scenario: &Scenario, seed: u64) -> Clients {
        let load = scenario.load;
        let servers = scenario.site_of_servers().into_iter().enumerate();
        let counts = scenario.sites.iter().flat_map(|site| &site.clients);
        let connected = servers
            .zip(counts)
            .flat_map(|((server, site), count)| (0..*count).map(move |_| (Server(server), site)));
        let client = |(number, (server, site)): (usize, (Server, usize))| Client {
            rng: SeededRng::new(seed, Purpose::Clients, number as u64),
            server,
            site,
            sequence: 0,
        };
        let mut home_shards = vec![Vec::new(); scenario.sites.len()];
        if load.local > 0.0 {
            let homes = homes(scenario).into_iter().enumerate();
            homes.for_each(|(shard, site)| home_shards[site].push(shard));
        }
        Clients {
            list: connected.enumerate().map(client).collect(),
            popularity: Popularity::new(&load),
            home_shards,
            load,
        }
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn server(&self, client: usize) -> Server {
        self.list[client].server
    }

    pub fn site(&self, client: usize) -> usize {
        self.list[client].site
    }

    /// Returns the delay before the client's first transaction.
    pub fn first_delay(&mut self, client: usize) -> u64 {
        let rng = &mut self.list[client].rng;
        match self.load.arrivals {
            Arrivals::Closed | Arrivals::Open => ms(rng.exponential(self.load.every_ms)),
            // A random phase keeps the clients from always sending at the same moment.
            Arrivals::Steady => ms(rng.fraction() * self.load.every_ms),
        }
    }

    /// Returns the delay before the client's next transaction, counted from the last response (closed loop) or request.
    pub fn pause(&mut self, client: usize) -> u64 {
        let rng = &mut self.list[client].rng;
        match self.load.arrivals {
            Arrivals::Closed | Arrivals::Open => ms(rng.exponential(self.load.every_ms)),
            Arrivals::Steady => ms(self.load.every_ms),
        }
    }

    pub fn next(&mut self, client: usize, now: u64) -> Transaction {
        let load = &self.load;
        let Client {
            rng,
            server,
            site,
            sequence,
        } = &mut self.list[client];
        *sequence += 1;
        let (objects, shards) = (load.objects as usize, load.shards as usize);
        let own = &self.home_shards[*site];
        let is_local = load.local > 0.0 && rng.fraction() < load.local && !own.is_empty();
        let first = self.popularity.draw(rng, objects);
        let shard = match is_local {
            true => own[first % own.len()],
            false => first % shards,
        };
        // Maps an object to one of similar rank in the chosen shard.
        let in_shard = |object: usize| match object - object % shards + shard {
            fits if fits < objects => fits as u32,
            _ => shard as u32,
        };
        let count = load.operations as usize;
        let fixed_writes = load.fixed_writes();
        let mut operations = Vec::with_capacity(count);
        for index in 0..count {
            let object = match index {
                0 => first,
                _ => self.popularity.draw(rng, objects),
            };
            let writes = match load.same_mix {
                true => index < fixed_writes,
                false => rng.fraction() >= load.reads,
            };
            operations.push(Operation {
                object: object as u32,
                shard: Shard(object % shards),
                writes,
            });
        }
        let writes = operations.iter().filter(|each| each.writes).count() as u64;
        let across = match writes {
            0 => load.reads_across_shards,
            _ => load.across_shards,
        };
        let is_across = across > 0.0 && rng.fraction() < across;
        for operation in &mut operations[..if is_across { 1 } else { count }] {
            operation.object = in_shard(operation.object as usize);
            operation.shard = Shard(shard);
        }
        Transaction {
            sequence: *sequence,
            client,
            shard: Shard(shard),
            writes,
            operations,
            sent: now,
            entry_server: Cell::new(*server),
            progress: Cell::default(),
        }
    }
}

impl Popularity {
    fn new(load: &Load) -> Popularity {
        if load.skew == 0.0 {
            return Popularity::Even;
        }
        let mut sum = 0.0;
        let weights = (1..=load.objects).map(|rank| (rank as f64).powf(-load.skew));
        let sums = weights.map(|weight| {
            sum += weight;
            sum
        });
        Popularity::Skewed(sums.collect())
    }

    fn draw(&self, rng: &mut SeededRng, objects: usize) -> usize {
        match self {
            Popularity::Even => rng.index(objects),
            Popularity::Skewed(sums) => {
                let at = rng.fraction() * sums.last().expect("there is an object");
                sums.partition_point(|sum| *sum <= at).min(objects - 1)
            }
        }
    }
}
