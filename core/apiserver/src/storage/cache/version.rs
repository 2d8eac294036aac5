//! The versions of objects in a log. Those that were replaced some time ago are packed.
//!
//! The objects of a resource have most of their text in common, with each other and with their own
//! earlier versions. A packed version is a delta of a recent one that stays whole, so unpacking
//! takes one step.

use super::{
    Object,
    delta::{self, Base},
};
use bytes::Bytes;
use std::{borrow::Cow, fmt, sync::Arc};

/// Larger objects stay whole, because writers wait while one is packed.
const MAX_PACKED_BYTES: usize = 256 << 10;
/// The number of versions for which a base is tried before another replaces it. Bases stay whole.
const MIN_BASE_USES: usize = 8;

/// An object at one revision.
#[derive(Clone, Debug)]
pub(super) enum Version {
    Whole(Arc<Object>),
    Packed(Arc<Packed>),
}

pub(super) struct Packed {
    /// The object with an empty text.
    shell: Object,
    base: Bytes,
    delta: Box<[u8]>,
    stored_bytes: usize,
    node: Box<str>,
}

/// The state for packing the versions of one resource.
#[derive(Debug, Default)]
pub(super) struct Packer {
    base: Option<Base>,
    uses: usize,
}

impl Version {
    pub(super) fn key(&self) -> &Arc<str> {
        match self {
            Self::Whole(object) => object.key(),
            Self::Packed(packed) => packed.shell.key(),
        }
    }

    pub(super) fn namespace(&self) -> &str {
        match self {
            Self::Whole(object) => object.namespace(),
            Self::Packed(packed) => packed.shell.namespace(),
        }
    }

    /// Returns `spec.nodeName`.
    pub(super) fn node(&self) -> Cow<'_, str> {
        match self {
            Self::Whole(object) => object.node(),
            Self::Packed(packed) => Cow::Borrowed(&packed.node),
        }
    }

    /// Returns the size of the whole text.
    pub(super) fn stored_bytes(&self) -> usize {
        match self {
            Self::Whole(object) => object.stored().len(),
            Self::Packed(packed) => packed.stored_bytes,
        }
    }

    pub(super) fn unpack(self) -> Arc<Object> {
        match self {
            Self::Whole(object) => object,
            Self::Packed(packed) => {
                let mut text = Vec::with_capacity(packed.stored_bytes);
                delta::apply(&packed.base, &packed.delta, &mut text);
                Arc::new(packed.shell.with_text(text.into()))
            }
        }
    }
}

impl Packer {
    /// Returns the packed form of an object, unless it is to stay whole.
    pub(super) fn pack(&mut self, object: &Object) -> Option<Version> {
        let text = object.stored();
        if text.len() > MAX_PACKED_BYTES {
            return None;
        }
        let Some(base) = &self.base else {
            self.rebase(text);
            return None;
        };

        let delta = base.delta(text);
        self.uses += 1;
        if delta.len() > text.len() / 4 && self.uses >= MIN_BASE_USES {
            self.rebase(text);
            return None;
        }
        if delta.len() > text.len() * 3 / 4 {
            return None;
        }
        Some(Version::Packed(Arc::new(Packed {
            shell: object.with_text(Bytes::new()),
            base: base.text().clone(),
            // Shrinking the buffer in place would fragment the heap.
            delta: delta[..].into(),
            stored_bytes: text.len(),
            node: object.node().into(),
        })))
    }

    fn rebase(&mut self, text: &Bytes) {
        self.base = Some(Base::new(text.clone()));
        self.uses = 0;
    }
}

impl fmt::Debug for Packed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} in {} bytes", self.shell, self.delta.len())
    }
}
