//! Unpacks layers, which needs root for their owners and the attributes of overlayfs.

use crate::{
    attributes,
    digest::sha256,
    layer::{
        test_archive::{Entries, FILE, HARD, LINK, PAX, archive},
        unpack,
    },
    marks::{self, Marks, WHITEOUT_TARGET},
    merged::Directory,
};
use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};
use tar::EntryType;
use tempfile::TempDir;

const DIRECTORY: EntryType = EntryType::Directory;

/// Unpacked layers, beside a file that nothing may touch.
struct Stack {
    dir: TempDir,
    layers: Vec<PathBuf>,
    marks: Marks,
}

impl Stack {
    fn new() -> Self {
        luthier_lab::require::root();
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("secret"), "untouched").unwrap();
        Self {
            dir,
            layers: Vec::new(),
            marks: Marks::Overlay,
        }
    }

    fn push(&mut self, entries: Entries<'_>) -> io::Result<PathBuf> {
        let root = self.dir.path().join(self.layers.len().to_string());
        fs::create_dir(&root).unwrap();
        let tar = archive(entries);
        let done = unpack(&*tar, &sha256(&tar), &root, &self.layers, self.marks);
        let secret = fs::read_to_string(self.dir.path().join("secret")).unwrap();
        assert_eq!(secret, "untouched");
        assert!(!marks::is_opaque(self.dir.path()));
        self.layers.push(root.clone());
        done.map(|()| root)
    }

    /// Merges the layers and returns the root of the result.
    fn flattened(&self) -> PathBuf {
        let root = self.dir.path().join("root");
        fs::create_dir(&root).unwrap();
        crate::flatten::copy_content(&Directory::root(&self.layers), &root).unwrap();
        root
    }
}

fn list(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|e| e.unwrap().file_name().into_string().unwrap());
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

#[test]
fn no_entry_escapes_the_layer_directory() {
    for refused in [
        ("x", HARD, "../secret"),
        ("x", LINK, WHITEOUT_TARGET),
        (".wh...", FILE, ""),
        ("x", HARD, "/secret"),
        ("x", HARD, "up/secret"),
    ] {
        let mut stack = Stack::new();
        stack.push(&[("up", LINK, "..")]).unwrap();
        assert!(stack.push(&[refused]).is_err(), "{refused:?}");
    }
    for contained in [
        &[("up", LINK, "../"), ("up/secret", FILE, "inside")][..],
        &[("up", LINK, "/"), ("up/secret", FILE, "inside")],
        &[("/secret", FILE, "inside")],
        &[("../secret", FILE, "inside")],
        &[("a/../../secret", FILE, "inside")],
        &[("../.wh.secret", FILE, ""), ("secret", FILE, "inside")],
        &[("up", LINK, "../new/.."), ("up/secret", FILE, "inside")],
        &[("secret", LINK, "../secret"), ("secret", FILE, "inside")],
    ] {
        let mut stack = Stack::new();
        let inside = fs::read_to_string(stack.push(contained).unwrap().join("secret"));
        assert_eq!(inside.unwrap(), "inside", "{contained:?}");
    }
}

#[test]
fn whiteouts_are_converted_to_overlayfs_only_if_they_hide_an_entry() {
    let mut stack = Stack::new();
    stack.push(&[("a/file", FILE, "")]).unwrap();
    let layer = stack.push(&[
        ("a/.wh.file", FILE, ""),
        ("a/.wh.never-there", FILE, ""),
        ("b/.wh..wh..opq", FILE, ""),
        (".wh..wh.plnk", FILE, ""),
    ]);
    let layer = layer.unwrap();
    let gone = fs::symlink_metadata(layer.join("a/file")).unwrap();
    assert!(gone.file_type().is_char_device());
    assert!(marks::is_opaque(&layer.join("b")));
    assert_eq!(list(&layer), ["a", "b"]);
    assert_eq!(list(&layer.join("a")), ["file"]);
}

#[test]
fn whiteout_hides_only_lower_entries_in_any_order() {
    let new = ("d/new", FILE, "");
    for upper in [
        &[(".wh.d", FILE, ""), ("d", DIRECTORY, ""), new][..],
        &[("d", DIRECTORY, ""), new, (".wh.d", FILE, "")],
        &[(".wh.d", FILE, ""), new],
        &[new, ("d/.wh..wh..opq", FILE, "")],
        &[new, (".wh..wh..opq", FILE, "")],
        &[new, ("d/.wh.new", FILE, ""), ("d/.wh.old", FILE, "")],
    ] {
        for form in [Marks::Overlay, Marks::Links] {
            let mut stack = Stack::new();
            stack.marks = form;
            stack.push(&[("d/old", FILE, "")]).unwrap();
            let layer = stack.push(upper).unwrap();

            let root = stack.flattened();
            assert_eq!(list(&root), ["d"], "{form:?} {upper:?}");
            assert_eq!(list(&root.join("d")), ["new"], "{form:?} {upper:?}");
            assert_eq!(marks::is_stackable(&layer), form == Marks::Overlay);
        }
    }
}

