//! The search for a program in `PATH`.

use std::{
    env,
    path::{Path, PathBuf},
};

/// Returns the paths at which the program `name` may be: in each directory of `PATH`, and then in
/// each of `more`. A path is relative if its directory is, and no file is looked at.
pub fn program_candidates(name: impl AsRef<Path>, more: &[&str]) -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(more.iter().map(PathBuf::from))
        .map(|directory| directory.join(name.as_ref()))
        .collect()
}
