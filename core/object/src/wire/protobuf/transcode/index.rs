//! The fields of all built-in types in one small hash table, with what the transcoder needs of each.

use std::sync::LazyLock;

use crate::schema::{Field, Shape, TypeId};
use crate::wire::protobuf::{TYPES, is_wrapped};

/// The table has 2 to the power of this many slots, about three for each field.
const SLOT_BITS: u32 = 13;
const SLOTS: usize = 1 << SLOT_BITS;

pub(super) static INDEX: LazyLock<Index> = LazyLock::new(Index::new);

pub(super) struct Index(Box<[Option<Entry>]>);

#[derive(Clone, Copy)]
pub(super) struct Entry {
    signature: u64,
    pub(super) of: TypeId,
    pub(super) number: u16,
    pub(super) within: u16,
    pub(super) encoding: Encoding,
}

#[derive(Clone, Copy)]
pub(super) enum Encoding {
    String,
    Metadata,
    FieldsV1,
    /// It follows from the shape of the type.
    ByShape,
    /// Only a tree can encode the field.
    Unsupported,
}

impl Index {
    fn new() -> Self {
        let mut index = Self(vec![None; SLOTS].into());
        let mut count = 0;
        for (parent, _) in TYPES.schema.types() {
            for field in TYPES
                .schema
                .fields(parent)
                .iter()
                .filter(|field| field.number != 0)
            {
                let padded = [field.name.as_bytes(), &[0; 8]].concat();
                let signature = signature(parent, &padded, field.name.len()).expect("it is padded");
                let slot = index.slot(signature);
                let encoding = index.0[slot].map_or(encoding(field), |_| Encoding::Unsupported);
                let Field {
                    of, number, within, ..
                } = *field;
                index.0[slot] = Some(Entry {
                    signature,
                    of,
                    number,
                    within,
                    encoding,
                });
                count += 1;
                assert!(count < SLOTS, "a search needs a free slot to end at");
            }
        }
        index
    }

    #[inline(always)]
    pub(super) fn get(&self, signature: u64) -> Option<&Entry> {
        self.0[self.slot(signature)].as_ref()
    }

    #[inline(always)]
    fn slot(&self, signature: u64) -> usize {
        let mut slot = (signature >> (64 - SLOT_BITS)) as usize;
        while self.0[slot]
            .as_ref()
            .is_some_and(|entry| entry.signature != signature)
        {
            slot = (slot + 1) % SLOTS;
        }
        slot
    }
}

/// Hashes a type with the length and both ends of the name that `text` starts with. That identifies
/// a field, and a stored object has no unknown ones. `text` must have eight bytes.
#[inline(always)]
pub(super) fn signature(parent: TypeId, text: &[u8], len: usize) -> Option<u64> {
    let first = u64::from_le_bytes(*text.first_chunk()?);
    let ends = match text.get(..len)?.last_chunk() {
        Some(last) => first ^ u64::from_le_bytes(*last).wrapping_mul(0xff51_afd7_ed55_8ccd),
        None => first & !(u64::MAX << (8 * len)),
    };
    let place = (u64::from(parent.0) << 32 | len as u64).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    Some((ends ^ place).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn encoding(field: &Field) -> Encoding {
    match TYPES.schema.shape(field.of) {
        Shape::String => Encoding::String,
        Shape::Raw if field.name == "fieldsV1" => Encoding::FieldsV1,
        _ if field.of == TYPES.object_meta => Encoding::Metadata,
        _ if is_wrapped(field) => Encoding::Unsupported,
        _ => Encoding::ByShape,
    }
}
