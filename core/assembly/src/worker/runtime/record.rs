//! The record of the runtimes that may hold a node's pods. A worker that left one of them out would
//! start those pods a second time.

use super::{BuiltInRuntime, RuntimeKind};
use crate::{
    DataDir, Error, ErrorKind,
    data_dir::{explain, remove_file, write_atomically},
    terms::PURGE,
};
use luthier_env::message;
use std::{fs, io};

const FILE: &str = "runtimes";
const HEADER: &str = "luthier-runtimes 1\n";

/// Fails if a recorded runtime is not among `chosen`.
pub(super) fn check(data: &DataDir, chosen: &[BuiltInRuntime]) -> Result<(), Error> {
    let is_left_out = |old: &String| chosen.iter().all(|new| new.identity() != *old);
    // An embedder's own runtime may wrap the one that was used before.
    let Some(old) = read(data)?
        .into_iter()
        .find(is_left_out)
        .filter(|_| !chosen.is_empty())
    else {
        return Ok(());
    };
    let message = message!(
        "this node may still have pods in the runtime `{old}`: keep that runtime, or remove them \
         with {PURGE} first"
    );
    Err(Error::message(ErrorKind::Config, message))
}

pub(super) fn write(data: &DataDir, chosen: &[BuiltInRuntime]) -> Result<(), Error> {
    let lines: String = chosen.iter().map(|one| one.identity() + "\n").collect();
    write_atomically(&data.join(FILE), &format!("{HEADER}{lines}"))
}

pub(in crate::worker) fn remove(data: &DataDir) -> Result<(), Error> {
    if data.is_foreign(FILE) {
        return Ok(());
    }
    remove_file(&data.join(FILE))
}

pub(super) fn read(data: &DataDir) -> Result<Vec<String>, Error> {
    let path = data.join(FILE);
    match fs::read_to_string(&path) {
        Ok(text) => match text.strip_prefix(HEADER).filter(|_| text.ends_with('\n')) {
            Some(lines) => Ok(lines.lines().map(str::to_owned).collect()),
            None => {
                let path = path.display();
                let text = format!(
                    "{path} is damaged or of a newer version. To recover, remove {path} and start \
                     with the runtimes of the last run"
                );
                Err(Error::message(ErrorKind::DataDir, text))
            }
        },
        // A release without this file had only the local runtime.
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let local = BuiltInRuntime::Local(RuntimeKind::Oci).identity();
            Ok(Vec::from_iter(has_local_state(data).then_some(local)))
        }
        Err(e) => Err(explain(&path, &e)),
    }
}

pub(super) fn has_local_state(data: &DataDir) -> bool {
    let layers = data.join(super::CONTAINERS_DIR).join("containers");
    fs::read_dir(layers).is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_runtime_can_be_left_out_only_after_a_purge() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let parse = |all: &str| Vec::from_iter(all.split(' ').map(|one| one.parse().unwrap()));
        write(&data, &parse("docker")).unwrap();
        check(&data, &parse("oci docker:/run/docker.sock")).unwrap();
        let error = check(&data, &parse("oci")).unwrap_err();
        assert!(error.to_string().contains("`Worker::purge`"));
        remove(&data).unwrap();
        check(&data, &parse("oci")).unwrap();
    }
}
