//! The search for a program by its name.

use std::{
    env,
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

/// The folders that execvp(3) searches without `PATH`.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Returns the file that execvp(3) would run with this value of `PATH`.
pub(super) fn find_program(name: &Path, folders: Option<&OsStr>) -> Option<PathBuf> {
    if name.as_os_str().as_bytes().contains(&b'/') {
        return is_executable(name).then(|| name.to_owned());
    }
    let folders = env::split_paths(folders.unwrap_or(DEFAULT_PATH.as_ref()));
    folders
        .map(|folder| folder.join(name))
        .find(|path| is_executable(path))
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0)
}
