//! A property test that compares the overlay with plain maps.

use super::*;
use crate::object::LastWrite;
use crate::record::{Format, LogEntry};
use crate::request::{Op, Request};
use proptest::prelude::*;
use understudy_proto::{LogPosition, NamespaceId, ShardId};

const KEYS: u8 = 5;
const CLIENTS: u8 = 3;
const SEQUENCES: u64 = 4;

#[derive(Clone, Debug)]
enum Step {
    Plain(u8, RequestId, PutEffects),
    /// More plain puts than `recent` holds.
    Burst,
    Delete(u8),
    Expire(RequestId),
    NextBatch,
    Persist,
}

fn id(client: u8, sequence: u64) -> RequestId {
    RequestId {
        client: ClientId(client.into()),
        sequence: Sequence(sequence),
    }
}

fn steps() -> impl Strategy<Value = Step> {
    let ids = || (0..CLIENTS, 0..SEQUENCES).prop_map(|(client, sequence)| id(client, sequence));
    let effects = [PutEffects::Entry, PutEffects::Object, PutEffects::Both];
    let plain = (0..KEYS, ids(), prop::sample::select(effects.to_vec()));
    prop_oneof![
        40 => plain.prop_map(|(key, id, effects)| Step::Plain(key, id, effects)),
        1 => Just(Step::Burst),
        4 => (0..KEYS).prop_map(Step::Delete),
        4 => ids().prop_map(Step::Expire),
        20 => Just(Step::NextBatch),
        12 => Just(Step::Persist),
    ]
}

/// Gives the same writes to two overlays: to one as plain puts, and to the other as objects and entries.
#[derive(Default)]
struct Pair {
    plain: Overlay,
    indexed: Overlay,
    objects: BTreeMap<u8, Object>,
    version: u64,
    emitted: u64,
    persisted: u64,
}

impl Pair {
    fn put(&mut self, key: u8, id: RequestId, effects: PutEffects) {
        self.version += 1;
        let header = LogEntry {
            format: Format::Short,
            shard: ShardId(1),
            position: LogPosition::new(1, self.version),
            previous: LogPosition::ZERO,
            previous_epoch_start: LogPosition::ZERO,
            previous_checksum: 0,
            time_ms: 0,
            body: (),
        };
        let (name, value) = (
            Bytes::from(vec![key]),
            Bytes::from(self.version.to_string()),
        );
        let ops = vec![Op::Put {
            key: name.clone(),
            value: value.clone(),
        }];
        let request = Request::new(id, NamespaceId(1), ops, Vec::new(), Sequence(0));
        let put = PlainPut::run(&header, &request, self.objects.get(&key)).unwrap();
        let batch = self.emitted + 1;
        if effects != PutEffects::Entry {
            let last = LastWrite {
                pair: header.position,
                request: id,
            };
            let after = Object::plain(value, last);
            let before = self.objects.insert(key, after.clone());
            self.indexed.put_object(batch, name, before, Some(after));
        }
        if effects != PutEffects::Object {
            self.indexed.put_dedup(batch, id, Some(put.entry()));
        }
        self.plain.put_plain(batch, put, effects);
    }

    fn run(&mut self, step: Step) {
        let batch = self.emitted + 1;
        match step {
            Step::Plain(key, id, effects) => self.put(key, id, effects),
            Step::Burst => (0..=RECENT_MAX).for_each(|_| self.put(0, id(0, 1), PutEffects::Both)),
            Step::Delete(key) => {
                let before = self.objects.remove(&key);
                for overlay in [&mut self.plain, &mut self.indexed] {
                    overlay.put_object(batch, vec![key].into(), before.clone(), None);
                }
            }
            Step::Expire(id) => {
                self.plain.put_dedup(batch, id, None);
                self.indexed.put_dedup(batch, id, None);
            }
            Step::NextBatch => self.emitted += 1,
            Step::Persist => {
                self.persisted = self.emitted.min(self.persisted + 1);
                self.plain.on_persisted(self.persisted);
                self.indexed.on_persisted(self.persisted);
            }
        }
    }
}

proptest! {
    #[test]
    fn plain_puts_read_the_same_as_their_objects_and_entries(steps in prop::collection::vec(steps(), 0..60)) {
        let mut pair = Pair::default();
        for step in steps {
            pair.run(step);
            let Pair { plain, indexed, .. } = &pair;
            prop_assert!(plain.recent.len() <= RECENT_MAX);
            for key in (0..KEYS).map(|key| [key]) {
                prop_assert_eq!(plain.newest(&key), indexed.newest(&key));
                prop_assert_eq!(plain.durable(&key), indexed.durable(&key));
                prop_assert!(plain.newest_from(&key).eq(indexed.newest_from(&key)));
            }
            for client in 0..CLIENTS {
                let client_id = ClientId(client.into());
                prop_assert_eq!(plain.newest_request(client_id), indexed.newest_request(client_id));
                for id in (0..SEQUENCES).map(|sequence| id(client, sequence)) {
                    prop_assert_eq!(plain.dedup(id), indexed.dedup(id));
                }
            }
        }
    }
}
