//! `luthier kubectl`: the kubectl on the path, with this cluster's kubeconfig.

use crate::{Context, Outcome, kubeconfig::Kubeconfig};
use std::{env, ffi::OsString, io, os::unix::process::CommandExt, path::PathBuf, process::Command};

const PROGRAM: &str = "kubectl";
/// The message for a machine without kubectl.
pub(crate) const MISSING: &str =
    "kubectl is not on PATH: install it as https://kubernetes.io/docs/tasks/tools/ describes";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    api: Kubeconfig,
    /// Arguments for kubectl. Everything from the first of them on is passed unchanged
    #[arg(
        value_name = "ARGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<OsString>,
}

pub(crate) fn is_installed() -> bool {
    find().is_some()
}

/// Returns the first kubectl on PATH.
pub(crate) fn find() -> Option<PathBuf> {
    let candidates = luthier::env::program_candidates(PROGRAM, &[]);
    candidates.into_iter().find(|candidate| candidate.is_file())
}

/// Replaces this process with kubectl. Returns only if that fails.
pub(crate) fn run(args: &Args) -> Outcome {
    if !is_installed() {
        return Err(MISSING.into());
    }
    // For a kubeconfig that does not exist, kubectl would report that localhost:8080 is down.
    if needs_our_cluster(&args.words) {
        args.api.require_files()?;
        let mut words = args.words.iter().map(|word| word.to_string_lossy());
        if !words.any(|word| word.starts_with("--context")) {
            args.api.require_own_server()?;
        }
    }

    let kubeconfigs = env::join_paths(args.api.paths()).context("the path of the kubeconfig")?;
    let mut kubectl = Command::new(PROGRAM);
    let error: io::Error = kubectl
        .args(&args.words)
        .env("KUBECONFIG", kubeconfigs)
        .exec();
    Err(error).context("cannot run kubectl")
}

fn needs_our_cluster(words: &[OsString]) -> bool {
    const LOCAL_COMMANDS: [&str; 5] = ["completion", "help", "kustomize", "options", "plugin"];
    const LOCAL_FLAGS: [&str; 6] = ["--client", "--help", "-h", "--kubeconfig", "--server", "-s"];

    let words = words.iter().map(|word| word.to_string_lossy());
    let mut own = words.take_while(|word| word != "--").peekable();
    let is_local_flag = |word: &str| LOCAL_FLAGS.contains(&word.split('=').next().unwrap_or(word));
    let has_remote_command = own
        .peek()
        .is_some_and(|first| !LOCAL_COMMANDS.contains(&&**first));
    has_remote_command && !own.any(|word| is_local_flag(&word))
}
