//! A program's own view of the file system, in a mount namespace (mount_namespaces(7)).

mod plan;

pub(super) use plan::c_path;

use plan::{NEW_ROOT, OLD_ROOT, Step};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, CString},
    io::{self, ErrorKind},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    ptr,
    sync::OnceLock,
};

/// With the value `0`, programs get no mount namespace even where the system allows one.
const NAMESPACE_VARIABLE: &str = "LUTHIER_MOUNT_NAMESPACE";

/// Files and directories that a program sees at other paths. All else stays where it is.
#[derive(Clone, Debug, Default)]
pub struct Mounts {
    /// Real paths, by the path at which they are seen.
    table: BTreeMap<PathBuf, PathBuf>,
    read_only: BTreeSet<PathBuf>,
}

impl Mounts {
    /// Returns whether this process may give its children a mount namespace.
    pub fn are_supported() -> bool {
        static IS_SUPPORTED: OnceLock<bool> = OnceLock::new();
        *IS_SUPPORTED.get_or_init(|| {
            let is_declined = std::env::var_os(NAMESPACE_VARIABLE).is_some_and(|v| v == "0");
            !is_declined && try_namespace().unwrap_or(false)
        })
    }

    /// Shows the file or directory `real` at the absolute path `seen`, which need not exist.
    pub fn add(&mut self, seen: impl Into<PathBuf>, real: impl Into<PathBuf>) {
        let seen: PathBuf = seen.into();
        self.read_only.remove(&seen);
        self.table.insert(seen, real.into());
    }

    /// Adds a mount through which the program cannot write. Those below it are not affected.
    pub fn add_read_only(&mut self, seen: impl Into<PathBuf>, real: impl Into<PathBuf>) {
        let seen: PathBuf = seen.into();
        self.table.insert(seen.clone(), real.into());
        self.read_only.insert(seen);
    }

    pub(super) fn is_read_only(&self, seen: &Path) -> bool {
        self.read_only.contains(seen)
    }

    /// Returns each path that the program sees with its real path, a parent before its children.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Path, &Path)> {
        self.table.iter().map(|(seen, real)| (&**seen, &**real))
    }

    /// Makes `command` start with these mounts, after the `pre_exec` functions that it has so far.
    /// It gets a user namespace too if it lacks the right to mount. Set its directory first.
    ///
    /// # Errors
    /// Fails if a real path does not exist.
    pub fn enter_before_exec(&self, command: &mut Command) -> io::Result<()> {
        let directory = command.get_current_dir().unwrap_or(Path::new("."));
        let entry = self.entry(directory)?;
        // SAFETY: It makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(move || entry.unshare().and_then(|()| entry.arrange())) };
        Ok(())
    }

    pub(super) fn entry(&self, directory: &Path) -> io::Result<Entry> {
        // SAFETY: Neither has preconditions.
        let (user, group) = unsafe { (libc::geteuid(), libc::getegid()) };
        let read_only = self.read_only.iter().map(|seen| c_path(seen));
        Ok(Entry {
            steps: plan::steps(&self.table)?,
            read_only: read_only.collect::<io::Result<_>>()?,
            directory: c_path(&directory.canonicalize().unwrap_or_else(|_| "/".into()))?,
            user_map: format!("{user} {user} 1"),
            group_map: format!("{group} {group} 1"),
        })
    }
}

/// Tries all of it in a child, since AppArmor may grant a user namespace and then deny its mounts.
fn try_namespace() -> io::Result<bool> {
    let mut command = Command::new("/proc/self/exe");
    Mounts::default().enter_before_exec(&mut command)?;
    // SAFETY: It is a plain system call.
    unsafe { command.pre_exec(|| libc::_exit(0)) };
    Ok(command.status()?.success())
}

/// Everything that a child needs between fork and exec.
pub(super) struct Entry {
    steps: Vec<Step>,
    read_only: Vec<CString>,
    directory: CString,
    user_map: String,
    group_map: String,
}

