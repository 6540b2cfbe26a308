//! Assembles one page of a scan from the parts of many *sources*, each of which is a shard or a group of shards. Decides
//! how much to request from each source (its share), and which sources to query again.
//!
//! Keys are spread evenly over the shards, so a share is little more than an even split. Objects beyond the end of the
//! page are dropped as soon as that end is known, and later sources are not queried for them. The bytes read for a page
//! are therefore close to its size, whatever the number of shards. If objects are large, few sources are read at once,
//! because the first parts narrow the range for the others.
//!
//! *First*, *last* and *after* refer to the direction of the scan. This module does no I/O. The caller reads the parts.

use super::direction::Direction;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::OccupiedEntry;
use understudy_proto::limits::SCAN_PAGE_BYTES_MAX;
use understudy_proto::v1;

/// The bytes added to each share, because object sizes vary.
const EXTRA_BYTES: usize = 16 * 1024;
/// The target for the bytes that one page reads concurrently.
const IN_FLIGHT_BYTES: usize = 2 * SCAN_PAGE_BYTES_MAX;
/// The bounds on the number of sources read at once. The minimum applies while the object size is unknown.
const CONCURRENCY_MIN: usize = 4;
const CONCURRENCY_MAX: usize = 64;
/// The factor by which a source's share grows if its part was too short.
const GROWTH_FACTOR: usize = 4;

/// The amount requested from one source. A source returns at least one object, if it has any.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    pub objects: usize,
    pub bytes: usize,
}

impl Share {
    fn grown(self) -> Share {
        Share {
            objects: self.objects * GROWTH_FACTOR,
            bytes: self.bytes * GROWTH_FACTOR,
        }
    }

    fn at_most(self, full: Share) -> Share {
        Share {
            objects: self.objects.min(full.objects),
            bytes: self.bytes.min(full.bytes),
        }
    }
}

/// One source's first objects in the range, in the order of the scan. Each shard was read from one consistent state.
#[derive(Debug, Default)]
pub struct Part {
    pub objects: Vec<v1::Object>,
    /// The key after which the source may have more objects. `None` if the part reaches the end of the range.
    pub upto: Option<Bytes>,
    /// The log positions of the states that were read, by shard index.
    pub tokens: Vec<(u32, v1::Pair)>,
}

/// The last query of one source, and the extent of its result.
#[derive(Debug)]
struct Query {
    share: Share,
    upto: Option<Bytes>,
    tokens: Vec<(u32, v1::Pair)>,
}

/// A page under construction.
#[derive(Debug)]
pub struct Page {
    /// The maximum size of the page.
    full: Share,
    direction: Direction,
    objects: BTreeMap<Bytes, (usize, v1::Object)>,
    /// The total size of `objects`.
    bytes: usize,
    /// The last key that can be in the page, once objects have been dropped.
    end: Option<Bytes>,
    queries: BTreeMap<usize, Query>,
    /// The total size of all received parts, including dropped objects.
    bytes_read: usize,
    parts: usize,
}

impl Page {
    pub fn new(full: Share, direction: Direction) -> Page {
        Page {
            full,
            direction,
            objects: BTreeMap::new(),
            bytes: 0,
            end: None,
            queries: BTreeMap::new(),
            bytes_read: 0,
            parts: 0,
        }
    }

    /// Returns the initial share of a source with `shards` of the page's `total` shards.
    pub fn share(&self, shards: usize, total: usize) -> Share {
        let even = (self.full.objects * shards).div_ceil(total);
        // A margin of four standard deviations, so that a source is rarely queried twice.
        let spread = 8 + 4 * even.isqrt();
        let share = Share {
            objects: even + spread,
            bytes: 2 * self.full.bytes * shards / total + EXTRA_BYTES,
        };
        share.at_most(self.full)
    }

    /// Returns how many sources may be read at once. Each returns at least one object, however large.
    pub fn parts_at_once(&self) -> usize {
        match self.parts {
            0 => CONCURRENCY_MIN,
            parts => {
                let part_bytes = (self.bytes_read / parts).max(1);
                (IN_FLIGHT_BYTES / part_bytes).clamp(CONCURRENCY_MIN, CONCURRENCY_MAX)
            }
        }
    }

