//! Messages that carry the settings and operations that they name as data.

use crate::error_chain;
use std::{cell::RefCell, error::Error, fmt, sync::OnceLock};

static PROGRAM_TEXTS: OnceLock<&[(Term, &str)]> = OnceLock::new();

thread_local! {
    /// The remedies displayed so far, while this thread formats a [`Message`]. A `Formatter` takes
    /// no context, and this way they also pass through foreign wrappers such as `io::Error`.
    static DISPLAYED: RefCell<Option<Vec<Remedy>>> = const { RefCell::new(None) };
}

/// A setting or an operation that messages refer to, declared with [`terms!`](crate::terms).
///
/// It displays as the library's method, unless the program has called [`set_term_texts`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Term {
    name: &'static str,
    text: &'static str,
}

/// A [`Term`] in a message, with its values: a setting to correct or an operation to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    term: Term,
    values: Vec<String>,
}

/// A text with the remedies that it names, made by [`message!`](crate::message).
///
/// A message that displays another, or an error that holds one, inherits its remedies. A `String`
/// keeps only the text.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Message {
    text: String,
    remedies: Vec<Remedy>,
}

/// Makes terms display as the program's own flags or commands, in all later errors, logs, health
/// checks and conditions of this process. Terms that are not listed keep their text.
///
/// Call it at the start of `main`. Only the first call has an effect. In a text, `{0}` and `{1}`
/// stand for a remedy's [values](Remedy::values).
///
/// ```
/// luthier_env::terms! { PORT = "`with_port({0})`"; }
/// luthier_env::set_term_texts(&[(PORT, "--port {0}")]);
///
/// let message = luthier_env::message!("port 80 is in use: try {}", PORT.with(81));
/// assert_eq!(message.as_str(), "port 80 is in use: try --port 81");
/// assert_eq!(message.remedies(), [PORT.with(81)]);
/// ```
pub fn set_term_texts(texts: &'static [(Term, &'static str)]) {
    PROGRAM_TEXTS.get_or_init(|| texts);
}

/// Declares a public [`Term`] for each `NAME = "text";`, and their list `ALL`.
#[macro_export]
macro_rules! terms {
    ($($name:ident = $text:literal;)*) => {
        $(
            #[doc = concat!("The term that displays as \"", $text, "\".")]
            pub const $name: $crate::Term = $crate::Term::new(stringify!($name), $text);
        )*

        /// Every term of this module.
        pub const ALL: &[$crate::Term] = &[$($name),*];
    };
}

/// Formats a [`Message`] as `format!` does, and keeps the terms that the arguments display.
#[macro_export]
macro_rules! message {
    ($($argument:tt)*) => {{
        // The arguments are not `Send`, so they must not outlive this statement.
        let message = $crate::Message::new(format_args!($($argument)*));
        message
    }};
}

impl Term {
    /// Creates a term that displays as `text` by default.
    pub const fn new(name: &'static str, text: &'static str) -> Self {
        Self { name, text }
    }

    /// Returns the name of the term, which no program changes.
    pub fn name(self) -> &'static str {
        self.name
    }

    /// Returns a remedy that has `value` for the `{0}` in the term's text.
    pub fn with(self, value: impl fmt::Display) -> Remedy {
        Remedy::from(self).with(value)
    }

    fn text(self) -> &'static str {
        let texts = PROGRAM_TEXTS.get().copied().unwrap_or_default();
        let own = texts.iter().find(|(term, _)| *term == self);
        own.map_or(self.text, |(_, text)| text)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Remedy::from(*self).fmt(f)
    }
}

impl Remedy {
    /// Adds the next value.
    #[must_use]
    pub fn with(mut self, value: impl fmt::Display) -> Self {
        self.values.push(value.to_string());
        self
    }

    /// Returns the setting or operation.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the arguments, such as a member's ID or a path.
    pub fn values(&self) -> &[String] {
        &self.values
    }

    fn record(&self) {
        // A destructor may log while its thread ends, when nothing collects any more.
        let _ = DISPLAYED.try_with(|displayed| {
            if let Some(remedies) = &mut *displayed.borrow_mut()
                && !remedies.contains(self)
            {
                remedies.push(self.clone());
            }
        });
    }
}

impl From<Term> for Remedy {
    fn from(term: Term) -> Self {
        let values = Vec::new();
        Self { term, values }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record();
        for piece in self.term.text().split_inclusive('}') {
            let filled = piece.rsplit_once('{').and_then(|(before, index)| {
                let index: usize = index.strip_suffix('}')?.parse().ok()?;
                Some((before, self.values.get(index)?.as_str()))
            });
            let (before, value) = filled.unwrap_or((piece, ""));
            write!(f, "{before}{value}")?;
        }
        Ok(())
    }
}

impl Message {
    /// Formats `text`, and keeps the terms that it displays.
    pub fn new(text: impl fmt::Display) -> Self {
        let outer = Outer(DISPLAYED.replace(Some(Vec::new())));
        let text = text.to_string();
        let remedies = DISPLAYED.take().unwrap_or_default();
        drop(outer);
        Self { text, remedies }
    }

    /// Formats `error` as [`error_chain`] does, and keeps the remedies of all its causes.
    pub fn from_error(error: &dyn Error) -> Self {
        Self::new(fmt::from_fn(|f| f.write_str(&error_chain(error))))
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns each setting and operation once, in the order of the text.
    pub fn remedies(&self) -> &[Remedy] {
        &self.remedies
    }
}

/// The remedies of an enclosing message, which are put back even after a panic.
struct Outer(Option<Vec<Remedy>>);

impl Drop for Outer {
    fn drop(&mut self) {
        DISPLAYED.set(self.0.take());
    }
}

impl<T: Into<String>> From<T> for Message {
    fn from(text: T) -> Self {
        Self {
            text: text.into(),
            remedies: Vec::new(),
        }
    }
}

impl From<Term> for Message {
    fn from(term: Term) -> Self {
        Self::new(term)
    }
}

impl std::ops::Deref for Message {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.remedies.iter().for_each(Remedy::record);
        f.pad(&self.text)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl Error for Message {}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: Term = Term::new("PORT", "`with_port`");
    const MOVE: Term = Term::new("MOVE", "move {0} to {1}, not {0}{2}{x}");

    #[test]
    fn values_are_inserted_and_never_interpreted() {
        let remedy = MOVE.with("{1}").with("b");
        assert_eq!(remedy.to_string(), "move {1} to b, not {1}{2}{x}");
    }

    #[test]
    fn remedies_pass_through_foreign_errors_and_other_messages() {
        let cause = std::io::Error::other(message!("check {PORT}"));
        let outer = message!("{}: {} {PORT}", MOVE.with(1), Message::from_error(&cause));
        assert_eq!(outer.remedies(), [MOVE.with(1), PORT.into()]);
        assert_eq!(Message::from_error(&cause).remedies(), [PORT.into()]);
    }

    #[test]
    fn message_made_inside_another_keeps_the_earlier_remedies() {
        let inner = fmt::from_fn(|f| write!(f, "{}", message!("{}", MOVE.with(1))));
        let outer = message!("{PORT} {inner}");
        assert_eq!(outer.remedies(), [PORT.into(), MOVE.with(1)]);
    }

    #[test]
    fn text_that_looks_like_a_term_is_no_remedy() {
        let path = PORT.to_string();
        assert_eq!(message!("cannot read {path}").remedies(), []);
    }
}
