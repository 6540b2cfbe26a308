//! Converts messages to and from JSON as etcd's gateway does: 64-bit numbers are strings, bytes are base64, and zero or
//! empty fields are omitted. Field names are those of the `.proto` files, and unknown fields are ignored.

use prost::{Message, Name};
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use std::sync::LazyLock;

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let descriptors: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"));
    DescriptorPool::decode(descriptors).expect("the build wrote it")
});

fn descriptor<M: Name>() -> MessageDescriptor {
    let name = M::full_name();
    POOL.get_message_by_name(&name)
        .expect("the message is in the compiled descriptors")
}

/// Reads a message.
///
/// # Errors
/// The text is not JSON, or a field has a value of the wrong type.
pub fn from_json<M: Message + Name + Default>(text: &[u8]) -> Result<M, String> {
    let mut reader = serde_json::Deserializer::from_slice(text);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let read = DynamicMessage::deserialize_with_options(descriptor::<M>(), &mut reader, &options);
    let message = read.map_err(|error| error.to_string())?;
    reader.end().map_err(|error| error.to_string())?;
    message.transcode_to().map_err(|error| error.to_string())
}

/// Writes a message.
pub fn to_json<M: Message + Name>(message: &M) -> Vec<u8> {
    let mut dynamic = DynamicMessage::new(descriptor::<M>());
    dynamic
        .transcode_from(message)
        .expect("both come from the same descriptors");
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut text = Vec::new();
    let mut writer = serde_json::Serializer::new(&mut text);
    dynamic
        .serialize_with_options(&mut writer, &options)
        .expect("writing to a vector cannot fail");
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnResponse};
    use crate::messages::mvccpb::KeyValue;

    #[test]
    fn messages_are_written_as_by_etcd() {
        let header = Some(ResponseHeader {
            cluster_id: u64::MAX,
            revision: 3,
            ..ResponseHeader::default()
        });
        let answer = RangeResponse {
            header,
            kvs: vec![KeyValue {
                key: "a".into(),
                lease: 5,
                ..KeyValue::default()
            }],
            ..RangeResponse::default()
        };
        let expected = r#"{"header":{"cluster_id":"18446744073709551615","revision":"3"},"kvs":[{"key":"YQ==","lease":"5"}]}"#;
        assert_eq!(String::from_utf8(to_json(&answer)).unwrap(), expected);
        let failed = TxnResponse {
            header,
            ..TxnResponse::default()
        };
        assert!(
            !String::from_utf8(to_json(&failed))
                .unwrap()
                .contains("succeeded")
        );
    }

    #[test]
    fn requests_are_read_as_programs_write_them() {
        let read = |text: &str| from_json::<RangeRequest>(text.as_bytes());
        let request = read(
            r#"{"key":"YQ","rangeEnd":"Yg==","limit":"2","revision":7,"sort_order":"DESCEND","new":1}"#,
        );
        let request = request.unwrap();
        assert_eq!(
            (&request.key[..], &request.range_end[..]),
            (&b"a"[..], &b"b"[..])
        );
        assert_eq!(
            (request.limit, request.revision, request.sort_order),
            (2, 7, 2)
        );
        assert!(read(r#"{"key":{}}"#).is_err() && read("{").is_err() && read("{} {}").is_err());
    }
}
