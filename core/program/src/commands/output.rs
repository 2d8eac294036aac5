//! Tables, JSON and progress. Names, messages and specs come from other users, so none of their
//! characters may control the terminal.

use super::failure::Result;
use crate::{
    escapes::{is_hidden, printable},
    site::MIN_COLUMN_CHARS,
};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use std::{
    fmt::Display,
    io::{self, BufWriter, Write},
    time::Duration,
};

/// A longer cell shifts the rest of its own row, and not all rows.
const MAX_COLUMN_CHARS: usize = 64;
const SPINNER_INTERVAL: Duration = Duration::from_millis(120);

/// A table for the terminal, with aligned columns. Each cell is made [`printable`].
///
/// ```
/// use luthier_program::Table;
///
/// let mut table = Table::new(["GAME", "PLAYERS"]);
/// table.push(["lobby", "12"]);
/// table.print()?;
/// # std::io::Result::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
    min_width: usize,
}

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Format {
    /// Prints JSON, in the form of the HTTP API
    #[arg(long)]
    pub(super) json: bool,
}

impl Table {
    /// Creates a table with this first row.
    pub fn new(headings: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let mut table = Self {
            rows: vec![],
            min_width: MIN_COLUMN_CHARS,
        };
        table.push(headings);
        table
    }

    /// Sets the least width of a column, in characters. The default is 12.
    #[must_use]
    pub fn with_min_width(mut self, chars: usize) -> Self {
        self.min_width = chars;
        self
    }

    /// Adds a row.
    pub fn push(&mut self, cells: impl IntoIterator<Item: AsRef<str>>) {
        let cells = cells.into_iter().map(|cell| printable(cell.as_ref()));
        self.rows.push(cells.collect());
    }

    /// Writes the table to stdout.
    ///
    /// # Errors
    /// Fails if stdout is closed or full.
    pub fn print(&self) -> io::Result<()> {
        let mut widths = vec![];
        for row in &self.rows {
            widths.resize(widths.len().max(row.len()), self.min_width);
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().min(MAX_COLUMN_CHARS).max(*width);
            }
        }

        let mut stdout = BufWriter::new(io::stdout().lock());
        for row in &self.rows {
            let cells = row.iter().zip(&widths);
            let line = String::from_iter(cells.map(|(cell, &width)| format!("{cell:width$} ")));
            writeln!(stdout, "{}", line.trim_end())?;
        }
        stdout.flush()
    }
}

/// Writes one line to stdout. Unlike `println!`, it does not panic on a closed pipe.
pub(super) fn say(line: impl Display) -> Result {
    Ok(writeln!(io::stdout(), "{}", printable(&line.to_string()))?)
}

/// Writes one line to stderr.
pub(super) fn note(line: impl Display) {
    // There is no other place to report the failure.
    let _ = writeln!(io::stderr(), "{}", printable(&line.to_string()));
}

pub(super) fn print_json(value: &impl Serialize) -> Result {
    // serde_json escapes only the control characters below the space.
    let mut text = String::new();
    for c in serde_json::to_string_pretty(value)?.chars() {
        if c != '\n' && is_hidden(c) {
            text += &format!("\\u{:04x}", u32::from(c));
        } else {
            text.push(c);
        }
    }
    Ok(writeln!(io::stdout(), "{text}")?)
}

/// Shows the progress through `steps` on stderr, if that is a terminal, until it is dropped.
pub(super) fn progress(what: &'static str, steps: usize) -> ProgressBar {
    let counter = if steps > 1 {
        "{bar:20} {pos}/{len} "
    } else {
        ""
    };
    let template = format!("{{spinner}} {what} {counter}{{elapsed}} {{wide_msg}}");
    let style = ProgressStyle::with_template(&template).expect("the template should be valid");
    let bar = ProgressBar::new(steps as u64).with_style(style);
    if !bar.is_hidden() {
        bar.enable_steady_tick(SPINNER_INTERVAL);
    }
    bar
}
