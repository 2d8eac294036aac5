//! The terms in which a program's users read the library's remedies.
//!
//! Every message names a setting by its method. A program can reword a returned error itself, but
//! not a warning, a health check or a condition, so these pass through a function that it gives.

/// A program's function for rewording a message. The default changes nothing.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Wording(pub(crate) fn(String) -> String);

impl Default for Wording {
    fn default() -> Self {
        Self(std::convert::identity)
    }
}

impl Wording {
    pub(crate) fn apply(self, message: String) -> String {
        (self.0)(message)
    }
}
