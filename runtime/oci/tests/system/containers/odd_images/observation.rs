//! The process and the file tree of a running container, read from the node through `/proc`.

use crate::attributes;
use ring::digest::{SHA256, digest};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

/// The variable whose value identifies a container's process.
pub(super) const MARKER: &str = "ODD_IMAGE";
/// What the runtime provides, not the image.
const PROVIDED: [&str; 6] = [
    "/dev",
    "/proc",
    "/sys",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/resolv.conf",
];
/// The key under which a time is recorded begins with this.
const TIME: &str = "time of ";
/// The value of a time that is that of the unpacking, not the image's.
const NOW: &str = "now";

/// Facts by name, such as `command` or a file's path.
pub(super) struct Observation(BTreeMap<String, String>);

impl Observation {
    /// Observes the container with this marker, once it has started `/bin/hold`.
    pub(super) fn of_process_with(marker: &str) -> Option<Self> {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let process = processes.map(|entry| entry.path()).find(|process| {
            let has = |file, part: &str| text(&process.join(file)).contains(part);
            has("cmdline", "hold\\x00")
                && has("environ", &format!("{MARKER}={marker}\\x00"))
                && status(process, "NSpid:").ends_with("\t1")
        })?;

        let environment = text(&process.join("environ"));
        let variables = environment.split("\\x00");
        let variables = variables.filter(|v| !v.starts_with(MARKER) && !v.starts_with("HOSTNAME="));
        let directory = fs::read_link(process.join("cwd")).unwrap();
        let mut facts = BTreeMap::from([
            ("command".into(), text(&process.join("cmdline"))),
            (
                "environment".into(),
                format!("{:?}", BTreeSet::from_iter(variables)),
            ),
            ("directory".into(), format!("{directory:?}")),
        ]);
        for field in ["Uid:", "Gid:", "Groups:"] {
            facts.insert(field.into(), status(&process, field));
        }

        let mut tree = Tree {
            root: process.join("root"),
            now: fs::metadata(&process).unwrap().mtime(),
            inodes: BTreeMap::new(),
            facts,
        };
        tree.walk(Path::new("/"));
        Some(Self(tree.facts))
    }

    /// Lists the facts that differ from containerd's. A time that containerd leaves to the clock
    /// is not compared.
    pub(super) fn difference_from(&self, containerd: &Self) -> Option<String> {
        let names = BTreeSet::from_iter(self.0.keys().chain(containerd.0.keys()));
        let differences = names.into_iter().filter_map(|name| {
            let ours = self.0.get(name);
            let theirs = containerd.0.get(name);
            let is_free = name.starts_with(TIME) && theirs.is_some_and(|time| time == NOW);
            (ours != theirs && !is_free).then(|| format!("\n  {name}: {ours:?}, not {theirs:?}"))
        });
        Some(differences.collect::<String>()).filter(|text| !text.is_empty())
    }

    pub(super) fn has_group(&self, gid: u32) -> bool {
        self.0["Gid:"].ends_with(&format!("\t{gid}"))
    }

    pub(super) fn paths_below(&self, prefix: &str) -> Vec<&str> {
        self.0
            .keys()
            .filter_map(|name| name.strip_prefix(prefix))
            .collect()
    }
}

struct Tree {
    root: PathBuf,
    /// The current time in seconds.
    now: i64,
    /// The first path of each inode, which shows hard links.
    inodes: BTreeMap<(u64, u64), String>,
    facts: BTreeMap<String, String>,
}

impl Tree {
    fn walk(&mut self, directory: &Path) {
        let entries = fs::read_dir(self.root.join(directory.strip_prefix("/").unwrap())).unwrap();
        let entries = entries
            .map(Result::unwrap)
            .map(|entry| (entry.file_name(), entry.path()));

        for (name, on_node) in BTreeMap::from_iter(entries) {
            let path = directory.join(name);
            // overlayfs lists a whiteout in a directory that only one layer has
            let Ok(file) = fs::symlink_metadata(&on_node) else {
                continue;
            };
            if PROVIDED.iter().any(|provided| path == Path::new(provided)) {
                continue;
            }

            self.record(
                path.as_os_str().as_bytes().escape_ascii().to_string(),
                &on_node,
                &file,
            );
            if file.is_dir() {
                self.walk(&path);
            }
        }
    }

    fn record(&mut self, path: String, on_node: &Path, file: &fs::Metadata) {
        let content = if file.is_symlink() {
            format!("{:?}", fs::read_link(on_node).unwrap())
        } else if file.is_file() && path != "/bin/busybox" {
            format!("{:?}", digest(&SHA256, &fs::read(on_node).unwrap()))
        } else {
            format!("device {}", file.rdev())
        };
        let mut attributes = attributes::of_image(on_node).unwrap();
        attributes.sort();
        let first = self
            .inodes
            .entry((file.dev(), file.ino()))
            .or_insert(path.clone());
        let fact = format!(
            "{:o} {}:{} {content} {attributes:?} inode of {first}",
            file.mode(),
            file.uid(),
            file.gid()
        );

        let time = if file.mtime().abs_diff(self.now) < 24 * 3600 {
            NOW.to_owned()
        } else {
            format!("{}.{:09}", file.mtime(), file.mtime_nsec())
        };
        self.facts.insert(format!("{TIME}{path}"), time);
        self.facts.insert(path, fact);
    }
}

/// Returns a file's content with escapes, or nothing if its process has gone.
fn text(file: &Path) -> String {
    fs::read(file)
        .unwrap_or_default()
        .escape_ascii()
        .to_string()
}

fn status(process: &Path, field: &str) -> String {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    line.unwrap_or_default().to_owned()
}
