//! Finds a container's processes without cgroups, by a marker: the path of its directory.
//!
//! A host program has it in a variable of its environment. A container with its own root, which
//! may clear that, has it as the source of a `devpts` mount. Unlike the number of a namespace, the
//! path is never used again.
//!
//! In a shared PID namespace, a process that has changed its root in a mount namespace of its own
//! has no marker, and lasts until its pod ends.

use crate::{
    MappedIds,
    procfs::{Stat, processes, threads},
};
use luthier_fstree::MountTable;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    ffi::OsStr,
    fs,
    io::Read,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    time::Duration,
};

/// The marker variable. Its value is the path of the container's directory.
pub(crate) const MARKER_VARIABLE: &str = "LUTHIER_CONTAINER";
/// The maximum number of bytes read from an environment. A single read keeps an exec from mixing
/// the environments of two programs.
const MAX_ENVIRONMENT_BYTES: usize = 2 << 20;
/// The maximum wait for a process that is in the middle of an exec.
const MAX_EXEC_WAIT_MILLIS: u32 = 200;
/// The maximum number of bytes read from a table of mounts. The marker is among the first.
const MAX_MOUNT_TABLE_BYTES: u64 = 32 << 10;

/// The marked processes of the machine at one moment, each with a marker.
#[derive(Debug)]
pub(crate) struct Markers(Vec<(i32, PathBuf)>);

impl Markers {
    /// Reads the markers of all processes that this one may inspect.
    pub(crate) fn read() -> Self {
        let prefix = format!("{MARKER_VARIABLE}=").into_bytes();
        let mut buffer = vec![0; MAX_ENVIRONMENT_BYTES];
        // Elsewhere each container with its own root has a cgroup
        let own_mounts = MappedIds::read().and_then(|_| mount_namespace("thread-self"));

        let mut all = Vec::new();
        for pid in processes() {
            let mut read = |id| read_environment(id, &mut buffer);
            // The main thread may have exited before the others
            let length = read(pid).or_else(|| threads(pid).skip(1).find_map(read));
            let variables = buffer[..length.unwrap_or(0)].split(|byte| *byte == 0);
            let values = variables.filter_map(|variable| variable.strip_prefix(&*prefix));
            all.extend(values.map(|value| (pid, PathBuf::from(OsStr::from_bytes(value)))));

            if let Some(own) = &own_mounts {
                all.extend(
                    mounted_markers(pid, own)
                        .into_iter()
                        .map(|path| (pid, path)),
                );
            }
        }
        Self(all)
    }

    /// Returns the processes whose marker is `directory` or a path below it.
    pub(crate) fn below(&self, directory: &Path) -> Vec<i32> {
        let marked = self
            .0
            .iter()
            .filter(|(_, path)| path.starts_with(directory));
        let mut pids = Vec::from_iter(marked.map(|(pid, _)| *pid));
        pids.dedup();
        pids
    }
}

/// Returns the processes whose marker is `directory` or a path below it, including their forks.
pub(crate) fn marked_processes(directory: &Path) -> Vec<i32> {
    Markers::read().below(directory)
}

/// Returns the markers among the mounts of a process, unless its mount namespace is `own`.
fn mounted_markers(pid: i32, own: &Path) -> Vec<PathBuf> {
    let with_namespace = |id: i32| Some((id, mount_namespace(id)?));
    let found = with_namespace(pid).or_else(|| threads(pid).skip(1).find_map(with_namespace));
    let Some((id, _)) = found.filter(|(_, namespace)| namespace != own) else {
        return Vec::new();
    };

    let mut table = Vec::new();
    let read = fs::File::open(format!("/proc/{id}/mountinfo"))
        .and_then(|file| file.take(MAX_MOUNT_TABLE_BYTES).read_to_end(&mut table));
    // It has exited meanwhile
    if read.is_err() {
        return Vec::new();
    }
    let table = MountTable::parse(&table);
    let terminals = table.mounts().iter().filter(|m| m.file_system == "devpts");
    terminals.map(|mount| mount.source.clone()).collect()
}

