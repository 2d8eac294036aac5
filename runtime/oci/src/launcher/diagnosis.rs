//! Explains a failed start. libcontainer's error does not name the mount that failed.

use super::rootfs::{bind_source, innermost, is_read_only, open_in};
use libcontainer::oci_spec::runtime::Mount;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::{
    fmt::{Debug, Write as _},
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};
use tracing::{Event, Level, Metadata, Subscriber, field::Field, span};

/// The maximum number of bytes read from libcontainer's log.
const MAX_LOG_BYTES: usize = 1024;

/// Returns the first bind mount that cannot work on the root file system at `root`, and why.
pub(super) fn faulty_mount(mounts: &[Mount], root: &Path) -> Option<String> {
    mounts.iter().enumerate().find_map(|(i, mount)| {
        let (source, target) = (bind_source(mount)?, mount.destination());
        let why = fault(source, target, &mounts[..i], root)?;
        Some(format!(
            "mount {} at {}: {why}",
            source.display(),
            target.display()
        ))
    })
}

/// Returns why a mount inside one of `earlier` cannot work, if that is evident.
pub(super) fn nested_fault(source: &Path, target: &Path, earlier: &[Mount]) -> Option<String> {
    innermost(earlier, target)?;
    fault(source, target, earlier, Path::new(""))
}

fn fault(source: &Path, target: &Path, earlier: &[Mount], root: &Path) -> Option<String> {
    let is_dir = match fs::metadata(source) {
        Ok(metadata) => metadata.is_dir(),
        // libcontainer has removed the container's cgroups by now
        Err(_) if source.starts_with("/sys/fs/cgroup") => return None,
        Err(e) => return Some(e.to_string()),
    };
    let parent = innermost(earlier, target);
    let existing = match parent {
        Some((_, rest)) if rest.as_os_str().is_empty() => return None,
        Some((parent, rest)) => open_in(bind_source(parent)?, rest),
        None => open_in(root, target),
    };
    match existing.and_then(|file| file.metadata()) {
        Ok(found) if found.is_dir() == is_dir => None,
        Ok(_) if is_dir => Some("a directory cannot be mounted on a file".into()),
        Ok(_) => Some("a file cannot be mounted on a directory".into()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let (parent, _) = parent.filter(|(parent, _)| is_read_only(parent))?;
            let parent = parent.destination().display();
            Some(format!(
                "the mount point is missing in the read-only mount {parent}"
            ))
        }
        Err(e) => Some(e.to_string()),
    }
}

/// The errors that libcontainer logs, also in the processes that it forks.
#[derive(Clone)]
pub(super) struct ErrorLog(Arc<File>);

impl ErrorLog {
    pub(super) fn new() -> io::Result<Self> {
        let file = memfd_create(c"errors", MFdFlags::MFD_CLOEXEC)?;
        Ok(Self(Arc::new(file.into())))
    }

    pub(super) fn during<T>(&self, f: impl FnOnce() -> T) -> T {
        tracing::subscriber::with_default(self.clone(), f)
    }

    /// Returns the first logged error, which is the closest to the root cause.
    pub(super) fn first(&self) -> Option<String> {
        let mut buffer = [0; MAX_LOG_BYTES];
        let length = self.0.read_at(&mut buffer, 0).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        text.lines().next().map(|line| line.trim().to_owned())
    }
}

impl Subscriber for ErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::ERROR
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(line, "{value:?} "),
                name => write!(line, "{name}={value:?} "),
            };
        });
        let _ = writeln!(&*self.0, "{line}");
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
