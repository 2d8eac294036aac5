//! A private `/tmp` in which the paths that the test hands to the program still work.

use super::Pod;
use luthier_sim::interposition::{Main, Mounts};
use std::{
    collections::BTreeSet,
    env,
    ffi::{OsStr, OsString},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

pub(super) const TMP: &str = "/tmp";
/// Variables of the test whose paths a program inherits, or may have been compiled with.
const PATH_VARIABLES: [&str; 5] = [
    "CARGO_MANIFEST_DIR",
    "HOME",
    "LD_LIBRARY_PATH",
    "LLVM_PROFILE_FILE",
    "PATH",
];
/// The characters that end a path in a list, a URL, JSON or a command line.
const DELIMITERS: &str = ":,;?\"'\\ \t\r\n";

/// The means to show a running program more entries of the machine's `/tmp`.
#[derive(Clone)]
pub(crate) struct HandedPaths {
    /// The real path of the private directory.
    private: PathBuf,
    /// The path at which the program sees the machine's.
    shared: PathBuf,
}

impl HandedPaths {
    /// Links the entries that `message` names, such as an object with a path in its spec.
    pub(crate) fn link_those_in(&self, message: &[u8]) {
        for name in entries_in(&String::from_utf8_lossy(message)) {
            if !name.is_empty() && Path::new(TMP).join(name).exists() {
                // It fails if the program has that entry already.
                drop(symlink(self.shared.join(name), self.private.join(name)));
            }
        }
    }
}

/// Returns whether the test hands its own function `/tmp` itself, or an entry that is no directory.
/// The program may create or replace that entry, which no mount of it would allow.
pub(super) fn must_be_shared(pod: &Pod) -> bool {
    let has_mounts = pod.options.mounts.keys().any(|path| path.starts_with(TMP));
    let is_mountable = |name: &String| !name.is_empty() && Path::new(TMP).join(name).is_dir();
    !pod.main.is_executable()
        && !has_mounts
        && !named_entries(settings(&pod.main)).iter().all(is_mountable)
}

/// Mounts `private` at `/tmp`, with the machine's entries that the program needs. `own` is a
/// directory of the program.
pub(super) fn make_private(
    main: &Main,
    private: &Path,
    own: &Path,
    mounts: &mut Mounts,
) -> Option<HandedPaths> {
    let mut paths: Vec<OsString> = main.paths().into_iter().map(Into::into).collect();
    paths.extend(env::current_exe().map(OsString::from));
    paths.extend(env::current_dir().map(OsString::from));
    paths.extend(PATH_VARIABLES.iter().filter_map(env::var_os));

    mounts.add(TMP, private);
    let mut names = named_entries(settings(main));
    // A path that leads to a volume is the pod's own, even if an earlier run outside the test has
    // left one of that name on the machine.
    names.retain(|name| {
        let entry = Path::new(TMP).join(name);
        !mounts.iter().any(|(seen, _)| seen.starts_with(&entry))
    });
    names.extend(named_entries(paths.iter().map(OsString::as_os_str)));
    for name in names {
        let entry = Path::new(TMP).join(name);
        if entry.exists() && mounts.iter().all(|(seen, _)| seen != entry) {
            mounts.add(&entry, &entry);
        }
    }

    // The objects of an ordinary program are not written for this machine.
    if main.is_executable() {
        return None;
    }
    let shared = own.join("shared-tmp");
    if main.has_sandbox() {
        mounts.add_read_only(&shared, TMP);
    } else {
        mounts.add(&shared, TMP);
    }
    Some(HandedPaths {
        private: private.to_owned(),
        shared,
    })
}

fn settings(main: &Main) -> impl Iterator<Item = &OsStr> {
    let values = main.variables().iter().map(|(_, value)| value);
    main.args().iter().chain(values).map(OsString::as_os_str)
}

fn named_entries<'a>(texts: impl Iterator<Item = &'a OsStr>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for text in texts.map(OsStr::to_string_lossy) {
        // The name in a whole path may contain delimiters.
        let whole = text
            .strip_prefix("/tmp/")
            .and_then(|rest| rest.split('/').next());
        let whole = whole.filter(|name| *name != ".." && Path::new(TMP).join(name).exists());
        names.extend(entries_in(&text).chain(whole).map(str::to_owned));
    }
    names
}

/// Returns the first component of each path under `/tmp` in `text`, or "" for `/tmp` itself.
fn entries_in(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices(TMP).filter_map(|(at, _)| {
        let is_inner = text[..at].ends_with(|c: char| c.is_alphanumeric() || c == '.');
        let path = text[at..].split(|c| DELIMITERS.contains(c)).next()?;
        let mut below = Path::new(path).strip_prefix(TMP).ok()?.iter();
        let name = below.next().unwrap_or_default().to_str()?;
        (!is_inner && name != "..").then_some(name)
    })
}
