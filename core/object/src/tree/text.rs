//! Escaping, unescaping and hashing of JSON strings.

/// Hashes a field name. The result is the same in every process; tables of known fields are sorted
/// by it.
#[inline]
pub const fn hash(name: &[u8]) -> u32 {
    const fn mix(h: u64, word: u64) -> u64 {
        let h = (h ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
        h ^ h >> 32
    }
    let mut h = 0x9E37_79B9_7F4A_7C15 ^ name.len() as u64;
    let mut rest = name;
    while let Some((word, after)) = rest.split_first_chunk() {
        (h, rest) = (mix(h, u64::from_le_bytes(*word)), after);
    }
    // The rest is padded with zeros. Overlapping reads avoid a loop.
    let n = rest.len();
    let word = match (name.last_chunk(), rest.first_chunk(), rest.last_chunk()) {
        _ if n == 0 => return h as u32,
        (Some(last), ..) => u64::from_le_bytes(*last) >> (64 - 8 * n),
        (_, Some(low), Some(high)) => {
            u32::from_le_bytes(*low) as u64 | (u32::from_le_bytes(*high) as u64) << (8 * (n - 4))
        }
        _ => {
            rest[0] as u64
                | (rest[n / 2] as u64) << (8 * (n / 2))
                | (rest[n - 1] as u64) << (8 * (n - 1))
        }
    };
    mix(h, word) as u32
}

/// Appends `s` as a JSON string, quotes included.
pub fn quote(s: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    escape(s, |part| out.extend_from_slice(part.as_bytes()));
    out.push(b'"');
}

/// Appends `s` escaped, without quotes.
pub(crate) fn escape_into(s: &str, out: &mut String) {
    escape(s, |part| out.push_str(part));
}

#[inline(always)]
fn escape(s: &str, mut append: impl FnMut(&str)) {
    if super::scan::is_plain(s.as_bytes()) {
        return append(s);
    }
    let mut done = 0;
    loop {
        let end = super::scan::plain_end(s.as_bytes(), done);
        append(&s[done..end]);
        match s.as_bytes().get(end) {
            None => return,
            Some(b'"') => append("\\\""),
            Some(b'\\') => append(r"\\"),
            Some(b'\n') => append(r"\n"),
            Some(b'\r') => append(r"\r"),
            Some(b'\t') => append(r"\t"),
            Some(control) => append(&format!("\\u{control:04x}")),
        }
        done = end + 1;
    }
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
#[doc(hidden)]
pub fn unescape(text: &[u8]) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut i = 0;
    while i < text.len() {
        if text[i] != b'\\' {
            let end = super::scan::plain_end(text, i + 1);
            out.extend_from_slice(&text[i..end]);
            i = end;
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

/// Formats a finite number as Go's JSON encoder does.
pub(crate) fn float_text(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        value if (1e-6..1e21).contains(&value.abs()) => value.to_string(),
        value if value.abs() < 1.0 => format!("{value:e}"),
        value => format!("{value:e}").replace('e', "e+"),
    }
}
