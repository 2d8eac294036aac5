//! Encoded responses from the zone, by the bytes of their queries.
//!
//! Resolvers repeat the same few queries, so most need neither decoding nor encoding.

use std::collections::BTreeMap;

/// The cache is emptied when it reaches this size.
const MAX_BYTES: usize = 8 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;
const ID_BYTES: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Responses {
    /// The zone's serial number when the entries were made.
    serial: u32,
    /// By the query without its id.
    entries: BTreeMap<Box<[u8]>, Box<[u8]>>,
    bytes: usize,
}

impl Responses {
    /// Returns the response to `query`, if there is one from the zone at `serial`.
    pub(super) fn get(&mut self, serial: u32, query: &[u8]) -> Option<Vec<u8>> {
        if serial != self.serial {
            *self = Self::at(serial);
        }
        let (id, key) = query.split_at_checked(ID_BYTES)?;
        let mut response = self.entries.get(key)?.to_vec();
        response[..ID_BYTES].copy_from_slice(id);
        Some(response)
    }

    /// Keeps the response to the query that [`get`](Self::get) has just missed.
    pub(super) fn insert(&mut self, query: &[u8], response: &[u8]) {
        let bytes = query.len() + response.len() + ENTRY_OVERHEAD_BYTES;
        if self.bytes + bytes > MAX_BYTES {
            *self = Self::at(self.serial);
        }
        self.bytes += bytes;
        self.entries
            .insert(query[ID_BYTES..].into(), response.into());
    }

    fn at(serial: u32) -> Self {
        Self {
            serial,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_takes_the_id_of_the_query_and_ends_with_its_serial() {
        let mut responses = Responses::default();
        assert_eq!(responses.get(1, b"aaquery"), None);
        responses.insert(b"aaquery", b"aaresponse");
        assert_eq!(responses.get(1, b"bbquery").unwrap(), b"bbresponse");
        assert_eq!(responses.get(1, b"b"), None);
        assert_eq!(responses.get(2, b"bbquery"), None);
    }

    #[test]
    fn distinct_queries_stay_within_the_bound() {
        let mut responses = Responses::default();
        for n in 0..20_000_u32 {
            responses.insert(&[*b"idid", n.to_be_bytes()].concat(), &[0; 1024]);
        }
        assert!(responses.entries.len() <= MAX_BYTES / 1024);
    }
}
