//! Standard output and standard error, either of which may be a pipe whose reader has gone.
//!
//! `println!` panics then, so a lint keeps it out of this crate.

use crate::{Context, Outcome};
use luthier_env::WallTime;
use std::io::{self, Write};

/// Prints a line of a command's result, as [`print`] does.
macro_rules! outln {
    ($($format:tt)*) => {
        $crate::output::print(&(format!($($format)*) + "\n"))
    };
}
pub(crate) use outln;

/// Prints `text`. A reader that has gone, as `head` does, is not an error.
pub(crate) fn print(text: &str) -> Outcome {
    match io::stdout().write_all(text.as_bytes()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(e).context("standard output"),
        _ => Ok(()),
    }
}

/// Prints a line about work that must go on, whether or not the line can be written.
pub(crate) fn announce(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Prints a line on standard error.
pub(crate) fn remark(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Breaks `text` between words into lines of at most `columns`. A longer word gets its own line.
pub(crate) fn wrap(text: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= columns => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Formats a size in decimal units, such as `2.5 MB`.
pub(crate) fn size(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
    }
}

/// Formats a time as in `2030-01-02T03:04:05Z`.
pub(crate) fn timestamp(time: WallTime) -> String {
    luthier_kube::time(time).0.strftime("%FT%TZ").to_string()
}
