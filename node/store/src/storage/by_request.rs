//! An ordered map keyed by request id.
//!
//! Clients number their requests upwards and release the oldest first. So each client has a queue: new entries go to
//! the back, and released ones leave from the front, without a search. Other orders also work, but shift the following
//! entries.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use understudy_proto::{ClientId, RequestId, Sequence};

#[derive(Debug)]
pub struct ByRequest<T> {
    /// No queue is empty.
    clients: BTreeMap<ClientId, VecDeque<(Sequence, T)>>,
    length: usize,
}

impl<T> Default for ByRequest<T> {
    fn default() -> ByRequest<T> {
        ByRequest {
            clients: BTreeMap::new(),
            length: 0,
        }
    }
}

/// The place of one id, found with a single search.
pub struct Slot<'a, T> {
    queue: Entry<'a, ClientId, VecDeque<(Sequence, T)>>,
    sequence: Sequence,
    at: Result<usize, usize>,
    length: &'a mut usize,
}

impl<T> Slot<'_, T> {
    #[inline]
    pub fn get(&self) -> Option<&T> {
        match (&self.queue, self.at) {
            (Entry::Occupied(queue), Ok(at)) => Some(&queue.get()[at].1),
            _ => None,
        }
    }

    #[inline]
    pub fn set(self, new: T) {
        let queue = self.queue.or_insert_with(|| VecDeque::with_capacity(1));
        match self.at {
            Ok(at) => queue[at].1 = new,
            Err(at) if at == queue.len() => queue.push_back((self.sequence, new)),
            Err(at) => queue.insert(at, (self.sequence, new)),
        }
        *self.length += usize::from(self.at.is_err());
    }

    pub fn remove(self) {
        if let (Entry::Occupied(mut queue), Ok(at)) = (self.queue, self.at) {
            queue.get_mut().remove(at);
            *self.length -= 1;
            if queue.get().is_empty() {
                queue.remove();
            }
        }
    }
}

#[inline]
fn search<T>(queue: &VecDeque<(Sequence, T)>, sequence: Sequence) -> Result<usize, usize> {
    match queue.back() {
        Some((last, _)) if *last < sequence => Err(queue.len()),
        _ => queue.binary_search_by_key(&sequence, |(at, _)| *at),
    }
}

impl<T> ByRequest<T> {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn get(&self, id: RequestId) -> Option<&T> {
        let queue = self.clients.get(&id.client)?;
        let at = search(queue, id.sequence).ok()?;
        Some(&queue[at].1)
    }

    #[inline]
    pub fn slot(&mut self, id: RequestId) -> Slot<'_, T> {
        let queue = self.clients.entry(id.client);
        let at = match &queue {
            Entry::Occupied(queue) => search(queue.get(), id.sequence),
            Entry::Vacant(_) => Err(0),
        };
        Slot {
            queue,
            sequence: id.sequence,
            at,
            length: &mut self.length,
        }
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        let mut length = 0;
        self.clients.retain(|_, queue| {
            queue.retain(|(_, each)| keep(each));
            length += queue.len();
            !queue.is_empty()
        });
        self.length = length;
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (RequestId, &T)> {
        let clients = self.clients.iter();
        clients.flat_map(|(client, queue)| {
            let id = |sequence| RequestId {
                client: *client,
                sequence,
            };
            queue
                .iter()
                .map(move |(sequence, each)| (id(*sequence), each))
        })
    }

    /// Returns the entries after `after`, up to and including `upto`.
    pub fn after(
        &self,
        after: Option<RequestId>,
        upto: Option<RequestId>,
    ) -> impl Iterator<Item = (RequestId, &T)> {
        let from = after.map_or(Bound::Unbounded, |id| Bound::Included(id.client));
        let to = upto.map_or(Bound::Unbounded, |id| Bound::Included(id.client));
        let is_empty = matches!((after, upto), (Some(after), Some(upto)) if upto <= after);
        let clients = match is_empty {
            true => None,
            false => Some(self.clients.range((from, to))),
        };
        let clients = clients.into_iter().flatten();
        clients.flat_map(move |(client, queue)| {
            let first = match after.filter(|after| after.client == *client) {
                Some(after) => queue.partition_point(|(at, _)| *at <= after.sequence),
                None => 0,
            };
            let end = match upto.filter(|upto| upto.client == *client) {
                Some(upto) => queue.partition_point(|(at, _)| *at <= upto.sequence),
                None => queue.len(),
            };
            let id = |sequence| RequestId {
                client: *client,
                sequence,
            };
            let range = queue.range(first.min(end)..end);
            range.map(move |(sequence, each)| (id(*sequence), each))
        })
    }

    /// Returns the client's highest sequence number.
    pub fn last_of(&self, client: ClientId) -> Option<Sequence> {
        let (last, _) = self.clients.get(&client)?.back()?;
        Some(*last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(client: u128, sequence: u64) -> RequestId {
        RequestId {
            client: ClientId(client),
            sequence: Sequence(sequence),
        }
    }

    #[test]
    fn behaves_like_a_btree_map_in_any_order() {
        let (mut queues, mut map, mut rng) = (ByRequest::default(), BTreeMap::new(), 7_u64);
        for step in 0..20_000_u64 {
            rng = rng
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let some = id(u128::from(rng >> 33) % 5, (rng >> 40) % 50);
            match (rng >> 50) % 8 {
                0..4 => {
                    assert_eq!(queues.slot(some).get(), map.insert(some, step).as_ref());
                    queues.slot(some).set(step);
                }
                4..7 => {
                    assert_eq!(queues.slot(some).get(), map.remove(&some).as_ref());
                    queues.slot(some).remove();
                }
                _ if step % 100 == 0 => {
                    queues.retain(|each| each % 3 > 0);
                    map.retain(|_, each| *each % 3 > 0);
                }
                _ => {}
            }
            assert_eq!(queues.get(some), map.get(&some));
            assert_eq!(queues.len(), map.len());
            if step % 50 == 0 {
                let upto = id(3, (rng >> 44) % 50);
                let between = map.iter().filter(|(at, _)| **at > some && **at <= upto);
                let range = queues.after(Some(some), Some(upto));
                assert!(range.eq(between.map(|(at, each)| (*at, each))));
                assert!(queues.iter().eq(map.iter().map(|(at, each)| (*at, each))));
                let of_client = map.range(id(2, 0)..=id(2, u64::MAX)).next_back();
                let last = of_client.map(|(at, _)| at.sequence);
                assert_eq!(queues.last_of(ClientId(2)), last);
            }
        }
    }
}
