//! The gRPC codec. It works like tonic-prost's, but uses less memory per stream, because a server may have thousands
//! open.

use prost::Message;
use std::marker::PhantomData;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// The initial buffer size for each direction of a stream.
const BUFFER_BYTES: usize = 1024;
/// Small messages that are ready are sent together, up to this size.
const BATCH_BYTES: usize = 32 * 1024;

fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, BATCH_BYTES)
}

/// A codec that encodes `T` and decodes `U`.
#[derive(Debug)]
pub struct Messages<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Messages<T, U> {
    fn default() -> Messages<T, U> {
        Messages(PhantomData)
    }
}

impl<T, U> Codec for Messages<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Exact<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Exact<T> {
        Exact::default()
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(settings())
    }
}

/// An encoder that reserves exactly the size of each message. tonic would use the spare capacity of a large buffer for
/// later messages, and so keep the whole buffer allocated.
#[derive(Debug)]
pub struct Exact<T>(PhantomData<T>);

impl<T> Default for Exact<T> {
    fn default() -> Exact<T> {
        Exact(PhantomData)
    }
}

impl<T: Message> Encoder for Exact<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message
            .encode(buffer)
            .expect("the buffer has enough capacity");
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
