//! Converts messages to and from JSON as etcd's gateway does: 64-bit numbers are strings, bytes are base64, and zero or
//! empty fields are omitted. Field names are those of the `.proto` files, and unknown fields are ignored.

use bytes::Bytes;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor, SerializeOptions,
};
use std::sync::LazyLock;

/// The encoded descriptors of this package's `.proto` files.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"));

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the build wrote it"));

/// Converts the requests and responses of one method.
#[derive(Clone, Debug)]
pub struct JsonCodec(MethodDescriptor);

impl JsonCodec {
    /// `service` includes its package. Returns `None` if there is no such method.
    pub fn of_method(service: &str, name: &str) -> Option<JsonCodec> {
        let service = POOL.get_service_by_name(service)?;
        let mut methods = service.methods();
        methods.find(|method| method.name() == name).map(JsonCodec)
    }

    /// Converts a request from JSON to protobuf.
    ///
    /// # Errors
    /// The text is not JSON, or a field has a value of the wrong type.
    pub fn encode_request(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        let mut reader = serde_json::Deserializer::from_slice(text);
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let read = DynamicMessage::deserialize_with_options(self.0.input(), &mut reader, &options);
        let message = read.map_err(|error| error.to_string())?;
        reader.end().map_err(|error| error.to_string())?;
        Ok(message.encode_to_vec())
    }

    /// Converts a response from protobuf to JSON.
    ///
    /// # Errors
    /// The bytes are not a response of this method.
    pub fn decode_response(&self, encoded: Bytes) -> Result<Vec<u8>, String> {
        let message =
            DynamicMessage::decode(self.0.output(), encoded).map_err(|error| error.to_string())?;
        let options = SerializeOptions::new().use_proto_field_name(true);
        let mut writer = serde_json::Serializer::new(Vec::new());
        message
            .serialize_with_options(&mut writer, &options)
            .map_err(|error| error.to_string())?;
        Ok(writer.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnResponse};
    use crate::messages::mvccpb::KeyValue;

    fn codec(method: &str) -> JsonCodec {
        JsonCodec::of_method("etcdserverpb.KV", method).unwrap()
    }

    fn to_json(method: &str, response: &impl Message) -> Vec<u8> {
        codec(method)
            .decode_response(response.encode_to_vec().into())
            .unwrap()
    }

    #[test]
    fn messages_are_written_as_by_etcd() {
        let header = Some(ResponseHeader {
            cluster_id: u64::MAX,
            revision: 3,
            ..ResponseHeader::default()
        });
        let response = RangeResponse {
            header,
            kvs: vec![KeyValue {
                key: "a".into(),
                lease: 5,
                ..KeyValue::default()
            }],
            ..RangeResponse::default()
        };
        let expected = r#"{"header":{"cluster_id":"18446744073709551615","revision":"3"},"kvs":[{"key":"YQ==","lease":"5"}]}"#;
        assert_eq!(
            String::from_utf8(to_json("Range", &response)).unwrap(),
            expected
        );
        let failed = TxnResponse {
            header,
            ..TxnResponse::default()
        };
        assert!(
            !String::from_utf8(to_json("Txn", &failed))
                .unwrap()
                .contains("succeeded")
        );
    }

    #[test]
    fn requests_are_read_as_programs_write_them() {
        let read = |text: &str| codec("Range").encode_request(text.as_bytes());
        let request = read(
            r#"{"key":"YQ","rangeEnd":"Yg==","limit":"2","revision":7,"sort_order":"DESCEND","new":1}"#,
        );
        let request = RangeRequest::decode(&request.unwrap()[..]).unwrap();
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
