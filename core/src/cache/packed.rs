//! The compact form of a cached object.
//!
//! A [`Packed`] is an [`Object`] itself, so indexes and subscribers pass it on like any other. It is
//! decoded where an object gets its type back, which is outside the cache's lock.

use super::growth::Growth;
use std::{
    any::Any,
    sync::{Arc, OnceLock},
};

pub(super) type Object = Arc<dyn Any + Send + Sync>;

/// The conversion of a cache's objects to bytes and back.
pub(super) trait Codec: Send + Sync {
    /// Returns the bytes of `object`, if they decode to an equal one.
    fn encode(&self, object: &dyn Any) -> Option<Box<[u8]>>;
    /// Decodes a result of [`encode`](Self::encode), or the bytes that an object came with.
    fn decode(&self, bytes: &[u8]) -> Object;
    /// Returns the cache's counter. It is here because a packed object has no other link to that.
    fn growth(&self) -> &Growth;
}

pub(super) struct TypedCodec<T> {
    pub(super) encode: fn(&T) -> Option<Vec<u8>>,
    pub(super) decode: fn(&[u8]) -> Option<T>,
    pub(super) growth: Growth,
}

impl<T: PartialEq + Send + Sync + 'static> Codec for TypedCodec<T> {
    fn encode(&self, object: &dyn Any) -> Option<Box<[u8]>> {
        let object = object.downcast_ref()?;
        let bytes = (self.encode)(object)?;
        // A copy, because an allocator may shrink a buffer without freeing the rest.
        ((self.decode)(&bytes)? == *object).then(|| bytes.as_slice().into())
    }

    fn decode(&self, bytes: &[u8]) -> Object {
        Arc::new((self.decode)(bytes).expect("bytes that were decoded once should decode again"))
    }

    fn growth(&self) -> &Growth {
        &self.growth
    }
}

/// An object as bytes. They are kept while it is read, so packing it again needs no encoding.
pub(super) struct Packed {
    bytes: Box<[u8]>,
    codec: Arc<dyn Codec>,
    decoded: OnceLock<Object>,
}

impl Packed {
    /// Returns `None` if `object` would not survive the round trip.
    pub(super) fn new(object: &Object, codec: &Arc<dyn Codec>) -> Option<Self> {
        Some(Self {
            bytes: codec.encode(&**object)?,
            codec: codec.clone(),
            decoded: OnceLock::new(),
        })
    }

    /// Holds `object` together with the `bytes` that it was decoded from.
    pub(super) fn with_source(object: Object, bytes: &[u8], codec: Arc<dyn Codec>) -> Self {
        Self {
            bytes: bytes.into(),
            codec,
            decoded: OnceLock::from(object),
        }
    }

    /// Returns the decoded object, and keeps the result of `decode` if there is none.
    fn decoded_or(&self, decode: impl FnOnce() -> Object) -> &Object {
        self.decoded.get_or_init(|| {
            self.codec.growth().add();
            decode()
        })
    }

    /// Drops the decoded object, unless a reader holds it. Returns whether it is gone.
    pub(super) fn release(&mut self) -> bool {
        let is_held = |object| Arc::strong_count(object) > 1;
        if self.decoded.get().is_some_and(is_held) {
            return false;
        }
        self.decoded.take();
        true
    }
}

/// Returns whether [`unpacked`] would have to decode `object`.
pub(super) fn needs_decoding(object: &Object) -> bool {
    let packed = object.downcast_ref::<Packed>();
    packed.is_some_and(|packed| packed.decoded.get().is_none())
}

/// Returns `object` in its own type. A packed one is decoded once for all readers.
pub(super) fn unpacked(object: &Object) -> &Object {
    let Some(packed) = object.downcast_ref::<Packed>() else {
        return object;
    };
    packed.decoded_or(|| packed.codec.decode(&packed.bytes))
}

/// Returns `object` in its own type, and leaves a packed one as it is.
pub(super) fn peeked(object: &Object) -> Object {
    let Some(packed) = object.downcast_ref::<Packed>() else {
        return object.clone();
    };
    let decoded = packed.decoded.get().cloned();
    decoded.unwrap_or_else(|| packed.codec.decode(&packed.bytes))
}

/// Hands a result of [`peeked`] to the later readers of `object`.
pub(super) fn keep_decoded(object: &Object, decoded: Object) {
    if let Some(packed) = object.downcast_ref::<Packed>() {
        packed.decoded_or(|| decoded);
    }
}
