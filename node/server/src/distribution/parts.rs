//! Splits states into small messages. A subscriber on a slow connection must receive something every few seconds, and
//! data for slow subscribers waits in memory.

use prost::Message;
use understudy_proto::v1::Object;
use understudy_proto::v1::subscribe_response::{Kind, Update};

/// The maximum bytes of objects or file data per message. A larger object is sent alone.
pub const PART_BYTES: usize = 128 * 1024;

/// Returns the approximate encoded size of the objects.
pub fn size(objects: &[Object]) -> usize {
    objects.iter().map(Message::encoded_len).sum()
}

/// Returns the approximate size of a message, counting only its objects.
pub fn size_of(kind: &Kind) -> usize {
    match kind {
        Kind::Update(update) => size(&update.objects),
        Kind::Offer(offer) => size(&offer.objects),
        _ => 0,
    }
}

/// Splits an update into parts of about `PART_BYTES`.
pub fn in_parts(update: Update) -> Vec<Update> {
    if update.objects.len() < 2 {
        return vec![update];
    }
    let common = Update {
        through: update.through,
        whole: update.whole,
        cut_off: update.cut_off,
        more: true,
        ..Update::default()
    };
    let is_last = !update.more;
    let (mut part, mut bytes, mut parts) = (common.clone(), 0, Vec::new());
    part.deleted = update.deleted;
    part.unchanged = update.unchanged;
    for object in update.objects {
        let size = object.encoded_len();
        if bytes > 0 && bytes + size > PART_BYTES {
            parts.push(std::mem::replace(&mut part, common.clone()));
            bytes = 0;
        }
        bytes += size;
        part.objects.push(object);
    }
    part.more = !is_last;
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::v1::{Component, Pair, Value, value::Kind};

    #[test]
    fn splitting_an_update_preserves_its_contents() {
        let object = |number: usize, bytes: usize| Object {
            key: number.to_string().into(),
            components: vec![Component {
                value: Some(Value {
                    kind: Some(Kind::Data(vec![0; bytes].into())),
                }),
                ..Component::default()
            }],
            ..Object::default()
        };
        let sizes = [100_000, 20_000, 20_000, 1_000_000, 5];
        let objects = sizes.iter().enumerate();
        let update = Update {
            through: Some(Pair {
                epoch: 1,
                version: 9,
            }),
            objects: objects
                .map(|(number, bytes)| object(number, *bytes))
                .collect(),
            deleted: vec!["gone".into()],
            ..Update::default()
        };
        let parts = in_parts(update.clone());
        let counts: Vec<usize> = parts.iter().map(|part| part.objects.len()).collect();
        assert_eq!(counts, [2, 1, 1, 1]);
        let more: Vec<bool> = parts.iter().map(|part| part.more).collect();
        assert_eq!(more, [true, true, true, false]);
        assert!(parts.iter().all(|part| part.through == update.through));
        let (mut objects, mut deleted) = (Vec::new(), Vec::new());
        for part in parts {
            objects.extend(part.objects);
            deleted.extend(part.deleted);
        }
        assert_eq!((objects, deleted), (update.objects, update.deleted));
    }
}
