//! Runs the `nft` program.

use crate::{Obstacle, program::Program};
use luthier_env::{Env, lock};
use luthier_net::{Error, ErrorKind, Result};
use std::sync::Mutex;

const MAX_CAUSE_CHARS: usize = 300;
const KERNEL_REMEDY: &str = "the kernel needs nf_tables with the modules nft_ct, nft_fib_inet, \
    nft_masq, nft_nat, nft_numgen and nft_reject_inet: install the modules of the running kernel, \
    or reboot if it has been upgraded";
const PROGRAM_REMEDY: &str = "install nftables 1.0.6 or later";
/// In a user namespace, nft cannot enlarge its socket's buffer for a large transaction.
const BUFFER_REMEDY: &str = "without root, a table must fit into a socket's buffer: raise the \
    machine's sysctls net.core.wmem_default and net.core.wmem_max";

/// The `nft` program of this machine.
///
/// It acts on the network namespace of the thread that polls the call.
#[derive(Clone, Debug)]
pub struct Nft(Program);

impl Nft {
    /// Finds `nft` on `PATH` or in `/usr/local/sbin`, `/usr/sbin` or `/sbin`.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`] if it is not installed.
    pub fn find(env: &Env) -> Result<Self> {
        Program::find(env, "nft").map(Self).ok_or_else(|| {
            let why = "it is not on PATH or in /usr/sbin; install the nftables package";
            Error::new(ErrorKind::Unsupported(why.into()), "find", "nft")
        })
    }

    /// Runs `script` as one transaction and returns what it printed.
    ///
    /// If the call is dropped or this process is killed, the script takes effect whole or not
    /// at all.
    ///
    /// # Errors
    /// [`ErrorKind::Denied`] without `CAP_NET_ADMIN`. [`ErrorKind::Failed`] with nft's message if
    /// the script is rejected, or after 30 seconds.
    pub async fn run(&self, script: &str) -> Result<String> {
        self.0.run(&["-f", "-"], script).await
    }

    /// Lets nft and the kernel validate `script`, and changes nothing.
    pub(crate) async fn check(&self, script: &str) -> Result<()> {
        self.0.run(&["-c", "-f", "-"], script).await.map(drop)
    }

    /// Lists a table as JSON, without the elements of its sets.
    pub(crate) async fn list_json(&self, family: &str, name: &str) -> Result<String> {
        self.0
            .run(&["-j", "-t", "list", "table", family, name], "")
            .await
    }

    /// Deletes the table `name` of `family` (such as `inet`). Succeeds if there is none.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn delete_table(&self, family: &str, name: &str) -> Result<()> {
        // `destroy table` needs nft 1.0.8 and Linux 6.3.
        let script = format!("add table {family} {name}\ndelete table {family} {name}\n");
        self.run(&script).await.map(drop)
    }
}

/// Adds the remedy to the error of a table that nft or the kernel has rejected.
pub(crate) fn with_remedy(mut error: Error) -> Error {
    if let ErrorKind::Failed(message) = &mut error.kind {
        // The kernel's answers to an expression that it lacks.
        let is_missing = ["No such file or directory", "not supported"];
        let remedy = if message.contains("syntax error") {
            PROGRAM_REMEDY
        } else if message.contains("Message too long") {
            BUFFER_REMEDY
        } else if is_missing.iter().any(|text| message.contains(text)) {
            KERNEL_REMEDY
        } else {
            "check the kernel's log, and `nft list ruleset`"
        };
        let cause = String::from_iter(message.chars().take(MAX_CAUSE_CHARS));
        let obstacle = Obstacle::new(cause, remedy);
        *message = obstacle.to_string();
        return error.with_source(obstacle);
    }
    error
}

/// The reason why a table's last load failed, if it did.
#[derive(Debug, Default)]
pub(crate) struct LoadFailure(Mutex<Option<Error>>);

impl LoadFailure {
    /// Records the result of a load, and returns it with the remedy.
    pub(crate) fn record(&self, result: Result<()>) -> Result<()> {
        let result = result.map_err(with_remedy);
        *lock(&self.0) = result.clone().err();
        result
    }

    pub(crate) fn status(&self) -> Result<()> {
        let failure = lock(&self.0);
        failure.clone().map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_beyond_the_socket_buffer_names_the_sysctls() {
        let message = "netlink: Error: Could not process rule: Message too long";
        let error = Error::new(ErrorKind::Failed(message.into()), "run", "nft");
        let error = with_remedy(error);

        let text = luthier_env::error_chain(&error);
        assert_eq!(text.matches("net.core.wmem_default").count(), 1, "{text}");
        let expected = Obstacle::new(message, BUFFER_REMEDY);
        assert_eq!(Obstacle::of(&error), Some(&expected));
    }
}
