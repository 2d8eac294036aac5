//! The words of a kuttl `command`, which no shell reads.
//!
//! Sources: Go's `os.Expand` as kuttl's `ExpandWithMap` calls it, and `github.com/google/shlex`.

use std::{collections::BTreeMap, fmt};

/// The characters that are the name of a variable by themselves, besides the digits.
const SPECIAL_NAMES: &str = "*#$@!?-";

#[derive(Debug, PartialEq)]
pub(super) enum Malformed {
    UnknownVariable(String),
    Unclosed(char),
}

/// Replaces `$NAME` and `${NAME}`, also within quotes. `$$` stands for `$`.
pub(super) fn expand(
    text: &str,
    variables: &BTreeMap<String, String>,
) -> Result<String, Malformed> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        expanded += before;
        let name;
        (name, rest) = split_name(after)?;
        expanded += match variables.get(name) {
            Some(value) => value,
            None if name == "$" || rest == after => "$",
            None => return Err(Malformed::UnknownVariable(name.to_owned())),
        };
    }
    Ok(expanded + rest)
}

/// Splits the text that follows a `$` after the name of the variable.
fn split_name(text: &str) -> Result<(&str, &str), Malformed> {
    if let Some(inner) = text.strip_prefix('{') {
        return inner.split_once('}').ok_or(Malformed::Unclosed('{'));
    }
    if text.starts_with(|it: char| it.is_ascii_digit() || SPECIAL_NAMES.contains(it)) {
        return Ok(text.split_at(1));
    }
    let end = text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    Ok(text.split_at(end.unwrap_or(text.len())))
}

/// Splits at white space, with quotes, backslashes and comments.
pub(super) fn split(text: &str) -> Result<Vec<String>, Malformed> {
    let mut words = vec![];
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (Some(open), _) if character == open => quote = None,
            (None | Some('"'), '\\') => {
                let escaped = characters.next().ok_or(Malformed::Unclosed('\\'))?;
                word.get_or_insert_default().push(escaped);
            }
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => {
                characters.find(|it| *it == '\n');
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    quote.map_or(Ok(words), |open| Err(Malformed::Unclosed(open)))
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownVariable(name) => write!(
                f,
                "${name} is not set, since a command does not get your variables; set it with \
                 --env, or use `script` for those of the run"
            ),
            Self::Unclosed(open) => write!(f, "the text ends within a `{open}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_expanded_and_then_split_as_by_kuttl() {
        let variables = BTreeMap::from([("A".to_owned(), "x y".to_owned())]);
        let words = |text| split(&expand(text, &variables)?);

        let line = r#"a$A '${A}\' "\"$$A" '' $ b#c\ d # e"#;
        let expected = ["ax", "y", r"x y\", "\"$A", "", "$", "b#c d"];
        assert_eq!(words(line).unwrap(), expected);
        assert_eq!(words("$AB"), Err(Malformed::UnknownVariable("AB".into())));
        assert_eq!(words("a 'b"), Err(Malformed::Unclosed('\'')));
        assert_eq!(words("${A"), Err(Malformed::Unclosed('{')));
    }
}
