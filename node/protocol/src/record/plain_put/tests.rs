//! Property tests that compare plain puts with the general path.

use super::*;
use crate::evaluate::perform;
use crate::record::Body;
use proptest::prelude::*;
use understudy_proto::{ClientId, NamespaceId, Sequence, ShardId};

fn positions() -> impl Strategy<Value = LogPosition> {
    let number = || prop_oneof![0..300u64, any::<u64>()];
    (number(), number()).prop_map(|(epoch, version)| LogPosition::new(epoch, version))
}

fn ids() -> impl Strategy<Value = RequestId> {
    (1..u128::MAX, any::<u64>()).prop_map(|(client, sequence)| RequestId {
        client: ClientId(client),
        sequence: Sequence(sequence),
    })
}

fn values() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from)
}

/// Mostly plain objects, and some with a counter, a named component or an expiry time.
fn objects() -> impl Strategy<Value = Object> {
    let parts = (positions(), positions(), ids(), values(), 0..8);
    parts.prop_map(|(last, written, id, value, kind)| {
        let mut object = Object::plain(value, last_write(last, id));
        object.components[0].pair = written;
        match kind {
            0 => object.components[0].value = Value::Counter(7),
            1 => object.components[0].name = Bytes::from_static(b"name"),
            2 => object.components.push(crate::ttl::component(9, written)),
            _ => {}
        }
        object
    })
}

fn cases() -> impl Strategy<Value = (LogEntry<()>, Request, Option<Object>)> {
    let header = (positions(), positions(), positions(), any::<[u64; 3]>());
    let header = header.prop_map(|(position, previous, start, numbers)| LogEntry {
        format: Format::Short,
        shard: ShardId(numbers[0]),
        position,
        previous,
        previous_epoch_start: start,
        previous_checksum: numbers[1],
        time_ms: numbers[2],
        body: (),
    });
    let request = (ids(), "[a-z]{1,200}", values()).prop_map(|(id, key, value)| {
        let ops = vec![Op::Put {
            key: key.into(),
            value,
        }];
        Request::new(id, NamespaceId(1), ops, Vec::new(), Sequence(0))
    });
    (header, request, prop::option::of(objects()))
}

/// Builds the record as for any other request.
fn evaluated(header: &LogEntry<()>, request: &Request, before: &Option<Object>) -> Record {
    let key = request.ops[0].key();
    let lookup = |other: &Bytes| Ok::<_, ()>(before.clone().filter(|_| other == key));
    let (body, _) = perform(request.clone(), header.position, lookup).unwrap();
    header.with_body(Body::Request(Box::new(body)))
}

fn assert_matches_decoded(view: &PutView<'_>, put: &PlainPut, record: &Record) {
    assert_eq!(
        Vec::from_iter(record.dedup_after()),
        [(put.id(), Some(put.entry()))]
    );
    assert_eq!(view.entry(), put.entry());
    let [change] = record.changes() else {
        panic!("a plain put changes one object");
    };
    assert_eq!(change.key, put.key());
    assert_eq!(record.old_objects().get(change), Some(put.old_object()));
    let after = change.apply(put.old_object(), record.position, put.id());
    assert_eq!(after, Ok(Some(put.object())));
    let mut stored = Vec::new();
    view.encode_object(&mut stored);
    assert_eq!(stored, put.object().encode());
}

proptest! {
    #[test]
    fn a_plain_put_has_the_bytes_and_effects_of_the_evaluated_request((header, request, before) in cases()) {
        let record = evaluated(&header, &request, &before);
        let parsed = PlainPut::following((header.previous, header.previous_checksum), record.encode());
        let put = PlainPut::run(&header, &request, before.as_ref());
        prop_assert_eq!(&put, &parsed.ok());
        prop_assert_eq!(put.is_some(), before.as_ref().is_none_or(|it| Replaced::of(it).is_some()));
        if let Some(put) = put {
            prop_assert_eq!(put.old_object(), before);
            assert_matches_decoded(&PutView::parse(&put.record.bytes).unwrap(), &put, &record);
            let other_log = (header.previous, !header.previous_checksum);
            prop_assert!(PlainPut::following(other_log, put.record).is_err());
        }
    }

    #[test]
    fn changed_bytes_are_rejected_or_read_as_the_decoder_reads_them(
        (header, request, before) in cases(),
        byte in prop_oneof![0..10u8, any::<u8>()],
    ) {
        let original = evaluated(&header, &request, &before).encode();
        for at in 4..original.bytes.len() {
            prop_assert!(PutView::parse(&original.bytes[..at]).is_none());
            let mut bytes = original.bytes.to_vec();
            bytes[at] = byte;
            let Some(view) = PutView::parse(&bytes) else { continue };
            let changed = EncodedRecord { position: view.position, bytes: bytes.clone().into(), checksum: 0 };
            let record = Record::decode_verified(&changed).unwrap();
            let put = PlainPut::following((record.previous, record.previous_checksum), changed).unwrap();
            assert_matches_decoded(&view, &put, &record);
        }
    }
}
