//! Lets a node scan or watch all shards whose primaries are on another node with one call.
//!
//! The call is an ordinary `Scan` or `Watch`, with a header that lists the shards. The called node serves these shards
//! from its own replicas, and calls no other node. The header only narrows a request, so it needs no permission. Nodes of
//! earlier versions ignore it, so they get one call per shard.

use crate::data_node::node::Node;
use std::collections::BTreeMap;
use tonic::Request;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use understudy_proto::failure::Failure;
use understudy_proto::{NodeId, ShardId};
use understudy_protocol::features::Feature;
use understudy_protocol::store::Stored;
use understudy_protocol::tables::Namespace;

/// The header's value is a bitmap of shard indexes, lowest bit first.
const HEADER: &str = "understudy-shards-bin";

/// A shard's index in its namespace, and its id.
pub(super) type Shard = (u32, ShardId);

/// Shards that are read together.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Group {
    /// The node to call. `None` means the local replicas.
    pub primary: Option<NodeId>,
    pub shards: Vec<Shard>,
}

impl Group {
    pub fn local(shards: Vec<Shard>) -> Group {
        let primary = None;
        Group { primary, shards }
    }
}

/// Returns whether requests to other nodes may list shards.
pub(super) fn is_enabled(node: &Node) -> bool {
    node.database.may_use(Feature::ShardLists)
}

/// Groups shards by the nodes of their primaries. A shard without a primary counts as local. Until the lists are
/// enabled, each remote shard is a group of its own.
pub(super) fn by_primary(node: &Node, shards: &[Shard]) -> Vec<Group> {
    let is_enabled = is_enabled(node);
    let mut groups: BTreeMap<_, Vec<Shard>> = BTreeMap::new();
    for &(index, shard) in shards {
        let primary = node.other_primary(shard);
        let alone = (primary.is_some() && !is_enabled).then_some(index);
        let group = groups.entry((alone, primary)).or_default();
        group.push((index, shard));
    }
    let group = |((_, primary), shards)| Group { primary, shards };
    groups.into_iter().map(group).collect()
}

/// Restricts a request to these shards.
pub(super) fn attach<T>(request: &mut Request<T>, shards: &[Shard]) {
    let mut bitmap = Vec::new();
    for (index, _) in shards {
        let byte = *index as usize / 8;
        bitmap.resize(bitmap.len().max(byte + 1), 0);
        bitmap[byte] |= 1 << (index % 8);
    }
    let value = BinaryMetadataValue::from_bytes(&bitmap);
    request.metadata_mut().insert_bin(HEADER, value);
}

pub(super) fn is_in(headers: &MetadataMap) -> bool {
    headers.contains_key(HEADER)
}

/// Returns the shards that a request lists, or `None` if it has no list.
pub(super) fn parse(
    headers: &MetadataMap,
    namespace: &Namespace,
) -> Result<Option<Vec<Shard>>, Failure> {
    let Some(value) = headers.get_bin(HEADER) else {
        return Ok(None);
    };
    let invalid = || Failure::field(HEADER, "the header must list shards of the namespace");
    let bitmap = value.to_bytes().map_err(|_| invalid())?;
    let is_listed = |index: &u32| bitmap[*index as usize / 8] & (1 << (index % 8)) != 0;
    let listed = (0..8 * bitmap.len() as u32).filter(is_listed);
    let shards = listed.map(|index| Some((index, namespace.shard(index)?)));
    let shards = shards.collect::<Option<Vec<_>>>();
    let shards = shards.filter(|shards| !shards.is_empty());
    shards.map(Some).ok_or_else(invalid)
}
