//! Indented JSON, for `?pretty=true`.

use crate::limits::max_indented_bytes;

/// Indents compact JSON by two spaces a level. Returns `None` if the result would be too large.
#[doc(hidden)]
pub fn indented(json: &[u8]) -> Option<Vec<u8>> {
    let max_bytes = max_indented_bytes(json.len());
    let mut out = Vec::with_capacity(2 * json.len());
    let (mut depth, mut in_string, mut is_escaped) = (0usize, false, false);
    let new_line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth, b' ');
    };
    let mut bytes = json.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        if matches!(byte, b'}' | b']') && !in_string {
            depth = depth.saturating_sub(1);
            new_line(&mut out, depth);
        }
        out.push(byte);
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            b':' => out.push(b' '),
            b',' => new_line(&mut out, depth),
            b'{' | b'[' => match bytes.next_if(|next| matches!(*next, b'}' | b']')) {
                Some(end) => out.push(end),
                None => {
                    depth += 1;
                    new_line(&mut out, depth);
                }
            },
            _ => {}
        }
        if out.len() > max_bytes {
            return None;
        }
    }
    if !out.ends_with(b"\n") {
        out.push(b'\n');
    }
    Some(out)
}
