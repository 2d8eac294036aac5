//! Escaping, unescaping and hashing of JSON strings.

/// Hashes a field name. The result is the same in every process; tables of known fields are sorted
/// by it.
pub const fn hash(name: &[u8]) -> u32 {
    let mut h: u64 = 0x9E37_79B9_7F4A_7C15 ^ name.len() as u64;
    let mut i = 0;
    while i < name.len() {
        // Eight bytes at a time, little endian, the rest padded with zeros.
        let (mut word, mut k) = (0u64, 0);
        while k < 8 && i + k < name.len() {
            word |= (name[i + k] as u64) << (8 * k);
            k += 1;
        }
        h = (h ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
        h ^= h >> 32;
        i += 8;
    }
    h as u32
}

/// Appends `s` as a JSON string, quotes included.
pub fn quote(s: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    escape(s, out);
    out.push(b'"');
}

/// Returns whether `s` can stand between quotes as it is.
pub(super) fn is_plain(s: &str) -> bool {
    !s.bytes().any(|b| b < 0x20 || b == b'"' || b == b'\\')
}

/// Appends `s` escaped, without quotes.
pub(super) fn escape(s: &str, out: &mut Vec<u8>) {
    let bytes = s.as_bytes();
    let mut done = 0;
    for (i, &b) in bytes.iter().enumerate() {
        let short = match b {
            b'"' => b'"',
            b'\\' => b'\\',
            b'\n' => b'n',
            b'\r' => b'r',
            b'\t' => b't',
            0..0x20 => b'u',
            _ => continue,
        };
        out.extend_from_slice(&bytes[done..i]);
        out.extend_from_slice(&[b'\\', short]);
        if short == b'u' {
            out.extend_from_slice(format!("{b:04x}").as_bytes());
        }
        done = i + 1;
    }
    out.extend_from_slice(&bytes[done..]);
}

/// Returns whether [`escape`] writes a character as `\u` and these four digits.
pub(super) fn is_canonical_unit(digits: &[u8]) -> bool {
    match digits {
        b"0009" | b"000a" | b"000d" => false,
        [b'0', b'0', b'0' | b'1', last] => !last.is_ascii_uppercase(),
        _ => false,
    }
}

/// Replaces each byte that is not part of a character with U+FFFD, as Go's JSON decoder does.
pub(super) fn to_utf8(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut out = String::with_capacity(bytes.len() + 8);
    for chunk in bytes.utf8_chunks() {
        out.push_str(chunk.valid());
        out.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    out.into()
}

/// Returns the value of checked text between quotes. A lone surrogate becomes U+FFFD, as in Go.
pub(crate) fn unescape(text: &[u8]) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut i = 0;
    while i < text.len() {
        if text[i] != b'\\' {
            out.push(text[i]);
            i += 1;
            continue;
        }
        let code = text.get(i + 1).copied().unwrap_or(b'\\');
        i += 2;
        match code {
            b'n' => out.push(b'\n'),
            b'r' => out.push(b'\r'),
            b't' => out.push(b'\t'),
            b'b' => out.push(8),
            b'f' => out.push(12),
            b'u' => {
                let high = unit(text, i);
                i += 4;
                let mut c = char::from_u32(high);
                if (0xD800..0xDC00).contains(&high) && text[i..].starts_with(b"\\u") {
                    let low = unit(text, i + 2);
                    if (0xDC00..0xE000).contains(&low) {
                        c = char::from_u32(0x10000 + ((high - 0xD800) << 10) + (low - 0xDC00));
                        i += 6;
                    }
                }
                let c = c.unwrap_or(char::REPLACEMENT_CHARACTER);
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
            other => out.push(other),
        }
    }
    String::from_utf8(out).unwrap_or_default()
}

fn unit(text: &[u8], at: usize) -> u32 {
    let digits = text.get(at..at + 4).unwrap_or_default();
    digits.iter().fold(0, |n, d| {
        n << 4 | char::from(*d).to_digit(16).unwrap_or_default()
    })
}
