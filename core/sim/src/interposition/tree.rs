//! A process and its descendants, as proc(5) shows them.

use std::{fs, os::unix::fs::FileTypeExt, path::Path, time::Duration};

/// The unit of processor time in /proc.
const TICK: Duration = Duration::from_millis(10);

/// Returns the descendants of `root` that have not ended, each parent before its children.
pub(super) fn descendants(root: u32) -> Vec<u32> {
    let mut all = with_descendants(root).split_off(1);
    all.retain(|process| !has_ended(*process));
    all
}

/// Returns a value that changes whenever a thread of the tree has run, or `None` while one does.
pub(super) fn resting_state(root: u32) -> Option<Vec<(u32, u64)>> {
    let mut state = vec![];
    for process in with_descendants(root) {
        for thread in threads(process) {
            let status = read(&format!("/proc/{process}/task/{thread}/status"))?;
            let field = |name: &str| status.split_once(name)?.1.split_whitespace().next();
            if !matches!(field("\nState:")?, "S" | "T" | "Z") {
                return None;
            }
            let switches = field("\nvoluntary_ctxt_switches:").and_then(|count| count.parse().ok());
            state.push((thread, switches.unwrap_or(0)));
        }
    }
    Some(state)
}

/// Returns whether only another process can wake `process`, as is the case for the idle worker of
/// a pool (proc_pid_syscall(5)). In doubt it returns false.
pub(super) fn is_dormant(process: u32) -> bool {
    threads(process).all(|thread| {
        let call = read(&format!("/proc/{process}/task/{thread}/syscall")).unwrap_or_default();
        let words: Vec<_> = call.split(' ').collect();
        match (words[0].parse(), &words[1..]) {
            (Ok(libc::SYS_wait4), _) | (Ok(libc::SYS_futex), [_, _, _, "0x0", ..]) => true,
            (Ok(libc::SYS_read), [fd, ..]) => is_pipe_or_socket(process, fd),
            _ => false,
        }
    })
}

fn is_pipe_or_socket(process: u32, hexadecimal_fd: &str) -> bool {
    let fd = i32::from_str_radix(hexadecimal_fd.trim_start_matches("0x"), 16).unwrap_or(-1);
    let file = fs::metadata(format!("/proc/{process}/fd/{fd}"));
    file.is_ok_and(|file| file.file_type().is_fifo() || file.file_type().is_socket())
}

/// Returns the processor time of the tree, with that of the children which it has waited for.
pub(super) fn processor_time(root: u32) -> Duration {
    let fields = with_descendants(root)
        .into_iter()
        .flat_map(|process| stat(process).into_iter().skip(11).take(4));
    fields.map(|ticks| TICK * ticks.parse().unwrap_or(0)).sum()
}

/// Returns whether `process` is `root` or descends from it.
pub(super) fn contains(root: u32, process: u32) -> bool {
    std::iter::successors(Some(process), |child| parent(*child)).any(|ancestor| ancestor == root)
}

pub(super) fn name(process: u32) -> String {
    read(&format!("/proc/{process}/comm"))
        .unwrap_or_default()
        .trim_end()
        .to_owned()
}

fn with_descendants(root: u32) -> Vec<u32> {
    let mut all = vec![root];
    let mut next = 0;
    while let Some(&process) = all.get(next) {
        all.extend(children(process));
        next += 1;
    }
    all
}

fn children(process: u32) -> Vec<u32> {
    // The file needs CONFIG_PROC_CHILDREN.
    if !Path::new("/proc/thread-self/children").exists() {
        return numbers_in("/proc")
            .filter(|other| parent(*other) == Some(process))
            .collect();
    }
    let lists: String = threads(process)
        .filter_map(|thread| read(&format!("/proc/{process}/task/{thread}/children")))
        .collect();
    lists
        .split_whitespace()
        .filter_map(|child| child.parse().ok())
        .collect()
}

fn has_ended(process: u32) -> bool {
    stat(process).first().is_none_or(|state| state == "Z") && threads(process).count() <= 1
}

fn parent(process: u32) -> Option<u32> {
    stat(process).get(1)?.parse().ok()
}

/// Returns the fields of proc_pid_stat(5) from the state on, or none for a process that is gone.
fn stat(process: u32) -> Vec<String> {
    let text = read(&format!("/proc/{process}/stat")).unwrap_or_default();
    let (_, fields) = text.rsplit_once(')').unwrap_or_default();
    fields.split_whitespace().map(str::to_owned).collect()
}

fn threads(process: u32) -> impl Iterator<Item = u32> {
    numbers_in(&format!("/proc/{process}/task"))
}

fn numbers_in(folder: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The kernel may cut a thread's name within a character.
fn read(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}
