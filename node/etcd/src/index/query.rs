//! Reads the index.

use super::{KeyHistory, KeyIndex, Summary};
use crate::messages::etcdserverpb::RangeRequest;
use crate::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::namespace::Keys;
use crate::select::{Fields, choose, has_filter};
use crate::state::{SMALL_BYTES, SMALL_KEYS};
use bytes::Bytes;

/// An earlier operation of the transaction that a read belongs to.
#[derive(Clone, Debug)]
pub enum Write {
    Put(Bytes),
    Delete(Keys),
}

/// The state that a read sees: a revision, and some of the writes of the next one.
#[derive(Clone, Debug)]
pub struct View {
    pub revision: i64,
    pub writes: Vec<Write>,
}

impl View {
    pub fn at(revision: i64) -> View {
        let writes = Vec::new();
        View { revision, writes }
    }

    /// Returns the revision at which to read the key, or `None` if the transaction has deleted the key.
    fn revision_of(&self, key: &Bytes) -> Option<i64> {
        for write in self.writes.iter().rev() {
            match write {
                Write::Put(written) if written == key => return Some(self.revision + 1),
                Write::Delete(keys) if keys.contains(key) => return None,
                _ => {}
            }
        }
        Some(self.revision)
    }
}

/// A key of a response.
#[derive(Clone, Debug)]
pub struct Hit {
    pub key: Bytes,
    pub summary: Summary,
    /// The record that holds the value as its old value. `None` if the store still has the value.
    pub replaced_at: Option<i64>,
}

/// Selects the keys of a response from consecutive pieces of a range, and keeps only those that can be in the response.
#[derive(Debug)]
pub struct Selection {
    /// The request that selects the candidates. They include one key beyond the limit, which decides `more`.
    wider: RangeRequest,
    /// The candidates, in key order.
    pub hits: Vec<Hit>,
}

impl Selection {
    /// The request must not sort by value.
    pub fn new(request: &RangeRequest) -> Selection {
        let mut wider = request.clone();
        wider.limit = wider.limit.saturating_add(i64::from(request.limit > 0));
        if request.sort_order() == SortOrder::None && !has_filter(request) {
            wider.set_sort_target(SortTarget::Key);
        }
        let hits = Vec::new();
        Selection { wider, hits }
    }

    pub fn add(&mut self, index: &KeyIndex, piece: &Keys, view: &View) {
        let (mut found, _) = index.select(piece, view, &self.wider);
        found.sort_by(|a, b| a.key.cmp(&b.key));
        self.hits.append(&mut found);
        if self.wider.limit > 0 && self.hits.len() as i64 > self.wider.limit {
            self.hits = choose_hits(std::mem::take(&mut self.hits), &self.wider).0;
            self.hits.sort_by(|a, b| a.key.cmp(&b.key));
        }
    }

    /// Returns the keys of the response, and whether the limit cut off others.
    pub fn finish(self, request: &RangeRequest) -> (Vec<Hit>, bool) {
        choose_hits(self.hits, request)
    }
}

fn choose_hits(hits: Vec<Hit>, request: &RangeRequest) -> (Vec<Hit>, bool) {
    choose(hits.into_iter(), request, |hit| {
        fields(&hit.key, &hit.summary)
    })
}

fn fields<'a>(key: &'a Bytes, summary: &Summary) -> Fields<'a> {
    Fields {
        key,
        value: &[],
        created: summary.created,
        modified: summary.modified,
        version: summary.version,
    }
}

impl KeyHistory {
    /// Returns the state at a revision, and the revision that replaced it.
    fn at(&self, revision: i64) -> Option<(&Summary, Option<i64>)> {
        // Most keys have not changed since, and this test spares them a cache miss.
        if let Some(current) = self.current.as_ref().filter(|it| it.modified <= revision) {
            return Some((current, None));
        }
        let earlier = self.changes.partition_point(|it| it.revision <= revision);
        match self.changes.get(earlier) {
            Some(change) => Some((change.before.as_ref()?, Some(change.revision))),
            None => Some((self.current.as_ref()?, None)),
        }
    }
}

impl KeyIndex {
    pub fn count(&self, keys: &Keys, view: &View) -> usize {
        self.visible(keys, view).count()
    }

    /// Returns the keys of the response, and whether the limit cut off others. The request must not sort by value.
    pub fn select(&self, keys: &Keys, view: &View, request: &RangeRequest) -> (Vec<Hit>, bool) {
        let found = self.visible(keys, view);
        let (chosen, more) = choose(found, request, |(key, summary, _)| fields(key, summary));
        let hits = chosen.into_iter().map(|(key, summary, replaced_at)| Hit {
            key: key.clone(),
            summary: *summary,
            replaced_at,
        });
        (hits.collect(), more)
    }

    /// Returns the record that replaced the key's value in `view`, if any has.
    pub fn replaced_at(&self, key: &Bytes, view: &View) -> Option<i64> {
        self.keys.get(key)?.at(view.revision_of(key)?)?.1
    }

    /// Whether the range is known to be too large for the primary to read in one step.
    pub fn is_large(&self, keys: &Keys) -> bool {
        let sample = self.histories(keys).take(4 * SMALL_KEYS);
        let sizes = sample.filter_map(|(_, history)| Some(history.current?.value_bytes));
        let (count, bytes) = sizes.fold((0, 0), |(count, bytes), size| (count + 1, bytes + size));
        count > SMALL_KEYS || bytes > SMALL_BYTES
    }

    fn histories(&self, keys: &Keys) -> impl DoubleEndedIterator<Item = (&Bytes, &KeyHistory)> {
        let (from, to) = keys.bounds();
        self.keys.range(from.clone()..to.max(from))
    }

    fn visible(
        &self,
        keys: &Keys,
        view: &View,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Summary, Option<i64>)> {
        let (from, to) = keys.bounds();
        let written = self.tombstones.range(..=view.revision);
        let tombstones: Vec<_> = written
            .filter(|(_, (_, removed_at))| removed_at.is_none_or(|at| at > view.revision))
            .map(|(_, (tombstone, _))| tombstone)
            .filter(|tombstone| tombstone.overlaps(&from, &to))
            .collect();
        self.histories(keys).filter_map(move |(key, history)| {
            let (summary, replaced_at) = history.at(view.revision_of(key)?)?;
            let is_hidden = tombstones.iter().any(|it| it.hides(key, summary.modified));
            (!is_hidden).then_some((key, summary, replaced_at))
        })
    }
}
