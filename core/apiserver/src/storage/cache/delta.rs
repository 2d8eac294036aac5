//! A text as its differences from a similar one.
//!
//! A delta is a series of instructions: a length and as many literal bytes, then the length and the
//! offset of a part of the base. Numbers are in LEB128. Deltas exist only in memory.

use bytes::Bytes;
use std::fmt;

/// The length of the words by which a match is found, and so of the shortest match.
const WORD_BYTES: usize = 8;
/// The distance between the words of a base that are indexed.
const STRIDE_BYTES: usize = 4;

/// A text with an index of its words.
pub(super) struct Base {
    text: Bytes,
    /// The offset of a word, by its hash. There is at least one.
    offsets: Vec<u32>,
}

impl Base {
    pub(super) fn new(text: Bytes) -> Self {
        let mut offsets = vec![0; 1 + 2 * text.len() / STRIDE_BYTES];
        for at in (0..text.len()).step_by(STRIDE_BYTES) {
            if let Some(word) = text[at..].first_chunk() {
                let slot = slot_of(word, offsets.len());
                offsets[slot] = at as u32;
            }
        }
        Self { text, offsets }
    }

    pub(super) fn text(&self) -> &Bytes {
        &self.text
    }

    /// Returns the delta from which [`apply`] makes `text`.
    pub(super) fn delta(&self, text: &[u8]) -> Vec<u8> {
        let base = &self.text[..];
        let mut delta = Vec::with_capacity(text.len() / 2);
        let mut written = 0;
        let mut at = 0;
        while let Some(word) = text[at..].first_chunk() {
            let offset = self.offsets[slot_of(word, self.offsets.len())] as usize;
            if base[offset..].first_chunk() != Some(word) {
                at += 1;
                continue;
            }

            // Not every word is indexed, so the match may begin earlier.
            let before = common_suffix_len(&base[..offset], &text[written..at]);
            let after = common_prefix_len(&base[offset..], &text[at..]);
            let literal = &text[written..at - before];
            put_instruction(&mut delta, literal, before + after, offset - before);
            at += after;
            written = at;
        }
        put_instruction(&mut delta, &text[written..], 0, 0);
        delta
    }
}

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Base({} bytes)", self.text.len())
    }
}

/// Appends the text that a delta of `base` stands for.
pub(super) fn apply(base: &[u8], mut delta: &[u8], out: &mut Vec<u8>) {
    while !delta.is_empty() {
        let length = take_number(&mut delta);
        out.extend_from_slice(&delta[..length]);
        delta = &delta[length..];

        let length = take_number(&mut delta);
        let offset = take_number(&mut delta);
        out.extend_from_slice(&base[offset..offset + length]);
    }
}

fn slot_of(word: &[u8; WORD_BYTES], slots: usize) -> usize {
    let hash = u64::from_le_bytes(*word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // Only the high bits depend on the whole word.
    (((hash >> 32) * slots as u64) >> 32) as usize
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let mut length = 0;
    while let Some(word) = a[length..].first_chunk::<WORD_BYTES>()
        && b[length..].first_chunk() == Some(word)
    {
        length += WORD_BYTES;
    }
    let rest = a[length..].iter().zip(&b[length..]);
    length + rest.take_while(|(a, b)| a == b).count()
}

fn common_suffix_len(a: &[u8], b: &[u8]) -> usize {
    let pairs = a.iter().rev().zip(b.iter().rev());
    pairs.take_while(|(a, b)| a == b).count()
}

fn put_instruction(delta: &mut Vec<u8>, literal: &[u8], length: usize, offset: usize) {
    put_number(delta, literal.len());
    delta.extend_from_slice(literal);
    put_number(delta, length);
    put_number(delta, offset);
}

fn put_number(delta: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        delta.push(number as u8 | 0x80);
        number >>= 7;
    }
    delta.push(number as u8);
}

fn take_number(delta: &mut &[u8]) -> usize {
    let mut number = 0;
    let mut shift = 0;
    while let Some(byte) = delta.split_off_first() {
        number |= usize::from(byte & 0x7f) << shift;
        shift += 7;
        if byte & 0x80 == 0 {
            break;
        }
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Rng;

    #[test]
    fn delta_has_little_more_than_the_differences() {
        let base = String::from_iter((0..800).map(|n| format!("{n:04x} ")));
        let text = base.replace("0100", "changed").replace("0200 0201", "");
        let delta = Base::new(base.into()).delta(text.as_bytes());
        assert!(delta.len() < 40, "{}", delta.len());
    }

    #[test]
    fn any_text_is_restored_from_its_delta_of_any_base() {
        let mut rng = Rng::new(1);
        for _ in 0..2000 {
            // Few letters give many partial matches.
            let letters = 1 + rng.below(4);
            let length = rng.below(400);
            let base = Vec::from_iter((0..length).map(|_| rng.below(letters) as u8));
            let mut text = base.clone();
            for _ in 0..rng.below(6) {
                let start = rng.below(text.len() as u64 + 1) as usize;
                let end = text.len().min(start + rng.below(40) as usize);
                let length = rng.below(200);
                let inserted = Vec::from_iter((0..length).map(|_| rng.below(8) as u8));
                text.splice(start..end, inserted);
            }

            let delta = Base::new(base.clone().into()).delta(&text);
            let mut restored = Vec::new();
            apply(&base, &delta, &mut restored);
            assert_eq!(restored, text);
        }
    }
}
