//! The terminal emulator. The browser only draws its screen, and sends keys.

use serde_json::{Value, json};
use std::num::NonZeroU16;
use vt100::{Callbacks, Cell, Color, Parser, Screen};

const SCROLLBACK_ROWS: usize = 1000;
const MAX_ROWS: u16 = 150;
const MAX_COLUMNS: u16 = 400;

/// A message for a running shell.
#[derive(Default)]
pub(crate) struct Input {
    pub(crate) text: String,
    pub(crate) size: Option<Size>,
    /// The number of rows to scroll back; negative to scroll forward.
    pub(crate) scroll: isize,
}

#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) rows: NonZeroU16,
    pub(crate) columns: NonZeroU16,
}

impl Size {
    /// Returns the memory of a terminal: its two screens, and the rows that scrolled out.
    pub(crate) fn bytes(self) -> usize {
        let rows = 2 * usize::from(self.rows.get()) + SCROLLBACK_ROWS;
        rows * usize::from(self.columns.get()) * size_of::<Cell>()
    }

    pub(crate) fn parse(rows: &str, columns: &str) -> Option<Self> {
        let bounded = |text: &str, max| NonZeroU16::new(text.parse::<u16>().ok()?.clamp(2, max));
        Some(Self {
            rows: bounded(rows, MAX_ROWS)?,
            columns: bounded(columns, MAX_COLUMNS)?,
        })
    }
}

pub(crate) struct Terminal(Parser<Reply>);

/// The response to the program's last query.
#[derive(Default)]
struct Reply(Option<String>);

impl Callbacks for Reply {
    fn unhandled_csi(
        &mut self,
        screen: &mut Screen,
        prefix: Option<u8>,
        _: Option<u8>,
        params: &[&[u16]],
        action: char,
    ) {
        if let (None, [[6]], 'n') = (prefix, params, action) {
            let (row, column) = screen.cursor_position();
            self.0 = Some(format!("\x1b[{};{}R", row + 1, column + 1));
        }
    }
}

impl Terminal {
    pub(crate) fn new(Size { rows, columns }: Size) -> Self {
        Self(Parser::new_with_callbacks(
            rows,
            columns,
            SCROLLBACK_ROWS,
            Reply::default(),
        ))
    }

    /// Processes a program's output. Returns the text to send back, if it contained a query.
    pub(crate) fn write(&mut self, output: &[u8]) -> Option<String> {
        self.0.process(output);
        self.0.callbacks_mut().0.take()
    }

    pub(crate) fn apply(&mut self, input: &Input) {
        if let Some(size) = input.size {
            self.0.set_size(size.rows, size.columns);
        }
        let screen = self.0.screen_mut();
        let offset = screen.scrollback().saturating_add_signed(input.scroll);
        screen.set_scrollback(if input.text.is_empty() { offset } else { 0 });
    }

    /// Returns the screen as the type `Screen` of `assets/stream.js`.
    pub(crate) fn frame(&self) -> Value {
        let screen = self.0.screen();
        let (rows, columns) = screen.size();
        let shows_cursor = !screen.hide_cursor() && screen.scrollback() == 0;
        let line = |row| {
            let mut runs: Vec<(String, Style)> = Vec::new();
            for column in 0..columns.get() {
                let cell = screen.cell(row, column);
                let Some(cell) = cell.filter(|cell| !cell.is_wide_continuation()) else {
                    continue;
                };
                let is_cursor = shows_cursor && screen.cursor_position() == (row, column);
                let style = Style::of(cell, is_cursor);
                let text = if cell.has_contents() {
                    cell.contents()
                } else {
                    " "
                };
                match runs.last_mut() {
                    Some((run, last)) if *last == style => *run += text,
                    _ => runs.push((text.into(), style)),
                }
            }
            Value::from_iter(runs.iter().map(|(text, style)| style.run(text)))
        };
        json!({
            "rows": Value::from_iter((0..rows.get()).map(line)),
            "applicationCursor": screen.application_cursor(),
            "bracketedPaste": screen.bracketed_paste(),
        })
    }
}

#[derive(PartialEq)]
struct Style {
    foreground: Color,
    background: Color,
    is_inverse: bool,
    /// Whether each of [`CLASSES`](Self::CLASSES) applies.
    flags: [bool; 5],
}

impl Style {
    const CLASSES: [&str; 5] = ["bold", "dim", "italic", "underline", "cursor"];

    fn of(cell: &Cell, is_cursor: bool) -> Self {
        Self {
            foreground: cell.fgcolor(),
            background: cell.bgcolor(),
            is_inverse: cell.inverse(),
            flags: [
                cell.bold(),
                cell.dim(),
                cell.italic(),
                cell.underline(),
                is_cursor,
            ],
        }
    }

    fn run(&self, text: &str) -> Value {
        let classes = Self::CLASSES.into_iter().zip(self.flags);
        let classes = Vec::from_iter(classes.filter_map(|(name, is_set)| is_set.then_some(name)));
        let mut colors = [css(self.foreground, "fg"), css(self.background, "bg")];
        if self.is_inverse {
            colors.reverse();
        }
        json!([text, classes.join(" "), colors[0], colors[1]])
    }
}

/// Converts a colour of xterm's palette: 16 named ones, a cube of 6 levels, and 24 greys.
fn css(color: Color, default: &str) -> String {
    let level = |step: u8| if step == 0 { 0 } else { 55 + 40 * step };
    let [red, green, blue] = match color {
        Color::Default => return format!("var(--ansi-{default})"),
        Color::Idx(index @ ..16) => return format!("var(--ansi-{index})"),
        Color::Idx(index @ 16..232) => [36, 6, 1].map(|weight| level((index - 16) / weight % 6)),
        Color::Idx(index) => [8 + 10 * (index - 232); 3],
        Color::Rgb(red, green, blue) => [red, green, blue],
    };
    format!("#{red:02x}{green:02x}{blue:02x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_colours_text_reports_the_cursor_and_scrolls_back() {
        let mut terminal = Terminal::new(Size::parse("2", "4").unwrap());
        let reply = terminal.write(b"old\r\n\x1b[1;38;5;196mred\x1b[m\r\n$\x1b[6n");
        assert_eq!(reply.unwrap(), "\x1b[2;2R");
        let expected = json!(["red", "bold", "#ff0000", "var(--ansi-bg)"]);
        assert_eq!(terminal.frame()["rows"][0][0], expected);
        terminal.apply(&Input {
            scroll: isize::MAX,
            ..Input::default()
        });
        assert_eq!(terminal.frame()["rows"][0][0][0], "old ");
    }
}