    /// Narrows the caller's range to the keys that can still be in the page. An empty `end` means no upper bound.
    pub fn narrow(&self, start: &Bytes, end: &Bytes) -> (Bytes, Bytes) {
        let (start, end) = (start.clone(), end.clone());
        match (&self.end, self.direction) {
            (None, _) => (start, end),
            (Some(last), Direction::Reverse) => (start.max(last.clone()), end),
            (Some(last), Direction::Forward) => {
                // Appending a zero byte gives the next larger key.
                let next = Bytes::from([&last[..], &[0]].concat());
                match end.is_empty() {
                    true => (start, next),
                    false => (start, next.min(end)),
                }
            }
        }
    }

    fn is_after_end(&self, key: &[u8]) -> bool {
        let end = self.end.as_ref();
        end.is_some_and(|end| self.direction.compare(key, end).is_gt())
    }

    fn last_entry(&mut self) -> Option<OccupiedEntry<'_, Bytes, (usize, v1::Object)>> {
        match self.direction {
            Direction::Forward => self.objects.last_entry(),
            Direction::Reverse => self.objects.first_entry(),
        }
    }

    /// Adds a source's part, which replaces any earlier part of that source.
    pub fn add(&mut self, source: usize, share: Share, part: Part) {
        let Part {
            objects,
            upto,
            tokens,
        } = part;
        let query = Query {
            share,
            upto,
            tokens,
        };
        if self.queries.insert(source, query).is_some() {
            self.objects.retain(|_, (from, _)| *from != source);
            self.bytes = self.objects.values().map(|(_, object)| size(object)).sum();
        }
        self.parts += 1;
        for object in objects {
            self.bytes_read += size(&object);
            // The end must never move outwards, or the page would skip the objects that were already dropped.
            if self.is_after_end(&object.key) {
                continue;
            }
            self.bytes += size(&object);
            self.objects.insert(object.key.clone(), (source, object));
        }
        while self.objects.len() > self.full.objects
            || (self.bytes > self.full.bytes && self.objects.len() > 1)
        {
            let last = self.last_entry();
            let (_, object) = last.expect("the page has at least two objects").remove();
            self.bytes -= size(&object);
            self.end = self.last_entry().map(|last| last.key().clone());
        }
    }

    /// Returns the sources that must be queried again to complete the page, with their larger shares.
    pub fn too_short(&self) -> Vec<(usize, Share)> {
        let full = self.full;
        let ends_early = |query: &&Query| match (&query.upto, &self.end) {
            (Some(upto), Some(end)) => self.direction.compare(upto, end).is_lt(),
            (upto, _) => upto.is_some(),
        };
        let query = self.queries.iter();
        let short = query.filter(|(_, query)| ends_early(query) && query.share != full);
        short
            .map(|(source, query)| (*source, query.share.grown().at_most(full)))
            .collect()
    }

    /// Builds the response. With `keys_only`, the objects have no components.
    pub fn finish(mut self, keys_only: bool) -> v1::ScanResponse {
        let uptos = self
            .queries
            .values()
            .filter_map(|query| query.upto.as_ref());
        let direction = self.direction;
        let upto = uptos
            .chain(&self.end)
            .min_by(|a, b| direction.compare(a, b))
            .cloned();
        if let Some(upto) = &upto {
            self.objects
                .retain(|key, _| direction.compare(key, upto).is_le());
        }
        let objects = self.objects.into_values().map(|(_, mut object)| {
            if keys_only {
                object.components.clear();
            }
            object
        });
        let reversed = direction == Direction::Reverse;
        let objects: Vec<v1::Object> = match reversed {
            true => objects.rev().collect(),
            false => objects.collect(),
        };
        let tokens = self.queries.into_values().flat_map(|query| query.tokens);
        // The next page starts after the last object, or after `upto` if this page is empty.
        let last = objects.last().map(|object| object.key.clone());
        let page_token = upto.map(|upto| direction.token(last.unwrap_or(upto)));
        v1::ScanResponse {
            page_token: page_token.unwrap_or_default(),
            reversed,
            tokens: tokens.collect(),
            objects,
        }
    }
}

