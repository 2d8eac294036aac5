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

/// The line for the runtimes that a command line has of its own.
pub(in crate::worker) const OWN_RUNTIME: &str = "own-runtime";
/// The line for the parts of a network that a command line has of its own.
pub(in crate::worker) const OWN_NETWORK: &str = "own-network";

/// Fails if a recorded runtime is not among `chosen`, or a recorded part not among `own`.
pub(super) fn check(data: &DataDir, chosen: &[BuiltInRuntime], own: &[&str]) -> Result<(), Error> {
    check_own_parts(data, own)?;

    let is_left_out = |old: &String| {
        !own.contains(&old.as_str()) && chosen.iter().all(|new| new.identity() != *old)
    };
    // An embedder's own runtime may wrap the one that was used before.
    let Some(old) = read(data)?
        .into_iter()
        .find(is_left_out)
        .filter(|_| !chosen.is_empty() || !own.is_empty())
    else {
        return Ok(());
    };
    let message = message!(
        "this node may still have pods in the runtime `{old}`: keep that runtime, or remove them \
         with {PURGE} first"
    );
    Err(Error::message(ErrorKind::Config, message))
}

/// Returns the recorded parts that only their program can remove.
pub(in crate::worker) fn own_parts(data: &DataDir) -> Vec<String> {
    // A start reports a damaged record, and a purge must be able to remove it.
    let mut names = read(data).unwrap_or_default();
    names.retain(|name| [OWN_RUNTIME, OWN_NETWORK].contains(&name.as_str()));
    names
}

/// Fails if such a part is not among `own`.
pub(in crate::worker) fn check_own_parts(data: &DataDir, own: &[&str]) -> Result<(), Error> {
    let Some(name) = own_parts(data)
        .into_iter()
        .find(|name| !own.contains(&name.as_str()))
    else {
        return Ok(());
    };
    let part = if name == OWN_RUNTIME {
        "runtime"
    } else {
        "network"
    };
    let message = format!(
        "this node was started by a program with its own {part}, which may still hold pods: use \
         that program, whose `down` removes them. If it is gone, remove the line `{name}` from {}",
        data.join(FILE).display()
    );
    Err(Error::message(ErrorKind::Config, message))
}

pub(super) fn write(data: &DataDir, chosen: &[BuiltInRuntime], own: &[&str]) -> Result<(), Error> {
    let mut lines: String = chosen.iter().map(|one| one.identity() + "\n").collect();
    lines.extend(own.iter().map(|name| format!("{name}\n")));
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
        write(&data, &parse("docker"), &[]).unwrap();
        check(&data, &parse("oci docker:/run/docker.sock"), &[]).unwrap();
        let error = check(&data, &parse("oci"), &[]).unwrap_err();
        assert!(error.to_string().contains("`Worker::purge`"));
        remove(&data).unwrap();
        check(&data, &parse("oci"), &[]).unwrap();
    }

    #[test]
    fn own_and_built_in_runtime_do_not_replace_each_other_before_a_purge() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let local = [RuntimeKind::Oci.into()];

        write(&data, &local, &[]).unwrap();
        check(&data, &[], &[OWN_RUNTIME]).unwrap_err();
        check(&data, &local, &[OWN_NETWORK]).unwrap();
        // An embedder's runtime is not recorded.
        check(&data, &[], &[]).unwrap();

        write(&data, &[], &[OWN_RUNTIME]).unwrap();
        check(&data, &[], &[OWN_RUNTIME]).unwrap();
        let error = check(&data, &local, &[]).unwrap_err();
        assert!(error.to_string().contains("its own runtime"), "{error}");
    }
}
