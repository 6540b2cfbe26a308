//! Measures the objects in a range, one page at a time, for metrics. The store keeps no counters of objects, because
//! every write would have to update them. This file only reads, so it affects no stored state.

use super::scan::{ObjectRange, within};
use crate::storage::database::Database;
use crate::storage::decode::unknown_key;
use crate::storage::keys::{self, Family};
use bytes::Bytes;
use understudy_proto::ShardId;
use understudy_protocol::store::StoreError;

/// A page ends at either limit, which takes a few milliseconds.
const PAGE_OBJECTS: u64 = 10_000;
const PAGE_BYTES: u64 = 4 * 1024 * 1024;

/// A number of objects, and the uncompressed size of their keys and stored values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub objects: u64,
    pub bytes: u64,
}

impl std::ops::AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.objects += other.objects;
        self.bytes += other.bytes;
    }
}

/// The state of a pass over a range. The default value starts a pass.
#[derive(Clone, Debug, Default)]
pub struct SizePass {
    /// The size of the whole range. It is extrapolated until the pass is complete.
    pub total: Size,
    pub is_complete: bool,
    /// The objects up to and including the key `last`.
    counted: Size,
    last: Option<Bytes>,
}

impl Database {
    /// Advances a pass over the live generation by one page, without filling the block cache.
    pub fn measure(
        &self,
        shard: ShardId,
        range: &ObjectRange,
        mut pass: SizePass,
    ) -> Result<SizePass, StoreError> {
        let view = self.view(shard, &[Family::Meta, Family::Objects]);
        let generation = view.meta()?.live.generation;
        let (mut page, mut last) = (Size::default(), Vec::new());
        pass.is_complete = match within(shard, generation, range, pass.last.as_deref()) {
            None => true,
            Some(rest) => view.each(Family::Objects, &rest, &mut |key, value| {
                let name =
                    keys::parse_object(key).map_err(|e| unknown_key(Family::Objects, key, e))?;
                page.objects += 1;
                page.bytes += (name.len() + value.len()) as u64;
                let has_room = page.objects < PAGE_OBJECTS && page.bytes < PAGE_BYTES;
                if !has_room {
                    last = name.to_vec();
                }
                Ok(has_room)
            })?,
        };
        pass.counted += page;
        pass.total = pass.counted;
        if !pass.is_complete
            && let Some(all) = within(shard, generation, range, None)
        {
            let next = keys::after(&keys::object(shard, generation, &last));
            let ranges = [&next, &all.to].map(|to| rocksdb::Range::new(&all.from, to));
            let in_files = self
                .db
                .get_approximate_sizes_cf(self.family(Family::Objects), &ranges);
            pass.total = extrapolate(pass.counted, in_files[0], in_files[1]);
            pass.last = Some(last.into());
        }
        Ok(pass)
    }
}

/// Scales the counted part by its share of the range's bytes in SST files.
fn extrapolate(counted: Size, counted_file_bytes: u64, all_file_bytes: u64) -> Size {
    // A part that is still mostly in memory looks extremely well compressed, which would inflate the result.
    const COMPRESSION_MAX: u64 = 16;
    let part = counted_file_bytes.max(counted.bytes / COMPRESSION_MAX);
    let rest = all_file_bytes.saturating_sub(counted_file_bytes);
    let scale = |number: u64| number + (number as f64 * rest as f64 / part.max(1) as f64) as u64;
    Size {
        objects: scale(counted.objects),
        bytes: scale(counted.bytes),
    }
}