fn size(object: &v1::Object) -> usize {
    let components = object.components.iter();
    let components: usize = components.map(prost::Message::encoded_len).sum();
    let expiry = object.expires_at_ms.map_or(0, |_| 16);
    object.key.len() + components + expiry + 32
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTIONS: [Direction; 2] = [Direction::Forward, Direction::Reverse];

    fn full(objects: usize) -> Share {
        let bytes = SCAN_PAGE_BYTES_MAX;
        Share { objects, bytes }
    }

    fn object(key: &str, bytes: usize) -> v1::Object {
        v1::Object {
            key: Bytes::copy_from_slice(key.as_bytes()),
            components: vec![v1::Component {
                name: "x".repeat(bytes).into(),
                ..v1::Component::default()
            }],
            ..v1::Object::default()
        }
    }

    /// Fake shards whose objects have `bytes` bytes each, and which are read as a node reads them.
    struct Shards {
        all: Vec<Vec<String>>,
        bytes: usize,
        read: usize,
        direction: Direction,
    }

    impl Shards {
        /// Spreads ascending keys pseudo-randomly over the shards.
        fn new(shards: usize, keys: usize, bytes: usize, direction: Direction) -> Shards {
            let mut all = vec![Vec::new(); shards];
            for number in 0..keys {
                let shard = (number * 2_654_435_761) % 4_294_967_291 % shards;
                all[shard].push(format!("{number:06}"));
            }
            for keys in &mut all {
                keys.sort_by(|a: &String, b| direction.compare(a.as_bytes(), b.as_bytes()));
            }
            Shards {
                direction,
                all,
                bytes,
                read: 0,
            }
        }

        fn part(
            &mut self,
            index: usize,
            after: Option<&[u8]>,
            (start, end): &(Bytes, Bytes),
            share: Share,
        ) -> Part {
            let keys = self.all[index].iter();
            let behind = |key: &&String| {
                after.is_none_or(|after| self.direction.compare(key.as_bytes(), after).is_gt())
            };
            let keys = keys.filter(|key| key.as_bytes() >= &start[..]);
            let before = |key: &&String| end.is_empty() || key.as_bytes() < &end[..];
            let keys: Vec<&String> = keys.filter(behind).filter(before).collect();
            let one = size(&object("000000", self.bytes));
            let count = share.objects.min(share.bytes / one).max(1);
            let objects: Vec<_> = keys.iter().take(count).collect();
            self.read += objects.len() * one;
            let objects = objects.iter().map(|key| object(key, self.bytes));
            let objects: Vec<_> = objects.collect();
            let last = objects.last().map(|object| object.key.clone());
            Part {
                upto: last.filter(|_| keys.len() > count),
                objects,
                tokens: Vec::new(),
            }
        }

        fn page(&mut self, limit: usize, token: &Bytes) -> v1::ScanResponse {
            let after = self.direction.parse_token(token).unwrap();
            let mut page = Page::new(full(limit), self.direction);
            let share = page.share(1, self.all.len());
            let mut pending: Vec<_> = (0..self.all.len()).map(|i| (i, share)).collect();
            while !pending.is_empty() {
                let mut rest = &pending[..];
                while !rest.is_empty() {
                    // All queries of a batch start before the first result arrives.
                    let (now, later) = rest.split_at(page.parts_at_once().min(rest.len()));
                    let range = page.narrow(&Bytes::new(), &Bytes::new());
                    let parts = now.iter().map(|(index, share)| {
                        let part = self.part(*index, after.as_deref(), &range, *share);
                        (*index, *share, part)
                    });
                    for (index, share, part) in parts.collect::<Vec<_>>() {
                        page.add(index, share, part);
                    }
                    rest = later;
                }
                pending = page.too_short();
            }
            page.finish(false)
        }

        /// Scans all pages, and returns the number of objects in each.
        fn pages(&mut self, limit: usize) -> Vec<usize> {
            let (mut counts, mut after, mut keys) = (Vec::new(), Bytes::new(), Vec::new());
            loop {
                let page = self.page(limit, &after);
                counts.push(page.objects.len());
                keys.extend(page.objects.into_iter().map(|object| object.key));
                if page.page_token.is_empty() {
                    break;
                }
                after = page.page_token;
            }
            let mut expected: Vec<&String> = self.all.iter().flatten().collect();
            expected.sort_by(|a, b| self.direction.compare(a.as_bytes(), b.as_bytes()));
            assert!(keys.iter().eq(expected.iter().map(|key| key.as_bytes())));
            counts
        }
    }

    #[test]
    fn pages_are_full_and_return_every_object_once() {
        for (shards, limit) in [(1, 10), (3, 10), (16, 100), (128, 100), (128, 1_000)] {
            for direction in DIRECTIONS {
                let counts = Shards::new(shards, 2_500, 10, direction).pages(limit);
                let full = counts.iter().take(2_500 / limit);
                assert!(full.into_iter().all(|count| *count == limit), "{counts:?}");
            }
        }
    }

    #[test]
    fn bytes_read_per_page_are_bounded_for_any_shard_count() {
        let large = SCAN_PAGE_BYTES_MAX / 11;
        for (shards, keys, bytes) in [
            (128, 20_000, 1_000),
            (4_096, 20_000, 100),
            (128, 1_536, large),
            (128, 300, SCAN_PAGE_BYTES_MAX),
        ] {
            let mut shards = Shards::new(shards, keys, bytes, Direction::Forward);
            shards.page(1_000, &Bytes::new());
            // If one object fills the page, the objects of the first shards are read in vain.
            let most = 8 * SCAN_PAGE_BYTES_MAX;
            assert!(shards.read < most, "{bytes}: {}", shards.read);
        }
    }

    #[test]
    fn an_object_larger_than_a_page_is_returned_alone() {
        for direction in DIRECTIONS {
            let counts = Shards::new(3, 5, SCAN_PAGE_BYTES_MAX, direction).pages(100);
            assert_eq!(counts[..5], [1; 5]);
        }
    }

    #[test]
    fn a_reverse_page_reads_little_more_than_its_size() {
        let mut shards = Shards::new(128, 20_000, 1_000, Direction::Reverse);
        shards.page(1_000, &Bytes::new());
        assert!(shards.read < 8 * SCAN_PAGE_BYTES_MAX, "{}", shards.read);
    }

    #[test]
    fn a_late_part_does_not_move_the_end_past_a_dropped_object() {
        let large = SCAN_PAGE_BYTES_MAX * 2 / 3;
        for (direction, [first, dropped, small, last]) in [
            (Direction::Forward, ["a", "b", "c", "d"]),
            (Direction::Reverse, ["d", "c", "b", "a"]),
        ] {
            let mut page = Page::new(full(10), direction);
            let share = page.share(1, 3);
            let parts = [
                vec![object(first, large)],
                vec![object(dropped, large)],
                vec![object(small, 1), object(last, large)],
            ];
            for (index, objects) in (0..).zip(parts) {
                let part = Part {
                    objects,
                    ..Part::default()
                };
                page.add(index, share, part);
            }
            let page = page.finish(true);
            assert_eq!(page.objects.len(), 1);
            assert_eq!(page.page_token, direction.token(first.into()));
        }
    }

    #[test]
    fn objects_deleted_between_two_queries_do_not_end_the_scan() {
        let mut page = Page::new(full(2), Direction::Forward);
        let share = page.share(1, 2);
        let part = |keys: &[&str], upto: Option<&'static str>| Part {
            objects: keys.iter().map(|key| object(key, 1)).collect(),
            upto: upto.map(Bytes::from),
            tokens: Vec::new(),
        };
        page.add(0, share, part(&["a", "b", "c"], None));
        page.add(0, share, part(&[], None));
        let page = page.finish(false);
        assert!(page.objects.is_empty());
        assert_eq!(page.page_token, "b", "c may still be there");
    }
}
