//! Base64 as Go reads and writes it.

use base64::engine::GeneralPurpose;
use base64::engine::general_purpose::{PAD, STANDARD};
use base64::{Engine, alphabet};

/// Decodes base64 as Go does: line breaks are skipped, and unused bits may be set.
#[doc(hidden)]
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        PAD.with_decode_allow_trailing_bits(true),
    );
    LENIENT.decode(text.replace(['\n', '\r'], "")).ok()
}

/// Returns the base64 that Go would write for the same bytes; `None` if the text is that already.
#[doc(hidden)]
pub fn normal_base64(text: &str) -> Result<Option<String>, String> {
    base64(text)?;
    let last = &text.as_bytes()[text.len().saturating_sub(4)..];
    if !text.contains(['\n', '\r']) && STANDARD.decode(last).is_ok() {
        return Ok(None);
    }
    Ok(decode_base64(text).map(|bytes| STANDARD.encode(bytes)))
}

/// Checks that the text is base64 as Go reads it, which skips line breaks.
fn base64(text: &str) -> Result<(), String> {
    let letters = text
        .bytes()
        .enumerate()
        .filter(|(_, b)| !matches!(b, b'\n' | b'\r'));
    let (mut count, mut padding) = (0, 0);
    for (at, letter) in letters {
        let fits = match letter {
            b'=' => count % 4 >= 2,
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => padding == 0,
            _ => false,
        };
        if !fits {
            return Err(format!("illegal base64 data at input byte {at}"));
        }
        padding += usize::from(letter == b'=');
        count += 1;
    }
    if count % 4 != 0 {
        let at = text.len() - count % 4;
        return Err(format!("illegal base64 data at input byte {at}"));
    }
    Ok(())
}
