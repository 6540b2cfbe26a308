//! Borrows memory for objects that wait for other shards, or for the commit of their write, before they are read.
//!
//! The loan is an estimate, which assumes large objects. If the client has no room for that, the node asks the shards for the sizes.
//! So a call with small objects does not wait behind calls with large ones, even if a proxy mixes them.

use crate::data_node::node::{Deadline, Node, ResponseSize};
use crate::shard::{ReadMode, ReadResponder};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;
use tokio::sync::oneshot;
use understudy_proto::failure::Failure;
use understudy_proto::limits::VALUE_BYTES_MAX;
use understudy_proto::shard_of_key::shard_index;
use understudy_proto::v1;
use understudy_protocol::shard::ReadLevel;
use understudy_protocol::tables::Namespace;
use understudy_runtime::access::Principal;
use understudy_runtime::memory::pool::{LARGE_BYTES, Loan, Use};

/// The number of objects beyond which the estimate stops growing. Responses are limited, and most objects are small.
const OBJECTS_MAX: usize = 8;

pub(super) struct Gathering<'a> {
    pub node: &'a Node,
    pub caller: &'a Principal,
    pub namespace: &'a Namespace,
    pub deadline: Deadline,
}

impl Gathering<'_> {
    /// Waits for room for the objects with these keys.
    pub async fn borrow(self, keys: &[Bytes]) -> Result<Loan, Failure> {
        let (memory, estimate) = (
            self.caller.memory(),
            keys.len().min(OBJECTS_MAX) * VALUE_BYTES_MAX,
        );
        if memory.has_room(Use::Gathering, estimate) {
            return Ok(memory.take(Use::Gathering, estimate));
        }
        match Box::pin(self.measure(keys, estimate))
            .await
            .unwrap_or(estimate)
        {
            bytes if bytes < LARGE_BYTES => Ok(memory.take(Use::Gathering, bytes)),
            bytes => Box::pin(self.deadline.borrow(self.caller, Use::Gathering, bytes)).await,
        }
    }

    /// Returns the size of the objects, or `None` if it is unknown or above `bytes_max`.
    async fn measure(&self, keys: &[Bytes], bytes_max: usize) -> Option<usize> {
        let mut groups = BTreeMap::<u32, Vec<Bytes>>::new();
        for key in keys {
            understudy_wire::check_key("keys", key).ok()?;
            let index = shard_index(key, self.namespace.shards);
            groups.entry(index).or_default().push(key.clone());
        }
        let mut total = 0;
        for (index, keys) in groups {
            total += self.measure_shard(index, keys).await?;
            if total > bytes_max {
                return None;
            }
        }
        Some(total)
    }

    async fn measure_shard(&self, index: u32, keys: Vec<Bytes>) -> Option<usize> {
        let shards = [self.namespace.shard(index)?];
        let Some(primary) = self.node.other_primary(shards[0]) else {
            let (reply, size) = oneshot::channel();
            let mode = ReadMode::Now(ReadLevel::Any);
            self.node
                .host
                .read(shards[0], keys, mode, ReadResponder::Size(reply));
            return size.await.ok()?.ok();
        };
        let request = &v1::ReadRequest {
            namespace: self.namespace.name.clone(),
            keys,
            level: v1::ReadLevel::Any.into(),
            ..v1::ReadRequest::default()
        };
        let forward = self
            .node
            .forward(self.caller, primary, &shards, self.deadline);
        match forward.read_in_call(request, ResponseSize::SmallOnly).await {
            Ok(response) => Some(response.encoded_len()),
            Err(failure) => ResponseSize::refused(&failure),
        }
    }
}