#[test]
fn hard_link_changes_neither_a_lower_file_nor_the_target_of_a_symbolic_link() {
    let mut stack = Stack::new();
    let shared = stack.push(&[("shared", FILE, "")]).unwrap().join("shared");
    let secret = stack.dir.path().join("secret");
    for file in [&shared, &secret] {
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }

    let links = [
        ("first", HARD, "shared"),
        ("second", HARD, "first"),
        ("out", LINK, "../secret"),
        ("alias", HARD, "out"),
    ];
    stack.push(&links).unwrap();

    for file in [&shared, &secret] {
        assert_eq!(fs::metadata(file).unwrap().mode() & 0o7777, 0o600);
    }
}

#[test]
fn later_entry_does_not_lead_a_deferred_whiteout_or_time_out_of_the_layer() {
    let mut stack = Stack::new();
    stack.push(&[("d/gone", FILE, "")]).unwrap();
    let entries = [
        ("d/.wh.gone", FILE, ""),
        ("d/0", DIRECTORY, ""),
        ("d", LINK, ".."),
    ];
    stack.push(&entries).unwrap();

    assert_eq!(list(stack.dir.path()), ["0", "1", "secret"]);
    assert_ne!(fs::metadata(&stack.layers[0]).unwrap().mtime(), 0);
}

#[test]
fn parent_without_an_entry_keeps_the_attributes_it_has_below() {
    let mut stack = Stack::new();
    let directories = ["tmp", "replaced", "deleted"].map(|d| (d, DIRECTORY, ""));
    stack.push(&directories).unwrap();
    stack.push(&[(".wh.deleted", FILE, "")]).unwrap();
    let files = [".wh.replaced", "tmp/x/y", "replaced/x", "deleted/x"];
    let layer = stack.push(&files.map(|f| (f, FILE, ""))).unwrap();
    let attributes = |path: &str| {
        let found = fs::metadata(layer.join(path)).unwrap();
        (found.mode() & 0o7777, found.uid(), found.gid())
    };
    assert_eq!(attributes("tmp"), (0o1777, 7, 8));
    for new in ["tmp/x", "replaced", "deleted"] {
        assert_eq!(attributes(new), (0o755, 0, 0), "{new}");
    }
}

#[test]
fn entries_replace_lower_ones_of_another_type_and_link_to_lower_files() {
    let mut stack = Stack::new();
    let below = [
        ("keep", FILE, "old"),
        ("was-directory/x", FILE, "old"),
        ("was-link", LINK, ".."),
    ];
    let above = [
        ("was-directory", FILE, "new"),
        ("was-link/secret", FILE, "new"),
        ("alias", HARD, "keep"),
    ];
    stack.push(&below).unwrap();
    stack.push(&above).unwrap();
    let root = stack.flattened();
    let paths = ["alias", "was-directory", "was-link/secret", "../secret"];
    let content = paths.map(|path| fs::read_to_string(root.join(path)).unwrap());
    assert_eq!(content, ["old", "new", "new", "untouched"]);
}

#[test]
fn attribute_with_a_newline_in_its_value_is_kept() {
    let mut stack = Stack::new();
    // CAP_DAC_OVERRIDE and CAP_FOWNER are the bits 0x0a
    let value = format!("\x01\0\0\x02\n{}", "\0".repeat(15));
    let record = format!("57 SCHILY.xattr.security.capability={value}\n");
    let entries = [("a", FILE, "odd"), ("p", PAX, &record), ("b", FILE, "")];
    let layer = stack.push(&entries).unwrap();
    let stored = attributes::get(&layer.join("b"), c"security.capability");
    assert_eq!(stored.unwrap(), value.as_bytes());
}

#[test]
fn nesting_through_symbolic_links_is_bounded() {
    let mut stack = Stack::new();
    let steps = (0..8).map(|i| (format!("{i}/{}", "d/".repeat(40)), (i + 1).to_string()));
    let steps: Vec<_> = steps.collect();
    let entries = steps.iter().flat_map(|(deep, link)| {
        [
            (deep.as_str(), DIRECTORY, ""),
            (link.as_str(), LINK, deep.as_str()),
        ]
    });
    let refused = stack.push(&Vec::from_iter(entries)).unwrap_err();
    assert!(refused.to_string().contains("too deeply"), "{refused}");
}
