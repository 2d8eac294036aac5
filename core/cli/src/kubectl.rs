//! `luthier kubectl`: the kubectl on the path, with this cluster's kubeconfig.

use crate::{Context, Outcome, catalog::Cluster, kubeconfig::Kubeconfig};
use std::{
    env,
    ffi::OsString,
    io::{self, IsTerminal},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::Command,
};

const PROGRAM: &str = "kubectl";
/// The message for a machine without kubectl.
pub(crate) const MISSING: &str =
    "kubectl is not on PATH: install it as https://kubernetes.io/docs/tasks/tools/ describes";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Path to the kubeconfig file [default: the files in KUBECONFIG, otherwise that of the cluster on
    /// this machine]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use the admin kubeconfig in this data directory
    #[arg(short, long, value_name = "DIR", conflicts_with = "kubeconfig")]
    data_dir: Option<PathBuf>,
    /// Use this named cluster. Any other name is passed on to kubectl's own --cluster
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Arguments for kubectl. Everything from the first of them on is passed unchanged
    #[arg(
        value_name = "ARGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<OsString>,
}

impl Args {
    /// Returns the kubeconfig, if a user at a terminal is about to change its cluster. A script gets
    /// only kubectl's own output.
    pub(crate) fn changed_cluster(&self) -> Option<Kubeconfig> {
        const CHANGES: &str = "annotate apply autoscale certificate cordon create debug delete \
            drain edit expose label patch replace rollout run scale set taint uncordon";

        let (api, words) = self.resolve();
        let texts = Vec::from_iter(words.iter().filter_map(|word| word.to_str()));
        let is_change = CHANGES.split(' ').any(|verb| texts.contains(&verb));
        let names_another = texts
            .iter()
            .any(|word| word.starts_with("--context") || word.starts_with("--cluster"));
        let is_ours = needs_our_cluster(&words) && !names_another;
        (is_change && is_ours && io::stderr().is_terminal()).then_some(api)
    }

    /// Returns the kubeconfig and the arguments for kubectl.
    fn resolve(&self) -> (Kubeconfig, Vec<OsString>) {
        let mut data_dir = self.data_dir.clone();
        let mut words = self.words.clone();
        if let Some(name) = &self.cluster {
            let has_path = self.kubeconfig.is_some() || data_dir.is_some();
            match Cluster::find(name) {
                Ok(cluster) if !has_path => data_dir = Some(cluster.data_dir()),
                _ => words.insert(0, format!("--cluster={name}").into()),
            }
        }
        (
            Kubeconfig::of_flags(self.kubeconfig.clone(), data_dir),
            words,
        )
    }
}

pub(crate) fn is_installed() -> bool {
    find().is_some()
}

/// Returns the first kubectl on PATH.
pub(crate) fn find() -> Option<PathBuf> {
    let candidates = luthier_env::program_candidates(PROGRAM, &[]);
    candidates.into_iter().find(|candidate| candidate.is_file())
}

/// Replaces this process with kubectl. Returns only if that fails.
pub(crate) fn run(args: &Args) -> Outcome {
    if !is_installed() {
        return Err(MISSING.into());
    }
    let (api, words) = args.resolve();
    // For a kubeconfig that does not exist, kubectl would report that localhost:8080 is down.
    if needs_our_cluster(&words) {
        api.require_files()?;
        let mut words = words.iter().map(|word| word.to_string_lossy());
        if !words.any(|word| word.starts_with("--context")) {
            api.require_own_server()?;
        }
    }

    let kubeconfigs = env::join_paths(api.paths()).context("the path of the kubeconfig")?;
    let mut kubectl = Command::new(PROGRAM);
    let error: io::Error = kubectl.args(&words).env("KUBECONFIG", kubeconfigs).exec();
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
