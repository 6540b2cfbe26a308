//! The gRPC codec of an outgoing stream. It writes the pieces of a batch straight into tonic's buffer, as a `PeerBatch`.
//!
//! A batch with a packed message carries all its messages in the field `packed`, which keeps their order. Any other
//! batch uses the field `messages`.

use super::Peers;
use super::outgoing::Outgoing;
use super::parts::Splitter;
use bytes::{BufMut, Bytes};
use prost::Message as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use understudy_proto::codec::{Exact, Messages};
use understudy_proto::{NodeId, v1};
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::flow::{Batch, Piece};
use understudy_wire::peer::packed::KIND_PROTOBUF;

/// The protobuf key of `PeerBatch.packed`: field 13, length-delimited.
const PACKED_KEY: u8 = 13 << 3 | 2;

type Receipts = Messages<v1::PeerBatch, v1::PeerReceipt>;

/// Encodes batches, and decodes receipts.
pub struct BatchCodec {
    pub peers: Arc<Peers>,
    pub to: NodeId,
}

impl Codec for BatchCodec {
    type Encode = Batch<Outgoing>;
    type Decode = v1::PeerReceipt;
    type Encoder = BatchEncoder;
    type Decoder = <Receipts as Codec>::Decoder;

    fn encoder(&mut self) -> BatchEncoder {
        BatchEncoder {
            peers: self.peers.clone(),
            to: self.to,
            splitter: Splitter::default(),
            sent_level: None,
        }
    }

    fn decoder(&mut self) -> Self::Decoder {
        Receipts::default().decoder()
    }
}

pub struct BatchEncoder {
    peers: Arc<Peers>,
    to: NodeId,
    splitter: Splitter,
    /// The feature level of the previous batch.
    sent_level: Option<FeatureLevel>,
}

impl BatchEncoder {
    /// Returns the fields of the next batch other than its messages.
    fn header(&mut self, receipt: Option<u64>) -> v1::PeerBatch {
        let peers = &*self.peers;
        let mut header = v1::PeerBatch {
            stop_stage: peers.stage.load(Relaxed),
            receipt: receipt.unwrap_or(0),
            ..v1::PeerBatch::default()
        };
        let level = peers.directory.read().settings().feature_level;
        let packs = level.has(Feature::PackedMessages);
        if self.sent_level.replace(level) != Some(level) {
            peers.packs.store(packs, Relaxed);
        } else if packs {
            return header;
        }
        header.cluster_id = Bytes::copy_from_slice(&peers.cluster.to_bytes());
        header.from_node = peers.me.node.0;
        header.from_store = Bytes::copy_from_slice(&peers.me.store.to_bytes());
        header.from_incarnation = peers.me.incarnation.0;
        header.to_node = self.to.0;
        header.feature_level = level.0;
        header
    }
}

impl Encoder for BatchEncoder {
    type Item = Batch<Outgoing>;
    type Error = Status;

    fn encode(&mut self, mut batch: Self::Item, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        self.peers.sent.count(&batch.pieces);
        for piece in &mut batch.pieces {
            self.splitter.cut(piece);
        }
        let header = self.header(batch.receipt);
        write_batch(header, batch.pieces, out, EncodeBuf::reserve);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        Exact::<v1::PeerBatch>::default().buffer_settings()
    }
}

/// Writes a batch whose pieces each hold a message or a part. `reserve` is called first, with the exact size.
pub(super) fn write_batch<B: BufMut>(
    mut header: v1::PeerBatch,
    pieces: Vec<Piece<Outgoing>>,
    out: &mut B,
    reserve: impl FnOnce(&mut B, usize),
) {
    const FITS: &str = "the buffer grows as needed";
    let messages = || pieces.iter().filter_map(|piece| piece.message.as_ref());
    if !messages().any(|message| matches!(message, Outgoing::Packed(_))) {
        let messages = pieces.into_iter().filter_map(|piece| match piece.message? {
            Outgoing::Protobuf(message) => Some(*message),
            Outgoing::Packed(_) => None,
        });
        header.messages = messages.collect();
        reserve(out, header.encoded_len());
        return header.encode(out).expect(FITS);
    }
    // One byte for the key or the kind, then the length and the content.
    let delimited = |length: usize| 1 + prost::length_delimiter_len(length) + length;
    let lengths = messages().map(|message| match message {
        Outgoing::Packed(message) => message.encoded_len(),
        Outgoing::Protobuf(message) => delimited(message.encoded_len()),
    });
    let run_bytes = lengths.sum();
    reserve(out, header.encoded_len() + delimited(run_bytes));
    header.encode(out).expect(FITS);
    out.put_u8(PACKED_KEY);
    prost::encode_length_delimiter(run_bytes, out).expect(FITS);
    for message in messages() {
        match message {
            Outgoing::Packed(message) => message.encode(out),
            Outgoing::Protobuf(message) => {
                out.put_u8(KIND_PROTOBUF);
                message.encode_length_delimited(out).expect(FITS);
            }
        }
    }
}
