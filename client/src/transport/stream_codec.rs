//! The gRPC call of a pipe, with a codec that is cheaper per request than that of the generated stub.

use super::channel::Channel;
use super::stream_item::{StreamItem, put_uint, uint_len};
use bytes::{Buf, Bytes};
use futures::Stream;
use prost::Message;
use smallvec::SmallVec;
use tonic::client::Grpc;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use understudy_proto::codec::Exact;
use understudy_proto::limits::{INTERNAL_MESSAGE_BYTES_MAX, PUBLIC_MESSAGE_BYTES_MAX};
use understudy_proto::v1;

const PATH: &str = "/understudy.v1.Objects/ExecuteStream";
/// The number of the field `StreamRequest.sent_us`.
const SENT_US: u32 = 2;

/// The contents of a `StreamRequest`: requests with their tags. A batch of one request allocates nothing.
#[derive(Debug)]
pub(super) struct Batch {
    pub items: SmallVec<(u64, StreamItem), 1>,
    pub sent_us: u64,
}

/// Calls `Objects.ExecuteStream`. Returns the encoded responses, for [`decode_into`].
pub(super) async fn execute_stream(
    channel: Channel,
    batches: impl Stream<Item = Batch> + Send + 'static,
) -> Result<Streaming<Bytes>, Status> {
    // Servers of release 558b942 put all waiting responses into one message, however large it gets.
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PUBLIC_MESSAGE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    let path = PathAndQuery::from_static(PATH);
    let response = grpc.streaming(Request::new(batches), path, StreamCodec);
    Ok(response.await?.into_inner())
}

/// Appends the responses in `message` to `response`, whose memory the caller can reuse. Keys and values share the
/// memory of `message`.
pub(super) fn decode_into(
    response: &mut v1::StreamResponse,
    message: &Bytes,
) -> Result<(), Status> {
    let merged = response.merge(SharedSlice {
        rest: message,
        message,
    });
    merged.map_err(|error| Status::internal(error.to_string()))
}

/// The unread part of a message. prost advances its buffer after each varint, which costs far less on a slice than on
/// tonic's buffer. With a plain slice, prost would copy keys and values.
struct SharedSlice<'a> {
    rest: &'a [u8],
    message: &'a Bytes,
}

impl Buf for SharedSlice<'_> {
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        self.rest
    }

    fn advance(&mut self, count: usize) {
        self.rest = &self.rest[count..];
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        self.message.slice_ref(taken)
    }
}

struct StreamCodec;

impl Codec for StreamCodec {
    type Encode = Batch;
    type Decode = Bytes;
    type Encoder = StreamCodec;
    type Decoder = StreamCodec;

    fn encoder(&mut self) -> StreamCodec {
        StreamCodec
    }

    fn decoder(&mut self) -> StreamCodec {
        StreamCodec
    }
}

impl Encoder for StreamCodec {
    type Item = Batch;
    type Error = Status;

    fn encode(&mut self, batch: Batch, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let items = || batch.items.iter();
        let bytes: usize = items().map(|(tag, item)| item.encoded_len(*tag)).sum();
        // The exact size, because tonic would keep a large buffer allocated to use its spare capacity.
        buffer.reserve(bytes + uint_len(batch.sent_us));
        items().for_each(|(tag, item)| item.encode(*tag, buffer));
        put_uint(SENT_US, batch.sent_us, buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        stub_buffer_settings()
    }
}

impl Decoder for StreamCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        stub_buffer_settings()
    }
}

/// Returns the buffer sizes of the generated stubs.
fn stub_buffer_settings() -> BufferSettings {
    Exact::<v1::StreamRequest>::default().buffer_settings()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    #[test]
    fn intact_and_corrupt_responses_decode_as_with_a_plain_buffer() {
        let object = v1::Object {
            key: Bytes::from_static(b"key"),
            components: vec![v1::Component::default(); 2],
            ttl_ms: Some(u64::MAX),
            ..Default::default()
        };
        let read = v1::ReadResponse {
            objects: vec![v1::ObjectOrAbsent {
                object: Some(object),
            }],
            ..Default::default()
        };
        let kind = Some(v1::stream_answer::Kind::Read(read));
        let responses = vec![v1::StreamAnswer { tag: 1 << 40, kind }; 2];
        let intact = v1::StreamResponse { answers: responses }.encode_to_vec();
        let mut rng = StdRng::seed_from_u64(1);
        for round in 0..5_000 {
            let mut bytes = intact.clone();
            for _ in 0..round % 3 {
                bytes[rng.next_u32() as usize % intact.len()] = rng.next_u32() as u8;
            }
            if round % 4 == 3 {
                bytes.truncate(rng.next_u32() as usize % intact.len());
            }
            let expected =
                v1::StreamResponse::decode(&bytes[..]).map_err(|error| error.to_string());
            let mut response = v1::StreamResponse::default();
            let decoded = decode_into(&mut response, &bytes.into());
            let decoded = decoded.map_err(|status| status.message().to_string());
            assert_eq!(decoded.map(|()| response), expected, "round {round}");
        }
    }
}
