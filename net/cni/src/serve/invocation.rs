//! The input and the output of a CNI program.

use crate::version::Version;
use luthier_net::{Error, ErrorKind};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    process::ExitCode,
};

const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// The environment variables and the configuration with which a runtime calls a plugin.
#[derive(Clone, Debug)]
pub struct Invocation {
    pub(super) variables: BTreeMap<String, String>,
    pub(super) config: Result<Vec<u8>, Failure>,
}

impl Invocation {
    /// Creates an invocation of `command`, such as `ADD`, with the JSON text `config`.
    pub fn new(command: &str, config: impl Into<Vec<u8>>) -> Self {
        Self {
            variables: [("CNI_COMMAND".into(), command.into())].into(),
            config: Ok(config.into()),
        }
    }

    /// Sets a variable, such as `CNI_NETNS`.
    pub fn with_variable(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.variables.insert(name.into(), value.into());
        self
    }

    /// Reads the environment of this process and, if `CNI_COMMAND` is set, its standard input to
    /// the end or to 4 MiB. [`serve`](crate::serve()) reports what is wrong with them.
    pub fn from_process() -> Self {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let variables = std::env::vars_os().filter_map(text);
        let mut invocation = Self {
            variables: variables.filter(|v| v.0.starts_with("CNI_")).collect(),
            config: Ok(vec![]),
        };
        if invocation.required("CNI_COMMAND").is_ok() {
            let mut stdin = io::stdin().take(MAX_CONFIG_BYTES + 1);
            let mut config = vec![];
            invocation.config = match stdin.read_to_end(&mut config) {
                Ok(bytes) if bytes as u64 <= MAX_CONFIG_BYTES => Ok(config),
                Ok(_) => Err(Code::InvalidConfig.because("the configuration exceeds 4 MiB")),
                Err(e) => Err(Code::Io.because(format!("read the configuration: {e}"))),
            };
        }
        invocation
    }

    /// Returns a variable, or the empty string if it is not set.
    pub(super) fn optional(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    pub(super) fn required(&self, name: &str) -> Result<&str, Failure> {
        match self.optional(name) {
            "" => Err(Code::InvalidVariable.because(format!(
                "{name} is not set; a container runtime runs this program as a CNI plugin"
            ))),
            value => Ok(value),
        }
    }
}

/// The standard output and the exit status of a plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "call print() to send it to the runtime"]
pub struct Response {
    /// A result or an error as JSON. Empty for a command that has no result.
    pub output: String,
    /// Whether the command succeeded.
    pub success: bool,
}

impl Response {
    /// Writes the output to standard output, and returns the exit status for `main`.
    pub fn print(&self) -> ExitCode {
        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(self.output.as_bytes());
        match written.and_then(|()| stdout.flush()) {
            Ok(()) if self.success => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        }
    }

    pub(super) fn new(version: Version, result: Result<Option<Value>, Failure>) -> Self {
        let success = result.is_ok();
        let json = result.unwrap_or_else(|Failure { code, message }| {
            Some(json!({"cniVersion": version.to_string(), "code": code as u32, "msg": message}))
        });
        let output = json.map(|json| format!("{json}\n")).unwrap_or_default();
        Self { output, success }
    }
}

/// The error codes of the specification. Those from 100 are a plugin's own.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Code {
    IncompatibleVersion = 1,
    UnsupportedField = 2,
    UnknownContainer = 3,
    InvalidVariable = 4,
    Io = 5,
    Undecodable = 6,
    InvalidConfig = 7,
    TryAgain = 11,
    Unavailable = 50,
    Other = 100,
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) code: Code,
    pub(super) message: String,
}

impl Code {
    pub(super) fn because(self, message: impl ToString) -> Failure {
        Failure {
            code: self,
            message: message.to_string(),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error.kind {
            ErrorKind::Unsupported(_) => Code::UnsupportedField,
            ErrorKind::NotAttached(_) => Code::UnknownContainer,
            ErrorKind::NotReady(_) => Code::TryAgain,
            _ => Code::Other,
        };
        code.because(error)
    }
}
