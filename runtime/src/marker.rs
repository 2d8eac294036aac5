//! Finds a container's processes without cgroups, by a marker variable in their environment.

use crate::procfs::{Stat, processes, threads};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{fs, io::Read, path::Path, time::Duration};

/// The marker variable. Its value is the path of the container's directory.
pub(crate) const MARKER_VARIABLE: &str = "LUTHIER_CONTAINER";
/// The maximum number of bytes read from an environment. A single read keeps an exec from mixing
/// the environments of two programs.
const MAX_ENVIRONMENT_BYTES: usize = 2 << 20;
/// The maximum wait for a process that is in the middle of an exec.
const MAX_EXEC_WAIT_MILLIS: u32 = 200;

/// Returns the processes whose marker is `directory` or a path below it, including their forks.
pub(crate) fn marked_processes(directory: &Path) -> Vec<i32> {
    let wanted = format!("{MARKER_VARIABLE}={}", directory.display()).into_bytes();
    let mut buffer = vec![0; MAX_ENVIRONMENT_BYTES];
    let is_marked = |pid: &i32| {
        let mut read = |id| read_environment(id, &mut buffer);
        // The main thread may have exited before the others
        let length = read(*pid).or_else(|| threads(*pid).skip(1).find_map(read));
        let length = length.unwrap_or(0);
        buffer[..length].split(|b| *b == 0).any(|variable| {
            variable
                .strip_prefix(&*wanted)
                .is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
        })
    };
    processes().filter(is_marked).collect()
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
            && args.next().is_some_and(|dir| {
                use std::os::unix::ffi::OsStrExt;
                Path::new(std::ffi::OsStr::from_bytes(dir)).starts_with(directory)
            })
    };
    processes().filter(is_shim).collect()
}

/// Sends `SIGKILL` to each process, ignoring those that no longer exist.
pub(crate) fn kill_all(pids: &[i32]) {
    for pid in pids {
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
