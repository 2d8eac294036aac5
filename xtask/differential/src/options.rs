//! The command line.

use clap::Parser;
use std::path::PathBuf;

/// Compares Luthier's API server with kube-apiserver on generated requests. Needs root.
#[derive(Parser)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// The example `alone` of luthier-apiserver
    #[arg(long, value_name = "FILE")]
    pub(crate) program: PathBuf,
    /// kube-apiserver, 1.34 to 1.36 [default: the one in LUTHIER_TOOLS or on the path]
    #[arg(long, value_name = "FILE")]
    pub(crate) reference: Option<PathBuf>,
    /// Only these kinds, such as Pod,Job; `custom` for custom resources, `policy` for objects under admission policies
    #[arg(long, value_delimiter = ',')]
    pub(crate) kinds: Vec<String>,
    /// The seed of all random choices
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// The least number of requests to compare
    #[arg(long, default_value_t = 5000)]
    pub(crate) count: usize,
    /// The number of smaller cases to try for each difference
    #[arg(long, default_value_t = 40)]
    pub(crate) shrink: usize,
    /// Write each case with a difference, listed or not, to this file as a line of JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) save: Option<PathBuf>,
    /// Run the cases in a file of --save instead of generating any
    #[arg(long, value_name = "FILE", conflicts_with = "kinds")]
    pub(crate) rerun: Option<PathBuf>,
}
