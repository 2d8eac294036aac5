//! Conversions between bytes and text.

use std::io;

/// Decodes UTF-8, or UTF-16 with a byte order mark (YAML 1.2, 5.2). The mark is dropped.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for any other encoding, and for text that contains NUL.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, []) = rest.as_chunks() else {
            return None;
        };
        String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit))).ok()
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.into()).ok(),
    };
    let expected = "expected UTF-8 text, or UTF-16 with a byte order mark";
    text.filter(|text| !text.contains('\0'))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, expected))
}

/// Returns two lowercase hexadecimal digits for each byte.
pub fn hex(bytes: impl AsRef<[u8]>) -> String {
    let digits = bytes.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_keeps_leading_zeros() {
        assert_eq!(hex([0, 0x0a, 0xff]), "000aff");
    }

    #[test]
    fn marked_text_is_decoded_and_other_encodings_are_rejected() {
        let valid: [&[u8]; 4] = [b"a", b"\xef\xbb\xbfa", b"\xff\xfea\0", b"\xfe\xff\0a"];
        for bytes in valid {
            assert_eq!(decode_text(bytes).unwrap(), "a");
        }
        for bytes in [&b"a\0"[..], b"\xe9", b"\xff\xfea"] {
            assert!(decode_text(bytes).is_err(), "{bytes:?}");
        }
    }
}
