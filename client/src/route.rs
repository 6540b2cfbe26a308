//! The cached route of one namespace: its shards, their replicas in order, and the addresses of the nodes.
//!
//! The route is plain data, updated by redirects, watches and responses from the managers. Epochs only increase: an
//! older response never replaces a newer one, so a late packet cannot send a client back to a deposed primary. The
//! order of a shard's replicas is preserved, so that a client can fail over to the next replica without contacting a
//! manager.

use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::{Advice, Failure, Reason};
use understudy_proto::{Epoch, NamespaceId, NodeId, Revision, ShardId, shard_of_key, v1};

/// The order in which a request tries the replicas of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyOrder {
    /// The primary, then the others in the cached order.
    Primary,
    /// Any replica, near ones first. The number, modulo the count of near replicas, selects the first one.
    Any(u32),
}

/// The location of one shard's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    /// The index inside the namespace.
    pub index: u32,
    /// The id in the cluster.
    pub shard: ShardId,
    pub epoch: Epoch,
    /// `None` if the shard currently has no primary.
    pub primary: Option<NodeId>,
    /// All complete replicas, including the primary, in the order in which they are tried.
    pub copies: Vec<NodeId>,
    /// The same replicas, with those at the caller's site first.
    by_site: Vec<NodeId>,
    /// The number of replicas at the caller's site, or of all replicas if none is there.
    near_count: usize,
}

impl ShardRoute {
    /// Returns the replicas in the order in which a request tries them.
    pub fn order(&self, order: CopyOrder) -> impl Iterator<Item = NodeId> + '_ {
        let (list, start, span) = match order {
            CopyOrder::Primary => {
                let primary_at = self
                    .copies
                    .iter()
                    .position(|node| Some(*node) == self.primary);
                (&self.copies, primary_at.unwrap_or(0), self.copies.len())
            }
            CopyOrder::Any(spread) => {
                let span = self.near_count.max(1);
                (
                    &self.by_site,
                    spread as usize % span,
                    span.min(self.by_site.len()),
                )
            }
        };
        let first = (0..span).map(move |i| list[(start + i) % span]);
        first.chain(list[span..].iter().copied())
    }

    fn from_wire(wire: &v1::ShardRoute) -> ShardRoute {
        let primary = Some(NodeId(wire.primary)).filter(|node| node.0 != 0);
        let mut copies: Vec<NodeId> = primary.into_iter().collect();
        for node in wire.secondaries.iter().map(|node| NodeId(*node)) {
            if node.0 != 0 && !copies.contains(&node) {
                copies.push(node);
            }
        }
        ShardRoute {
            index: wire.index,
            shard: ShardId(wire.shard),
            epoch: Epoch(wire.epoch),
            primary,
            by_site: copies.clone(),
            near_count: copies.len(),
            copies,
        }
    }

    fn sort_by_site(&mut self, nodes: &BTreeMap<NodeId, Node>, site: &str) {
        let is_near = |node: &NodeId| nodes.get(node).is_some_and(|known| known.site == site);
        let (mut near, far): (Vec<_>, Vec<_>) = self.copies.iter().partition(|node| is_near(node));
        self.near_count = if near.is_empty() {
            far.len()
        } else {
            near.len()
        };
        near.extend(far);
        self.by_site = near;
    }
}

/// A node in a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub site: String,
    /// host:port of the public port.
    pub address: String,
}

/// The route of one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub namespace: NamespaceId,
    /// The revision of the managers' tables that the newest response or watch event was read at.
    pub revision: Revision,
    /// All shards, ordered by index and without gaps.
    pub shards: Vec<ShardRoute>,
    pub nodes: BTreeMap<NodeId, Node>,
    /// Public addresses of the managers.
    pub managers: Vec<String>,
    /// Whether the namespace is known to allow transactions across shards. The setting can be turned on at any time, so
    /// `false` is no reason to refuse a request.
    pub transactions: bool,
    /// The ids and the numbers of shards that the namespace had before it grew.
    earlier: Vec<(NamespaceId, u32)>,
    /// The caller's site.
    site: String,
}

/// A server's hint about the current primary, from the metadata of NOT_PRIMARY and STALE_EPOCH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub epoch: Epoch,
    pub primary: Option<NodeId>,
    pub address: Option<String>,
}

impl Redirect {
    /// Returns `None` if the failure is not a redirect to a primary.
    pub fn of(failure: &Failure) -> Option<Redirect> {
        if failure.reason.advice() != Advice::Follow || failure.reason == Reason::NotLeader {
            return None;
        }
        let number = |key: &str| failure.metadata.get(key)?.parse::<u64>().ok();
        Some(Redirect {
            epoch: Epoch(number("epoch").unwrap_or(0)),
            primary: number("primary").filter(|node| *node != 0).map(NodeId),
            address: failure
                .metadata
                .get("address")
                .filter(|address| !address.is_empty())
                .cloned(),
        })
    }
}

impl Route {
    /// Builds a route from the first response, which must list every shard exactly once.
    pub fn from_wire(wire: &v1::RouteResponse, site: &str) -> Result<Route, Failure> {
        let mut shards: Vec<ShardRoute> = wire.shards.iter().map(ShardRoute::from_wire).collect();
        shards.sort_by_key(|shard| shard.index);
        let is_complete = !shards.is_empty()
            && shards.len() == wire.shard_count as usize
            && shards
                .iter()
                .zip(0..)
                .all(|(shard, index)| shard.index == index);
        if !is_complete {
            let count = shards.len();
            let message = format!(
                "incomplete route: the response lists {count} of {} shards",
                wire.shard_count
            );
            return Err(Failure::no(Reason::Internal, message));
        }
        let mut route = Route {
            namespace: NamespaceId(wire.namespace_id),
            revision: Revision(wire.revision),
            shards,
            nodes: BTreeMap::new(),
            managers: wire.managers.clone(),
            transactions: wire.transactions,
            earlier: (wire.earlier.iter())
                .map(|it| (NamespaceId(it.namespace_id), it.shard_count))
                .collect(),
            site: site.to_string(),
        };
        route.learn_nodes(&wire.nodes);
        route.sort_by_site();
        Ok(route)
    }

