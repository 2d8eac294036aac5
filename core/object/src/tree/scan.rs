//! Finds the ends of values in compact JSON that is known to be valid.

use memchr::memmem::Finder;
use std::sync::LazyLock;

/// Returns the offset of the first quote, backslash or control character from `at` on, or the end.
#[inline(always)]
pub(crate) fn plain_end(text: &[u8], at: usize) -> usize {
    if let Some(near) = text.get(at..).and_then(<[u8]>::first_chunk::<24>) {
        for (index, word) in near.as_chunks().0.iter().enumerate() {
            let found = special_bytes(u64::from_le_bytes(*word));
            if found != 0 {
                return at + 8 * index + found.trailing_zeros() as usize / 8;
            }
        }
    }
    distant_plain_end(text, at)
}

fn distant_plain_end(text: &[u8], mut at: usize) -> usize {
    let is_special = |byte: u8| (byte == b'"') | (byte == b'\\') | (byte < 0x20);
    let rest = |at| text.get(at..).unwrap_or_default();
    // Without an early exit, the inner loop is vectorized.
    let is_plain = |block: &&[u8; 32]| {
        block
            .iter()
            .fold(0, |any, byte| any | u8::from(is_special(*byte)))
            == 0
    };
    at += 32 * rest(at).as_chunks().0.iter().take_while(is_plain).count();
    for word in rest(at).as_chunks().0 {
        match special_bytes(u64::from_le_bytes(*word)) {
            0 => at += 8,
            found => return at + found.trailing_zeros() as usize / 8,
        }
    }
    at + rest(at)
        .iter()
        .take_while(|byte| !is_special(**byte))
        .count()
}

/// Returns whether a text can stand between quotes as it is.
#[inline(always)]
pub(super) fn is_plain(text: &[u8]) -> bool {
    let word = |word: &[u8; 8]| special_bytes(u64::from_le_bytes(*word));
    let half = |half: &[u8; 4]| u64::from(u32::from_le_bytes(*half));
    match (text.last_chunk(), text.first_chunk().zip(text.last_chunk())) {
        (Some(last), _) => word(last) == 0 && text.as_chunks().0.iter().all(|each| word(each) == 0),
        (_, Some((low, high))) => special_bytes(half(low) | half(high) << 32) == 0,
        _ => distant_plain_end(text, 0) == text.len(),
    }
}

/// Returns a word whose lowest set bit is in the first quote, backslash or control character.
#[inline(always)]
fn special_bytes(word: u64) -> u64 {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    // Flipping bit 1 moves the quote next to the control characters.
    let low = (word ^ (ONES * 2)).wrapping_sub(ONES * 0x21);
    let backslash = (word ^ (ONES * b'\\' as u64)).wrapping_sub(ONES);
    (low | backslash) & !word & (ONES << 7)
}

/// Returns the offset of the quote that ends the string whose content includes `at`.
#[inline]
pub(crate) fn string_end(text: &[u8], mut at: usize) -> usize {
    loop {
        at = plain_end(text, at);
        match text.get(at) {
            Some(b'"') => return at,
            Some(b'\\') => at += 2,
            Some(_) => at += 1,
            None => return text.len(),
        }
    }
}

/// Returns the offset after the value that starts at `at`.
pub(crate) fn value_end(text: &[u8], mut at: usize) -> usize {
    let mut depth = 0usize;
    while let Some(byte) = text.get(at) {
        match byte {
            b'"' => at = string_end(text, at + 1),
            b'{' | b'[' => depth += 1,
            b',' | b'}' | b']' if depth == 0 => return at,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
    text.len()
}

/// Returns the offset after the `fieldsV1` object that starts at `start`, in a list of entries
/// whose other fields are strings. It is often half of an object's text.
pub fn fields_v1_end(text: &[u8], start: usize) -> usize {
    let end = entry_content(&text[start..]).and_then(without_subresource);
    end.map_or_else(|| value_end(text, start), |fields| start + fields.len())
}

/// Returns the text up to the brace that ends the entry, if a vectorized search can prove it.
///
/// Without an array in between, the entry ends before the first `,{` or `]` outside of a string.
/// Punctuation is outside if it leads to a quote and a letter, since no string ends that way.
fn entry_content(text: &[u8]) -> Option<&[u8]> {
    static NEXT_ITEM: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(",{"));
    let next = NEXT_ITEM.find(text).unwrap_or(text.len());
    let end = memchr::memchr2(b'[', b']', &text[..next]).unwrap_or(next);
    let is_outside = matches!(
        text[end..],
        [b',', b'{', b'"', b'a'..=b'z', ..]
            | [b']', b',', b'"', b'a'..=b'z', ..]
            | [b']', b'}', b',', b'"', b'a'..=b'z', ..]
            | [b']', b'}', b'}']
            | [b']']
    );
    text[..end].strip_suffix(b"}").filter(|_| is_outside)
}

fn without_subresource(mut entry: &[u8]) -> Option<&[u8]> {
    if let Some(open) = entry.strip_suffix(b"\"") {
        let quote = open.iter().rposition(|byte| *byte == b'"')?;
        entry = open[..quote].strip_suffix(br#","subresource":"#)?;
    }
    entry.ends_with(b"}").then_some(entry)
}

/// Compares two texts. Most are too short to be worth a call of `memcmp`.
#[inline(always)]
pub(crate) fn is_same(a: &[u8], b: &[u8]) -> bool {
    #[inline(always)]
    fn ends<const N: usize>(a: &[u8], b: &[u8]) -> bool {
        a.first_chunk::<N>() == b.first_chunk() && a.last_chunk::<N>() == b.last_chunk()
    }
    a.len() == b.len()
        && match a.len() {
            4..8 => ends::<4>(a, b),
            8..=16 => ends::<8>(a, b),
            _ => a == b,
        }
}
