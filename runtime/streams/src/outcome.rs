//! The final status of an exec or attach session.
//!
//! Source: `k8s.io/cri-streaming/pkg/streaming/remotecommand/exec.go`.

use std::fmt::Write;

/// The result of an exec or attach, sent on the error channel as a Kubernetes `Status` in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command exited with this code.
    Exited(i32),
    /// The command could not be run, or the connection to it failed.
    Failed(String),
}

impl Outcome {
    /// Encodes the outcome as the `Status` from which clients read the exit code.
    pub fn to_json(&self) -> String {
        match self {
            Self::Exited(0) => r#"{"metadata":{},"status":"Success"}"#.to_owned(),
            Self::Exited(code) => format!(
                concat!(
                    r#"{{"metadata":{{}},"status":"Failure","#,
                    r#""message":"command terminated with non-zero exit code: {code}","reason":"NonZeroExitCode","#,
                    r#""details":{{"causes":[{{"reason":"ExitCode","message":"{code}"}}]}}}}"#
                ),
                code = code
            ),
            Self::Failed(why) => format!(
                r#"{{"metadata":{{}},"status":"Failure","message":{},"reason":"InternalError","code":500}}"#,
                quoted(why)
            ),
        }
    }

    /// Decodes a `Status`. Any text without a success status or an exit code becomes
    /// [`Failed`](Self::Failed).
    pub fn from_json(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        if text.contains(r#""status":"Success""#) {
            return Self::Exited(0);
        }
        let code = text
            .split_once(r#""reason":"ExitCode","message":""#)
            .and_then(|(_, rest)| rest.split('"').next()?.parse().ok());
        match code {
            Some(code) => Self::Exited(code),
            None => Self::Failed(text.into_owned()),
        }
    }
}

/// Returns `text` as a JSON string literal.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            c if c < ' ' => write!(out, "\\u{:04x}", c as u32).expect("String writes never fail"),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_round_trip_through_json() {
        for code in [0, 1, 137, -1] {
            let sent = Outcome::Exited(code);
            assert_eq!(Outcome::from_json(sent.to_json().as_bytes()), sent);
        }
    }

    #[test]
    fn failure_message_is_escaped_as_json() {
        let text = Outcome::Failed("no \"sh\"\n".to_owned()).to_json();
        assert!(text.contains(r#""message":"no \"sh\"\u000a""#), "{text}");
    }
}
