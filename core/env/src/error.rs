//! One-line formatting of an error and its sources.

/// Formats an error and its sources on one line.
///
/// The errors of Luthier's crates do not display the cause that
/// [`source`](std::error::Error::source) returns, so logs and messages use this function. Some
/// libraries do both: a source whose text is already included is skipped.
///
/// ```
/// let error = std::io::Error::other("disk full");
/// assert_eq!(luthier_env::error_chain(&error), "disk full");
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
