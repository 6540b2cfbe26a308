//! Lets the scan of one shard continue across a growth, in the shards that have the former shard's keys.
//!
//! In a namespace that has grown, the page token of such a scan names the number of shards at its first page. A token without
//! this number is from before the first growth, unless the request states the number.

use super::super::shard_list::Shard;
use crate::data_node::node::check_shard_count;
use bytes::Bytes;
use understudy_proto::failure::Failure;
use understudy_proto::v1;
use understudy_protocol::tables::Namespace;

/// No other token begins with these bytes.
const LAYOUT_PREFIX: &[u8] = &[0xff, 0xff, b'l'];

/// A shard in one of the namespace's layouts.
#[derive(Clone, Copy)]
pub struct OneShard {
    index: u32,
    shards: u32,
}

impl OneShard {
    /// Removes the layout from the request's token. Returns `None` if the scan's tokens need none.
    pub fn take(
        namespace: &Namespace,
        request: &mut v1::ScanRequest,
    ) -> Result<Option<OneShard>, Failure> {
        let (Some(index), token) = (request.shard, &request.page_token) else {
            return Ok(None);
        };
        let named = token
            .strip_prefix(LAYOUT_PREFIX)
            .and_then(<[u8]>::first_chunk);
        let shards = match (
            named.copied().map(u32::from_be_bytes),
            namespace.earlier.first(),
        ) {
            (Some(shards), _) => {
                request.page_token = token.slice(LAYOUT_PREFIX.len() + 4..);
                shards
            }
            (None, Some(first)) if request.shard_count == 0 => {
                match token.is_empty() || index >= first.shards {
                    true => namespace.shards,
                    false => first.shards,
                }
            }
            (None, _) => return Ok(None),
        };
        if !namespace.earlier.iter().any(|it| it.shards == shards) {
            // Another node may have made the token after a switch that this node does not know yet.
            check_shard_count(namespace, shards.max(1))?;
        }
        Ok(Some(OneShard { index, shards }))
    }

    /// Returns the current shards that have the keys, or `None` if the shard itself still exists.
    pub fn descendants(self, namespace: &Namespace) -> Option<Vec<Shard>> {
        let has_grown = self.index < self.shards && self.shards < namespace.shards;
        let all = (0..).zip(namespace.shard_ids());
        has_grown.then(|| {
            all.filter(|(index, _)| index % self.shards == self.index)
                .collect()
        })
    }

    pub fn name_in(self, token: &mut Bytes) {
        if !token.is_empty() {
            *token = [LAYOUT_PREFIX, &self.shards.to_be_bytes(), token]
                .concat()
                .into();
        }
    }
}
