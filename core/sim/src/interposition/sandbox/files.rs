//! The files of a sandbox: the machine's are read-only, and its kubeconfigs and devices are gone.

use super::POD_ADDRESS;
use crate::interposition::mounts::{
    Mounts, c_path, change_directory, check, make_directory, mount, mount_empty, write_file,
};
use libc::c_int;
use std::{
    env,
    ffi::{CStr, CString},
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    ptr,
};

/// The harmless devices, each by its name and its path.
const DEVICES: [(&CStr, &CStr); 5] = [
    (c"full", c"/dev/full"),
    (c"null", c"/dev/null"),
    (c"random", c"/dev/random"),
    (c"urandom", c"/dev/urandom"),
    (c"zero", c"/dev/zero"),
];
const LINKS: [(&CStr, &CStr); 4] = [
    (c"/dev/fd", c"/proc/self/fd"),
    (c"/dev/stdin", c"/proc/self/fd/0"),
    (c"/dev/stdout", c"/proc/self/fd/1"),
    (c"/dev/stderr", c"/proc/self/fd/2"),
];
/// The directories in which distributions of Kubernetes keep an administrator's kubeconfig.
const CLUSTER_DIRECTORIES: [&str; 4] = [
    "/etc/kubernetes",
    "/etc/rancher",
    "/var/lib/luthier",
    "luthier-data",
];
/// The name under which a file is written before it covers one of the machine.
const DRAFT: &CStr = c"/dev/draft";

/// The changes that follow the [`Mounts`] of a program.
pub(super) struct Files {
    /// Each mount with whether it is writable, a parent before its children.
    mounts: Vec<(CString, bool)>,
    /// Directories that are covered with empty ones.
    emptied: Vec<CString>,
    /// Files that get another content.
    replaced: Vec<(CString, String)>,
    /// Whether the program needs something that lies in /dev/shm.
    keeps_shared_memory: bool,
}

impl Files {
    pub(super) fn plan(hostname: &str, mounts: &Mounts, needed: &[PathBuf]) -> io::Result<Self> {
        let seen = mounts.iter().map(|(seen, _)| seen);
        let needed: Vec<_> = seen.chain(needed.iter().map(PathBuf::as_path)).collect();
        let is_needed = |path: &Path| needed.iter().any(|needed| needed.starts_with(path));
        let mut files = Self {
            mounts: vec![],
            emptied: vec![],
            replaced: vec![],
            keeps_shared_memory: is_needed(Path::new("/dev/shm")),
        };

        for (seen, real) in mounts.iter() {
            // A mount that leaves a path as it is shows files of the user.
            let is_of_run = seen.canonicalize().ok() != Some(real.canonicalize()?);
            let is_writable = is_of_run && !mounts.is_read_only(seen);
            files.mounts.push((c_path(seen)?, is_writable));
        }

        let hidden = kubeconfigs().into_iter().chain(["/var/tmp".into()]);
        let hidden = hidden.filter_map(|path| path.canonicalize().ok());
        for path in hidden.filter(|path| !is_needed(path)) {
            if path.is_dir() {
                files.emptied.push(c_path(&path)?);
            } else if path.is_file() {
                files.replaced.push((c_path(&path)?, String::new()));
            }
        }

        let hosts = format!("127.0.0.1 localhost\n{POD_ADDRESS} {hostname}\n");
        for (path, text) in [
            ("/etc/hosts", &*hosts),
            ("/etc/nsswitch.conf", "hosts: files dns\n"),
            ("/etc/resolv.conf", "nameserver 127.0.0.1\nsearch .\n"),
        ] {
            if !is_needed(Path::new(path)) {
                files.replaced.push((CString::new(path)?, text.to_owned()));
            }
        }
        Ok(files)
    }

    /// Makes /proc show the caller's PID namespace.
    pub(super) fn mount_processes() -> io::Result<()> {
        let kind = c"proc".as_ptr();
        let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
        // SAFETY: All are C strings, and there are no options.
        check(unsafe { libc::mount(kind, c"/proc".as_ptr(), kind, flags, ptr::null()) })
    }

    /// Applies the changes to the caller's mount namespace. It allocates nothing.
    pub(super) fn protect(&self) -> io::Result<()> {
        set_writable(c"/", false, libc::AT_RECURSIVE)?;
        for (path, is_writable) in &self.mounts {
            // A user namespace cannot make writable what the machine has mounted read-only.
            set_writable(path, *is_writable, libc::AT_RECURSIVE)
                .or_else(|_| set_writable(path, *is_writable, 0))?;
        }

        self.replace_devices()?;
        for (path, text) in &self.replaced {
            write_file(DRAFT, text)?;
            unless_out_of_reach(mount(DRAFT, path, libc::MS_BIND))?;
            // SAFETY: The path is a C string.
            check(unsafe { libc::unlink(DRAFT.as_ptr()) })?;
        }
        for path in &self.emptied {
            unless_out_of_reach(mount_empty(path))?;
        }
        Ok(())
    }

    fn replace_devices(&self) -> io::Result<()> {
        // Relative names go on leading to the machine's directory.
        change_directory(c"/dev")?;
        mount_empty(c"/dev")?;
        for (name, path) in DEVICES {
            write_file(path, "")?;
            mount(name, path, libc::MS_BIND)?;
        }
        for (path, to) in LINKS {
            // SAFETY: Both are C strings.
            check(unsafe { libc::symlink(to.as_ptr(), path.as_ptr()) })?;
        }

        make_directory(c"/dev/shm")?;
        if self.keeps_shared_memory {
            mount(c"shm", c"/dev/shm", libc::MS_BIND | libc::MS_REC)?;
        }
        change_directory(c"/")
    }
}

/// Returns the files and directories that may hold the kubeconfig of a real cluster.
fn kubeconfigs() -> Vec<PathBuf> {
    // On a thread of a run, `interpose!` hides KUBECONFIG from `var_os`.
    let variable = |wanted: &str| env::vars_os().find(|(name, _)| name == wanted);
    let mut paths = Vec::from(CLUSTER_DIRECTORIES.map(PathBuf::from));
    if let Some((_, list)) = variable("KUBECONFIG") {
        paths.extend(env::split_paths(&list));
    }

    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let homes = users.lines().filter_map(|user| user.split(':').nth(5));
    let own = variable("HOME").map(|(_, home)| PathBuf::from(home));
    for home in homes.map(PathBuf::from).chain(own) {
        if home.join(".kube").exists() {
            // The file may be a link that leads out of its directory.
            paths.extend([home.join(".kube"), home.join(".kube/config")]);
        }
    }
    paths.sort();
    paths.dedup();
    paths
}

/// Also keeps out the machine's later mounts, which would be writable (mount_setattr(2)).
fn set_writable(path: &CStr, is_writable: bool, flags: c_int) -> io::Result<()> {
    let read_only = libc::MOUNT_ATTR_RDONLY;
    let change = libc::mount_attr {
        attr_set: if is_writable { 0 } else { read_only },
        attr_clr: if is_writable { read_only } else { 0 },
        propagation: libc::MS_PRIVATE as _,
        userns_fd: 0,
    };
    // SAFETY: The path is a C string, and the size is that of the change.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            flags,
            &raw const change,
            size_of_val(&change),
        )
    } as c_int)
}

/// A path that the program cannot find needs no cover.
fn unless_out_of_reach(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| match error.kind() {
        ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })
}
