//! The characters of other users' texts that must not reach a terminal or a page unescaped.

/// Returns `text` with each character that could control a terminal or reorder a line as a visible
/// escape.
///
/// ```
/// assert_eq!(luthier_program::printable("\x1b[2Jcafé\n"), r"\u{1b}[2Jcafé\n");
/// ```
pub fn printable(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    for c in text.chars() {
        if is_hidden(c) {
            visible.extend(c.escape_default());
        } else {
            visible.push(c);
        }
    }
    visible
}

/// Returns whether `c` is a control character, a separator of lines or a bidirectional override.
pub(crate) fn is_hidden(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
