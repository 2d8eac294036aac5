//! One-line formatting of errors and panics.

use std::any::Any;

/// Returns the message of a caught panic, or an empty string if the payload is not a string.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|s| (*s).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_default()
}

/// Formats an error and its sources on one line, skipping any source whose text is already
/// included.
///
/// ```
/// let error = std::io::Error::other("disk full");
/// assert_eq!(luthier_core::error_chain(&error), "disk full");
/// ```
pub fn error_chain(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut cause = e.source();
    while let Some(c) = cause {
        let message = c.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = c.source();
    }
    text
}
