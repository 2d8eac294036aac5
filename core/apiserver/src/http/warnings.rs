//! The Warning headers of a response.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/filters/warning.go`, and `NewWarningHeader` in
//! `k8s.io/apimachinery/pkg/util/net/http.go`. Lengths are in characters, which Go calls runes.

use crate::response::ApiResponse;
use http::{HeaderValue, header};

/// The text of all warnings in a response, beyond which each is truncated.
const MAX_TOTAL_CHARS: usize = 4 << 10;
/// The start of a warning that is kept if they do not all fit.
const TRUNCATED_CHARS: usize = 256;

pub(super) fn add(response: &mut ApiResponse, warnings: &[String]) {
    for warning in fitted(warnings) {
        let text = format!("299 - {}", quoted(warning));
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            response.headers.push((header::WARNING, value));
        }
    }
}

/// Returns the texts to send.
fn fitted(warnings: &[String]) -> Vec<&str> {
    let whole = warnings.iter().map(String::as_str);
    let mut total = 0;
    let first_excess = whole.clone().position(|text| {
        if is_sendable(text) {
            total += text.chars().count();
        }
        total > MAX_TOTAL_CHARS
    });
    let Some(first_excess) = first_excess else {
        return whole.filter(|text| is_sendable(text)).collect();
    };

    // The warning that exceeded the limit is always sent, and later ones until it is reached again.
    let mut texts = Vec::new();
    let mut written = 0;
    for (index, text) in whole.map(truncated).enumerate() {
        if index > first_excess && written >= MAX_TOTAL_CHARS {
            break;
        }
        if is_sendable(text) {
            written += text.chars().count();
            texts.push(text);
        }
    }
    texts
}

/// Returns whether `text` makes a valid warning. Clients reject one with a control character.
fn is_sendable(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}

fn truncated(text: &str) -> &str {
    let end = text.char_indices().nth(TRUNCATED_CHARS);
    end.map_or(text, |(at, _)| &text[..at])
}

fn quoted(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{text}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_counted_and_truncated_in_characters() {
        let cases = [
            (vec![4096], vec![4096]),
            (vec![4097], vec![256]),
            (vec![4000, 96], vec![4000, 96]),
            (vec![4000, 97, 300], vec![256, 97, 256]),
            (vec![300; 20], vec![256; 16]),
            (vec![256; 20], vec![256; 17]),
        ];
        for (given, expected) in cases {
            let warnings = Vec::from_iter(given.iter().map(|&chars| "é".repeat(chars)));

            let sent = fitted(&warnings);

            let lengths = Vec::from_iter(sent.iter().map(|text| text.chars().count()));
            assert_eq!(lengths, expected, "{given:?}");
        }
    }

    #[test]
    fn truncated_warning_keeps_only_its_start() {
        let start = "a".repeat(256);
        let warnings = [format!("{start}{}", "b".repeat(4096))];

        assert_eq!(fitted(&warnings), [start.as_str()]);
    }

    #[test]
    fn empty_warning_or_one_with_a_control_character_is_neither_sent_nor_counted() {
        let warnings = [String::new(), "\t".repeat(5000), "a".repeat(300)];

        assert_eq!(fitted(&warnings), [warnings[2].as_str()]);
    }
}