    /// Merges the newer parts of a response. Returns true if the shards, nodes or managers changed.
    pub fn apply(&mut self, wire: &v1::RouteResponse) -> bool {
        if wire.namespace_id != self.namespace.0 {
            return self.replace(wire);
        }
        let old = self.clone();
        let is_newer = wire.revision >= self.revision.0;
        self.learn_nodes(&wire.nodes);
        if is_newer && !wire.managers.is_empty() {
            self.managers.clone_from(&wire.managers);
        }
        for shard in &wire.shards {
            self.apply_shard(ShardRoute::from_wire(shard), is_newer);
        }
        self.revision = self.revision.max(Revision(wire.revision));
        self.transactions |= wire.transactions;
        self.sort_by_site();
        (&old.shards, &old.nodes, &old.managers) != (&self.shards, &self.nodes, &self.managers)
    }

    /// Applies a redirect. Returns true if it changed the route.
    pub fn redirect(&mut self, index: u32, redirect: &Redirect) -> bool {
        if !self.is_news(index, redirect) {
            return false;
        }
        let (Some(primary), Some(shard)) = (redirect.primary, self.shards.get_mut(index as usize))
        else {
            return false;
        };
        shard.epoch = redirect.epoch;
        shard.primary = Some(primary);
        if !shard.copies.contains(&primary) {
            shard.copies.insert(0, primary);
        }
        if let Some(address) = &redirect.address {
            let node = self.nodes.entry(primary).or_insert_with(|| Node {
                name: String::new(),
                site: String::new(),
                address: String::new(),
            });
            node.address.clone_from(address);
        }
        self.sort_by_site();
        true
    }

    /// Whether a redirect is newer than the route, and names a primary whose address is known.
    pub fn is_news(&self, index: u32, redirect: &Redirect) -> bool {
        let (Some(primary), Some(shard)) = (redirect.primary, self.shards.get(index as usize))
        else {
            return false;
        };
        let is_first_primary = redirect.epoch == shard.epoch && shard.primary.is_none();
        let reachable = self.nodes.contains_key(&primary) || redirect.address.is_some();
        reachable && (redirect.epoch > shard.epoch || is_first_primary)
    }

    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node).map(|node| node.address.as_str())
    }

    /// The node that advertises this address. `None` if several do: then the address is a load balancer's, or has changed hands.
    #[cfg(feature = "grpc")]
    pub(crate) fn node_at(&self, address: &str) -> Option<NodeId> {
        let mut matching = self.nodes.iter().filter(|(_, it)| it.address == address);
        let (node, _) = matching.next()?;
        matching.next().is_none().then_some(*node)
    }

    pub fn shard_count(&self) -> u32 {
        self.shards.len() as u32
    }

    /// Returns the number of shards that the namespace had under a former id, if it has grown from that one.
    pub fn earlier_shard_count(&self, id: NamespaceId) -> Option<u32> {
        let earlier = self.earlier.iter().find(|(earlier, _)| *earlier == id);
        earlier.map(|(_, shards)| *shards)
    }

    /// Returns the shard of these keys. Fails with CROSS_SHARD if they are in more than one.
    pub fn shard_of<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<&ShardRoute, Failure> {
        let first = keys
            .next()
            .ok_or_else(|| Failure::field("ops", "a request names at least one key"))?;
        let index = shard_of_key::shard_index(first, self.shard_count());
        if keys.any(|key| shard_of_key::shard_index(key, self.shard_count()) != index) {
            let message = "the keys are in more than one shard; a common tag in braces, like {7}, keeps them together";
            return Err(Failure::no(Reason::CrossShard, message));
        }
        Ok(&self.shards[index as usize])
    }

    /// Returns the shard that receives a request with these keys: that of the bytewise smallest key.
    pub fn coordinator_of<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<&ShardRoute, Failure> {
        self.shard_of(keys.min().into_iter())
    }

    /// Replaces the route of a namespace that has grown, or was recreated under the same name. The higher namespace id wins.
    fn replace(&mut self, wire: &v1::RouteResponse) -> bool {
        if wire.namespace_id < self.namespace.0 {
            return false;
        }
        match Route::from_wire(wire, &self.site) {
            Ok(route) => {
                *self = route;
                true
            }
            Err(_) => false,
        }
    }

    fn apply_shard(&mut self, shard: ShardRoute, is_newer: bool) {
        let Some(cached) = self.shards.get_mut(shard.index as usize) else {
            return;
        };
        // Within an epoch the newer revision wins. A higher epoch wins regardless of the revision.
        if shard.epoch > cached.epoch || (shard.epoch == cached.epoch && is_newer) {
            *cached = shard;
        }
    }

    fn learn_nodes(&mut self, nodes: &[v1::NodeAddress]) {
        for node in nodes {
            let entry = Node {
                name: node.name.clone(),
                site: node.site.clone(),
                address: node.address.clone(),
            };
            self.nodes.insert(NodeId(node.node), entry);
        }
    }

    fn sort_by_site(&mut self) {
        for shard in &mut self.shards {
            shard.sort_by_site(&self.nodes, &self.site);
        }
    }
}
