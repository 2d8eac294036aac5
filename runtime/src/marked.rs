//! Finding the processes of a container where there are no control groups: they carry a mark in their environment.

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use std::{
    fs,
    io::{self, Read},
    path::Path,
    time::Duration,
};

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
        let length = read_environment(*pid, &mut buffer).unwrap_or(0);
        buffer[..length].split(|b| *b == 0).any(|variable| {
            variable
                .strip_prefix(&*wanted)
                .is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
        })
    };
    processes().filter(is_marked).collect()
}

/// Returns its length. During an exec a process seems to have none, so that is waited for.
#[expect(
    clippy::disallowed_methods,
    reason = "waits for a real process, of which the kernel tells nothing"
)]
fn read_environment(pid: i32, buffer: &mut [u8]) -> io::Result<usize> {
    for _ in 0..EXEC {
        let length = fs::File::open(format!("/proc/{pid}/environ"))?.read(buffer)?;
        if length > 0 || has_no_environment(&fs::read(format!("/proc/{pid}/stat"))?) {
            return Ok(length);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(0)
}

/// Whether a process has no memory, or a program that is loaded and was given no variables. The numbers are those of proc_pid_stat(5).
fn has_no_environment(stat: &[u8]) -> bool {
    let stat = String::from_utf8_lossy(stat);
    let after_name = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
    let field = |number: usize| after_name.split(' ').nth(number - 3);
    let (size, code, start, end) = (field(23), field(26), field(50), field(51));
    size == Some("0") || code != Some("0") && start == end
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

fn processes() -> impl Iterator<Item = i32> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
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

    #[test]
    fn a_process_is_found_while_it_becomes_another_program() {
        const AGAIN: &str = r#"exec /bin/sh -c "$0" "$0""#;
        let folder = tempfile::tempdir().unwrap();
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args(["-c", AGAIN, AGAIN]).env(MARK, folder.path());
        let mut child = shell.spawn().unwrap();
        let pid = [child.id() as i32];
        let missed = (0..200).filter(|_| marked(folder.path()) != pid).count();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(missed, 0);
    }
}
