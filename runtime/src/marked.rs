//! Finding the processes of a container where there are no control groups: they carry a mark in their environment.

use crate::procfs::{Stat, processes, threads};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{fs, io::Read, path::Path, time::Duration};

/// The variable. Its value is the path of the container's folder.
pub(crate) const MARK: &str = "LUTHIER_CONTAINER";
/// Bytes of an environment that are looked at, in one read so that they are of one program.
const ENVIRONMENT: usize = 2 << 20;
/// So many milliseconds are given to a process that is between two programs.
const EXEC: u32 = 200;

/// The processes that began with a mark of `folder` or one below it, and those that they forked.
pub(crate) fn marked(folder: &Path) -> Vec<i32> {
    let wanted = format!("{MARK}={}", folder.display()).into_bytes();
    let mut buffer = vec![0; ENVIRONMENT];
    let is_marked = |pid: &i32| {
        let mut read = |id| read_environment(id, &mut buffer);
        // the first thread may have ended before the others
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

/// Returns its length, unless the thread has ended or is another user's. During an exec a process seems to have none, so that is waited for.
#[expect(
    clippy::disallowed_methods,
    reason = "waits for a real process, of which the kernel tells nothing"
)]
fn read_environment(id: i32, buffer: &mut [u8]) -> Option<usize> {
    for _ in 0..EXEC {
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

/// The shims whose pod's folder is `folder` or lies below it.
pub(crate) fn shims(folder: &Path) -> Vec<i32> {
    let is_shim = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut args = line.split(|b| *b == 0);
        args.next() == Some(crate::shim::NAME.as_bytes())
            && args.next().is_some_and(|dir| {
                use std::os::unix::ffi::OsStrExt;
                Path::new(std::ffi::OsStr::from_bytes(dir)).starts_with(folder)
            })
    };
    processes().filter(is_shim).collect()
}

/// Kills them. One that is gone is no error.
pub(crate) fn kill_all(pids: &[i32]) {
    for pid in pids {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_process_is_found_while_it_becomes_another_program() {
        const AGAIN: &str = r#"exec /bin/sh -c "$0" "$0""#;
        let folder = tempfile::tempdir().unwrap();
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", AGAIN, AGAIN]).env(MARK, folder.path());
        let mut child = shell.spawn().unwrap();
        let pid = [child.id() as i32];
        let missed = (0..200).filter(|_| marked(folder.path()) != pid).count();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(missed, 0);
    }

    #[test]
    fn a_process_is_found_after_its_first_thread_has_ended() {
        const SOURCE: &str = "
            #include <pthread.h>
            #include <unistd.h>
            static void *stay(void *unused) { for (;;) pause(); }
            int main(void) { pthread_t other; pthread_create(&other, 0, stay, 0); pthread_exit(0); }";
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("main.c"), SOURCE).unwrap();
        let mut compiler = Command::new("cc");
        compiler.args(["-pthread", "main.c"]).current_dir(&folder);
        assert!(compiler.status().unwrap().success());
        let mut program = Command::new(folder.path().join("a.out"));
        let mut child = program.env(MARK, folder.path()).spawn().unwrap();
        let pid = child.id() as i32;
        while Stat::read(pid).unwrap().has_memory() {
            std::thread::yield_now();
        }
        let found = marked(folder.path());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [pid]);
    }
}
