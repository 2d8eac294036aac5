//! The paths of a data directory, and the ways to damage one.
#![allow(clippy::unwrap_used, reason = "a failure ends the test")]

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

/// The folders whose content belongs to a pod, an image or the kernel. Each is damaged as a whole.
const OPAQUE: [&str; 7] = [
    "agent/pods/*/volumes/kubernetes.io~local-volume/*",
    "agent/pods/*/volumes/kubernetes.io~projected/*",
    "containers/containers/*/root",
    "containers/containers/*/upper",
    "containers/containers/*/work",
    "containers/layers/*",
    "storage/*",
];

/// A way to damage a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// Cuts a file to half its length.
    Halve,
    /// Removes the content of a file or a folder.
    Empty,
    /// Removes the path.
    Delete,
}

/// One damage to the paths of one pattern.
#[derive(Clone, Debug)]
pub struct Case {
    /// The path in the data directory, with `*` for each generated name.
    pub pattern: String,
    /// The damage to each of them.
    pub damage: Damage,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.damage, self.pattern)
    }
}

/// Returns each damage that would change something in `dir`.
pub fn cases(dir: &Path) -> Vec<Case> {
    let mut cases = Vec::new();
    for (pattern, paths) in discover(dir) {
        let path = &paths[0];
        let damages: &[Damage] = if !children(path).is_empty() {
            &[Damage::Empty, Damage::Delete]
        } else if path.metadata().is_ok_and(|m| m.is_file() && m.len() > 0) {
            &[Damage::Halve, Damage::Empty, Damage::Delete]
        } else {
            &[Damage::Delete]
        };
        cases.extend(damages.iter().map(|&damage| Case {
            pattern: pattern.clone(),
            damage,
        }));
    }
    cases
}

impl Case {
    /// Returns the paths in `dir` that match, if any.
    pub fn find(&self, dir: &Path) -> Option<Vec<PathBuf>> {
        discover(dir).remove(&self.pattern)
    }

    /// Damages those paths.
    pub fn apply(&self, dir: &Path) {
        for path in self.find(dir).expect("the path should exist") {
            if self.damage == Damage::Delete {
                remove(&[path]);
            } else if path.is_dir() {
                remove(&children(&path));
            } else {
                let file = File::options().write(true).open(path).unwrap();
                let half = file.metadata().unwrap().len() / 2;
                let kept = if self.damage == Damage::Halve {
                    half
                } else {
                    0
                };
                file.set_len(kept).unwrap();
            }
        }
    }
}

/// Removes what an operator's `rm` would. It fails for the mount points of a running pod.
fn remove(paths: &[PathBuf]) {
    let mut rm = Command::new("rm");
    rm.args(["-rf", "--one-file-system"]).args(paths);
    rm.output().unwrap();
}

/// Returns the paths below `dir` by their pattern. Temporary files are left out.
fn discover(dir: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    let mut pending = children(dir);
    while let Some(path) = pending.pop() {
        let names = path.strip_prefix(dir).unwrap().to_str().unwrap().split('/');
        let pattern = Vec::from_iter(names.map(generalize)).join("/");
        if !OPAQUE.contains(&&*pattern) {
            pending.extend(children(&path));
        }
        if !pattern.ends_with(".new") && !pattern.ends_with(".tmp") {
            found.entry(pattern).or_default().push(path);
        }
    }
    found
}

fn generalize(name: &str) -> &str {
    let mut words = name.split(|c: char| !c.is_ascii_hexdigit());
    if name.starts_with("log-") {
        "log-*"
    } else if name.starts_with("state-") {
        "state-*"
    } else if name.starts_with("kube-api-access-") || words.any(|hex| hex.len() >= 8) {
        "*"
    } else {
        name
    }
}

fn children(path: &Path) -> Vec<PathBuf> {
    if path.is_symlink() {
        return Vec::new();
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}
