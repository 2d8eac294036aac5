//! The command line.

use crate::process::root;
use std::path::{self, PathBuf};

const USAGE: &str = "usage: cargo xtask differential-pods [OPTION..], as root
  --suite NAME     `steps`: lives in lockstep; `servers`: slow starts under probes [steps]
  --seed N         the seed of all random choices [1]
  --count N        the number of pods [200]
  --only N,..      only the pods with these numbers
  --parallel N     the number of pods that run at a time, 1 to 50 [20; 30 servers]
  --luthier FILE   the binary to test [a debug build]
  --kubelet FILE   the reference, 1.34 to 1.36 [1.34 from conda-forge]
  --output DIR     the directory for logs and each pod's history [target/differential-pods]";

/// Half of a node's 110 pods, because removed pods count until they are cleaned up.
const MAX_PARALLEL_PODS: u64 = 50;

/// The kind of pods that a run compares.
#[derive(Clone, Copy, Debug)]
pub(super) enum Suite {
    Steps,
    Servers,
}

#[derive(Debug)]
pub(super) struct Options {
    pub(super) suite: Suite,
    pub(super) seed: u64,
    count: u64,
    only: Vec<u64>,
    parallel: Option<u64>,
    pub(super) luthier: Option<PathBuf>,
    pub(super) kubelet: Option<PathBuf>,
    pub(super) output: PathBuf,
}

impl Options {
    pub(super) fn parse(words: &[String]) -> Result<Self, String> {
        let mut options = Self {
            suite: Suite::Steps,
            seed: 1,
            count: 200,
            only: Vec::new(),
            parallel: None,
            luthier: None,
            kubelet: None,
            output: root().join("target/differential-pods"),
        };
        for pair in words.chunks(2) {
            let [flag, value] = pair else {
                return Err(USAGE.to_owned());
            };
            let number = |text: &str| {
                text.parse::<u64>()
                    .map_err(|_| format!("{flag}: expected a number, not `{text}`"))
            };
            let path_error = |e: std::io::Error| format!("{flag} {value}: {e}");
            let program = || PathBuf::from(value).canonicalize().map_err(path_error);
            match flag.as_str() {
                "--suite" => {
                    options.suite = match value.as_str() {
                        "steps" => Suite::Steps,
                        "servers" => Suite::Servers,
                        _ => return Err(format!("{flag} {value}: expected steps or servers")),
                    };
                }
                "--seed" => options.seed = number(value)?,
                "--count" => options.count = number(value)?,
                "--only" => {
                    options.only = value.split(',').map(number).collect::<Result<_, _>>()?;
                }
                "--parallel" => options.parallel = Some(number(value)?),
                "--luthier" => options.luthier = Some(program()?),
                "--kubelet" => options.kubelet = Some(program()?),
                "--output" => options.output = path::absolute(value).map_err(path_error)?,
                _ => return Err(format!("unknown option {flag}\n{USAGE}")),
            }
        }

        if !(1..=MAX_PARALLEL_PODS).contains(&options.parallel()) {
            return Err(format!("--parallel: expected 1 to {MAX_PARALLEL_PODS}"));
        }
        Ok(options)
    }

    /// Returns the number of pods that run at a time.
    pub(super) fn parallel(&self) -> u64 {
        self.parallel.unwrap_or(match self.suite {
            Suite::Steps => 20,
            Suite::Servers => 30,
        })
    }

    /// Returns the numbers of the pods to run, each once.
    pub(super) fn indices(&self) -> std::collections::BTreeSet<u64> {
        if self.only.is_empty() {
            return (0..self.count).collect();
        }
        self.only.iter().copied().collect()
    }
}
