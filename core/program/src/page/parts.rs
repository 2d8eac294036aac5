//! The pieces of markup that several views have.

use crate::escapes::printable;
use maud::{Markup, Render, html};

/// A text that a user or a run wrote. It keeps its lines and tabs, and is otherwise [`printable`],
/// so that nothing is hidden, or reaches a terminal through the clipboard.
pub(super) struct Text<'a>(pub(super) &'a str);

impl Render for Text<'_> {
    fn render_to(&self, buffer: &mut String) {
        const KEPT: [char; 2] = ['\n', '\t'];
        for piece in self.0.replace("\r\n", "\n").split_inclusive(KEPT) {
            let text = piece.trim_end_matches(KEPT);
            printable(text).render_to(buffer);
            buffer.push_str(&piece[text.len()..]);
        }
    }
}

/// Returns the address of the view with these parameters.
pub(super) fn link<'a>(parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    format!("#{}", query.extend_pairs(parameters).finish())
}

/// Renders the name of a state, in the color that the style sheet has for it.
pub(super) fn state(name: &str) -> Markup {
    html! { span class={ "state " (name) } { (name) } }
}

/// Renders a sentence in place of content.
pub(super) fn note(text: &str) -> Markup {
    html! { p.card.note { (Text(text)) } }
}

/// Renders the links to the first and to the next page, as far as they are given.
pub(super) fn pages(first: Option<String>, next: Option<String>) -> Markup {
    html! {
        nav.pages {
            @if let Some(first) = first { a href=(first) { "First page" } }
            @if let Some(next) = next { a href=(next) { "Next page" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_controls_in_a_text_are_shown_as_characters() {
        let text = Text("<b>\x1b[2J\u{202e}é\tx\r\n\ny\r");

        let expected = "&lt;b&gt;\\u{1b}[2J\\u{202e}é\tx\n\ny\\r";
        assert_eq!(text.render().0, expected);
    }
}
