//! The parts of clap's errors that other messages quote.

use clap::{Command, Error, error::ContextKind};

/// Returns the message without the usage, which may be another command's. Each fault has one line.
pub(crate) fn cause(error: &Error) -> String {
    let text = error.to_string();
    let paragraphs = text.trim_start_matches("error: ").trim_end().split("\n\n");
    let message =
        paragraphs.take_while(|one| !one.starts_with("Usage:") && !one.starts_with("For more"));
    Vec::from_iter(message.map(str::trim))
        .join("; ")
        .replace("\n  ", " ")
}

/// Returns a question that names the flag of `command` closest to `name`, or else an empty text.
pub(crate) fn suggestion(command: Command, name: &str) -> String {
    let words = ["luthier".to_owned(), format!("--{name}")];
    let error = command
        .ignore_errors(false)
        .try_get_matches_from(words)
        .err();
    match error
        .as_ref()
        .and_then(|error| error.get(ContextKind::SuggestedArg))
    {
        Some(flag) => format!(
            "; did you mean `{}`?",
            flag.to_string().trim_start_matches('-')
        ),
        None => String::new(),
    }
}
