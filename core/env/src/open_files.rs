//! The limit on a process's open files.

/// Returns the soft limit on this process's open files, or `None` if there is none.
#[cfg(unix)]
#[expect(unsafe_code, reason = "the standard library lacks getrlimit")]
pub fn max_open_files() -> Option<usize> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: the call writes only to `limit`.
    let result = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    if result != 0 || limit.rlim_cur == libc::RLIM_INFINITY {
        return None;
    }
    usize::try_from(limit.rlim_cur).ok()
}

/// Returns `None`, because this system has no such limit.
#[cfg(not(unix))]
pub fn max_open_files() -> Option<usize> {
    None
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn limit_on_open_files_equals_that_of_a_shell() {
        let shell = Command::new("sh").args(["-c", "ulimit -Sn"]).output();
        let printed = String::from_utf8(shell.unwrap().stdout).unwrap();

        assert_eq!(max_open_files(), printed.trim().parse().ok());
    }
}
