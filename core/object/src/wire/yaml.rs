//! YAML as Kubernetes reads it: version 1.1, in which `on` and `y` are booleans, and only the first
//! document.

mod document;
mod scalar;
mod write;

pub use write::write;

use document::Document;
use granit_parser::{ErrorKind, Event, Parser, ScanError};

/// The most text that is parsed again because a comment follows a token without a space.
const MAX_REPARSED_BYTES: usize = 1 << 20;

/// Converts the first document to JSON. Also returns the duplicate keys, which strict validation
/// rejects.
///
/// # Errors
/// A message that starts with `yaml: line N: ` if the text is not valid YAML, or has more than
/// 250,000 keys and values.
pub fn read(text: &str) -> Result<(Vec<u8>, Vec<String>), String> {
    if !text.chars().all(is_allowed) {
        return Err("yaml: control characters are not allowed".to_owned());
    }
    let (mut text, mut reparsed) = (std::borrow::Cow::Borrowed(text), 0);
    loop {
        let error = match parse(&text) {
            Ok(document) => return document?.into_json(),
            Err(error) => error,
        };
        reparsed += text.len();
        // Go accepts `"a"# comment`, for which the parser has no option.
        let is_comment = *error.kind() == ErrorKind::CommentNotSeparated;
        match text.char_indices().nth(error.marker().index()) {
            Some((at, '#')) if is_comment && reparsed <= MAX_REPARSED_BYTES => {
                text.to_mut().insert(at, ' ');
            }
            _ => {
                let (line, info) = (error.marker().line(), error.info());
                return Err(format!("yaml: line {line}: {}", known(&info, &text)));
            }
        }
    }
}

/// Parses the first document. The outer error is one of syntax.
fn parse(text: &str) -> Result<Result<Document, String>, ScanError> {
    let mut document = Document::default();
    // Go's decoder descends from libyaml.
    let options = granit_parser::options! {
        block_scalar_eof_without_line_feed: true,
        bom_inside_document_as_content: true,
        emit_comments: false,
    };
    for event in Parser::new_from_str_with_options(text, options) {
        match event? {
            (Event::DocumentEnd, _) => break,
            (event, span) => match document.take(event, span.start.line()) {
                Ok(false) => {}
                Ok(true) => break,
                Err(fault) => return Ok(Err(fault)),
            },
        }
    }
    Ok(Ok(document))
}

/// Returns whether a character may stand in YAML without an escape.
fn is_allowed(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='~' | '\u{85}' | '\u{a0}'..='\u{fffd}' | '\u{10000}'..)
}

/// Runs [`read`] on UTF-8, or on UTF-16 with a byte order mark. Unlike JSON, YAML with invalid
/// bytes is rejected.
#[doc(hidden)]
pub fn read_bytes(bytes: &[u8]) -> Result<(Vec<u8>, Vec<String>), String> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => {
            let text = std::str::from_utf8(bytes);
            return read(text.map_err(|error| format!("yaml: {error}"))?);
        }
    };
    let pairs = rest.chunks_exact(2);
    let units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.len() % 2 == 0 => read(&text),
        _ => Err("yaml: invalid UTF-16".to_owned()),
    }
}

/// Replaces common parser errors with the messages that Kubernetes users are used to.
fn known<'a>(info: &'a str, text: &str) -> &'a str {
    if info.starts_with("unclosed bracket") {
        return match text.trim_end().ends_with(['[', ',', '{', ':']) {
            true => "did not find expected node content",
            false => "did not find expected ',' or ']'",
        };
    }
    if info.contains("tab") {
        return "found character that cannot start any token";
    }
    info
}