impl Entry {
    /// Makes the mounts. The caller must have a mount namespace of its own.
    pub(super) fn arrange(&self) -> io::Result<()> {
        // Nothing that follows may propagate to the machine.
        mount(c"none", c"/", libc::MS_REC | libc::MS_SLAVE)?;

        // With both trees side by side, no mount hides the source of a later one.
        mount_empty(c"/tmp")?;
        change_directory(c"/tmp")?;
        make_directory(OLD_ROOT)?;
        make_directory(NEW_ROOT)?;
        pivot_root(OLD_ROOT)?;
        self.steps.iter().try_for_each(perform)?;

        change_directory(NEW_ROOT)?;
        pivot_root(c".")?;
        // SAFETY: The path is a C string.
        check(unsafe { libc::umount2(c".".as_ptr(), libc::MNT_DETACH) })?;
        for path in &self.read_only {
            remount_read_only(path)?;
        }

        // A mount may cover the directory.
        change_directory(&self.directory).or_else(|_| change_directory(c"/"))
    }

    fn unshare(&self) -> io::Result<()> {
        // SAFETY: It has no preconditions.
        unsafe {
            if libc::unshare(libc::CLONE_NEWNS) == 0 {
                return Ok(());
            }
            check(libc::unshare(libc::CLONE_NEWUSER | libc::CLONE_NEWNS))?;
        }
        self.map_user()
    }

    pub(super) fn map_user(&self) -> io::Result<()> {
        write_file(c"/proc/self/setgroups", "deny")?;
        write_file(c"/proc/self/uid_map", &self.user_map)?;
        write_file(c"/proc/self/gid_map", &self.group_map)
    }
}

fn perform(step: &Step) -> io::Result<()> {
    let bind = |source, path| mount(source, path, libc::MS_BIND | libc::MS_REC);
    match step {
        Step::Empty(path) => mount_empty(path),
        Step::Directory(path) => make_directory(path),
        Step::File(path) => write_file(path, ""),
        // SAFETY: Both are C strings.
        Step::Link { path, to } => check(unsafe { libc::symlink(to.as_ptr(), path.as_ptr()) }),
        Step::Bind { path, source } => bind(source, path),
        Step::Keep { path, source } => bind(source, path).or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput => Ok(()),
            _ => Err(error),
        }),
    }
}

fn remount_read_only(path: &CStr) -> io::Result<()> {
    // SAFETY: Zeros are a valid structure, and the path is a C string.
    let current = unsafe {
        let mut status: libc::statvfs = std::mem::zeroed();
        check(libc::statvfs(path.as_ptr(), &raw mut status))?;
        status.f_flag
    };
    // A user namespace may not clear these flags, which have the same values in both calls.
    let locked = current & (libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC);
    let flags = libc::MS_BIND | libc::MS_REMOUNT | libc::MS_RDONLY | locked;
    mount(c"none", path, flags)
}

pub(super) fn mount_empty(path: &CStr) -> io::Result<()> {
    mount(c"tmpfs", path, libc::MS_NOSUID | libc::MS_NODEV)
}

pub(super) fn mount(source: &CStr, path: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    // Only a new mount reads the type.
    let kind = c"tmpfs".as_ptr();
    // SAFETY: All are C strings, and there are no options.
    check(unsafe { libc::mount(source.as_ptr(), path.as_ptr(), kind, flags, ptr::null()) })
}

/// Makes the current directory the root, and moves the former root to `old`.
fn pivot_root(old: &CStr) -> io::Result<()> {
    // SAFETY: Both are C strings.
    check(unsafe { libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), old.as_ptr()) } as i32)
}

pub(super) fn change_directory(path: &CStr) -> io::Result<()> {
    // SAFETY: The path is a C string.
    check(unsafe { libc::chdir(path.as_ptr()) })
}

pub(super) fn make_directory(path: &CStr) -> io::Result<()> {
    // SAFETY: The path is a C string.
    check(unsafe { libc::mkdir(path.as_ptr(), 0o755) })
}

pub(super) fn write_file(path: &CStr, text: &str) -> io::Result<()> {
    // SAFETY: The path is a C string, the length is that of the text, and the descriptor is new.
    unsafe {
        let fd = libc::creat(path.as_ptr(), 0o644);
        check(fd)?;
        let written = check(libc::write(fd, text.as_ptr().cast(), text.len()) as i32);
        libc::close(fd);
        written
    }
}

pub(super) fn check(result: i32) -> io::Result<()> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
