//! Standard output that may be a pipe.

use crate::{Context, Outcome};
use std::io::{self, Write};

/// Prints `text`. A reader that has gone, as `head` does, is not an error.
pub(crate) fn print(text: &str) -> Outcome {
    match io::stdout().write_all(text.as_bytes()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(e).context("standard output"),
        _ => Ok(()),
    }
}
