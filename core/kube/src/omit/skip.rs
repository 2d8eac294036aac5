//! Finding the end of a JSON value without decoding or validating it.
//!
//! Most of a pod's text is only skipped, so these functions read eight bytes at a time.

/// The lowest bit of each byte of a word. Multiplying by it sums each byte with all lower ones.
const ONES: u64 = u64::MAX / 0xff;
const WORD_BYTES: usize = 8;

/// Returns the position after the value that starts at `at`, or `None` if it has no end.
pub(super) fn value(json: &[u8], at: usize) -> Option<usize> {
    match json.get(at)? {
        b'"' => string(json, at),
        b'{' | b'[' => container(json, at),
        _ => {
            let mut rest = json[at..].iter();
            let length = rest.position(|byte| matches!(byte, b',' | b'}' | b']'))?;
            (length > 0).then_some(at + length)
        }
    }
}

/// Returns the position after the string whose opening quote is at `at`.
pub(super) fn string(json: &[u8], mut at: usize) -> Option<usize> {
    at += 1;
    loop {
        let word = word_at(json, at)?;
        let stops = equal(word, b'"') | equal(word, b'\\');
        if stops == 0 {
            at += WORD_BYTES;
            continue;
        }

        at += first(stops);
        if json[at] == b'"' {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// Returns the position after the object or array that starts at `at`.
fn container(json: &[u8], mut at: usize) -> Option<usize> {
    let mut depth: u64 = 1;
    // `ONES` within a string, and otherwise 0.
    let mut in_string = 0;

    at += 1;
    loop {
        let mut word = word_at(json, at)?;
        let mut length = WORD_BYTES;
        let backslashes = equal(word, b'\\');
        if backslashes != 0 {
            // Read up to the backslash, and continue after the character that it escapes.
            word &= (1 << backslashes.trailing_zeros()) - 1;
            length = first(backslashes) + 2;
        }

        let quoted = (equal(word, b'"').wrapping_mul(ONES) & ONES) ^ in_string;
        // Square and curly brackets differ in this bit alone.
        let folded = word | (ONES * 0x20);
        let opened = (equal(folded, b'{') & !quoted).wrapping_mul(ONES);
        let closed = (equal(folded, b'}') & !quoted).wrapping_mul(ONES);

        // Each byte is 8 plus the change of depth up to it, so none borrows from the next.
        let levels = ONES * 8 + opened - closed;
        if depth <= 8 {
            let ends = equal(levels, 8 - depth as u8);
            if ends != 0 {
                return Some(at + first(ends) + 1);
            }
        }

        depth = depth + (levels >> 56) - 8;
        in_string = (quoted >> 56) * ONES;
        at += length;
    }
}

/// Returns the bytes from `at`, the first one lowest, padded with zeros at the end of the text.
#[inline(always)]
fn word_at(json: &[u8], at: usize) -> Option<u64> {
    let rest = json.get(at..)?;
    if let Some(bytes) = rest.first_chunk() {
        return Some(u64::from_le_bytes(*bytes));
    }
    let bytes = rest.iter().rev().map(|byte| u64::from(*byte));
    bytes.reduce(|word, byte| (word << 8) | byte)
}

/// Returns a word with 1 in each byte in which `word` has `byte`, and 0 in the others.
#[inline(always)]
fn equal(word: u64, byte: u8) -> u64 {
    const LOW_BITS: u64 = ONES * 0x7f;
    let difference = word ^ (ONES * u64::from(byte));
    let is_different = ((difference & LOW_BITS) + LOW_BITS) | difference;
    (!is_different >> 7) & ONES
}

/// Returns the index of the first byte of `marks` that is not 0.
#[inline(always)]
fn first(marks: u64) -> usize {
    marks.trailing_zeros() as usize / 8
}
