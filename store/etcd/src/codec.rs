//! A protobuf codec with smaller buffers than tonic's default.

use bytes::BufMut;
use prost::Message;
use std::marker::PhantomData;
use tonic::{
    Status,
    codec::{BufferSettings, EncodeBuf},
};
use tonic_prost::ProstDecoder;

/// Returns buffer settings that fit a typical message and batch those of a stream.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

/// The codec used by the generated clients and servers.
#[derive(Debug)]
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }
    fn decoder(&mut self) -> ProstDecoder<U> {
        decoder()
    }
}

pub(crate) fn decoder<U>() -> ProstDecoder<U> {
    ProstDecoder::new(small_buffers())
}

#[derive(Debug)]
pub(crate) struct Encoder<T>(PhantomData<T>);

impl<T: Message> tonic::codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    /// Writes the message in one call, because tonic's buffer is slow for single bytes.
    fn encode(&mut self, message: T, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&message.encode_to_vec());
        Ok(())
    }
    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}
