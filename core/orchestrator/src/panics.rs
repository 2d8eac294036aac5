//! Calls of the user's code, whose panics must affect only their own work.

use std::{
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// A panic in the user's code.
#[derive(Clone, Debug)]
pub(crate) struct Panicked {
    what: &'static str,
    message: String,
}

/// Calls the user's code `what`, and turns its panic into an error.
pub(crate) fn guarded<T>(what: &'static str, call: impl FnOnce() -> T) -> Result<T, Panicked> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| Panicked {
        what,
        message: luthier_core::panic_message(&*panic).to_string(),
    })
}

impl fmt::Display for Panicked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} panicked: {}", self.what, self.message)
    }
}

impl std::error::Error for Panicked {}