/// Returns the name of a thread's mount namespace, unless it has exited or is another user's.
fn mount_namespace(thread: impl std::fmt::Display) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{thread}/ns/mnt")).ok()
}

/// Reads an environment and returns its length, or `None` if the thread has exited or belongs to
/// another user. The environment appears empty during an exec, so this waits for that to finish.
#[expect(
    clippy::disallowed_methods,
    reason = "polls a real process; the kernel has no notification for the end of an exec"
)]
fn read_environment(id: i32, buffer: &mut [u8]) -> Option<usize> {
    for _ in 0..MAX_EXEC_WAIT_MILLIS {
        let mut file = fs::File::open(format!("/proc/{id}/environ")).ok()?;
        let length = file.read(buffer).ok()?;
        if length > 0 {
            return Some(length);
        }
        let stat = Stat::read(id).ok().filter(Stat::has_memory)?;
        if stat.has_empty_environment() {
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Some(0)
}

/// Returns the PIDs of the shims and spawners whose directory is `directory` or a path below it.
pub(crate) fn shims(directory: &Path) -> Vec<i32> {
    let is_shim = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut args = line.split(|b| *b == 0);
        [NAME, SPAWNER_NAME]
            .map(|name| Some(name.as_bytes()))
            .contains(&args.next())
            && args
                .next()
                .is_some_and(|dir| Path::new(OsStr::from_bytes(dir)).starts_with(directory))
    };
    processes().filter(is_shim).collect()
}

/// Sends `SIGKILL` to each process, ignoring those that no longer exist.
pub(crate) fn kill_all(pids: &[i32]) {
    // A cgroup lists a process of another PID namespace as 0, which would kill the caller's group.
    for pid in pids.iter().filter(|pid| **pid > 0) {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

/// The `argv[0]` of a shim. Its `argv[1]` is the pod's directory.
pub(crate) const NAME: &str = "luthier-shim";

/// The `argv[0]` of a spawner, as long as a shim's. Its `argv[1]` is the run directory.
pub(crate) const SPAWNER_NAME: &str = "luthier-fork";

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn member_from_another_pid_namespace_is_skipped_and_the_others_are_killed() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();

        kill_all(&[0, child.id() as i32]);

        assert_eq!(child.wait().unwrap().code(), None);
    }

    #[test]
    fn marked_process_is_found_during_exec() {
        const EXEC_LOOP: &str = r#"exec /bin/sh -c "$0" "$0""#;
        let directory = tempfile::tempdir().unwrap();
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", EXEC_LOOP, EXEC_LOOP])
            .env(MARKER_VARIABLE, directory.path());
        let mut child = shell.spawn().unwrap();
        let pid = [child.id() as i32];
        let missed = (0..200)
            .filter(|_| marked_processes(directory.path()) != pid)
            .count();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(missed, 0);
    }

    #[test]
    fn marked_process_is_found_after_its_main_thread_exits() {
        const SOURCE: &str = "
            #include <pthread.h>
            #include <unistd.h>
            static void *stay(void *unused) { for (;;) pause(); }
            int main(void) { pthread_t other; pthread_create(&other, 0, stay, 0); pthread_exit(0); }";
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("main.c"), SOURCE).unwrap();
        let mut compiler = Command::new("cc");
        compiler
            .args(["-pthread", "main.c"])
            .current_dir(&directory);
        assert!(compiler.status().unwrap().success());
        let mut program = Command::new(directory.path().join("a.out"));
        let mut child = program
            .env(MARKER_VARIABLE, directory.path())
            .spawn()
            .unwrap();
        let pid = child.id() as i32;
        while Stat::read(pid).unwrap().has_memory() {
            std::thread::yield_now();
        }
        let found = marked_processes(directory.path());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [pid]);
    }
}
