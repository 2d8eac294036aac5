//! The tests that set no owner. The others need root, and are in `tests/system/layers.rs`.

use super::{
    test_archive::{FILE, PAX, archive},
    *,
};
use crate::digest::sha256;

#[test]
fn oversized_header_is_refused() {
    let huge = "x".repeat(2 << 20);
    let tar = archive(&[("p", PAX, &huge), ("b", FILE, "")]);
    let dir = tempfile::tempdir().unwrap();
    let refused = unpack(&*tar, &sha256(&tar), dir.path(), &[], Marks::Links).unwrap_err();
    assert!(refused.to_string().contains("header is over"), "{refused}");
}

#[test]
fn truncated_archive_is_refused() {
    let cut = &archive(&[("file", FILE, "content")])[..515];
    let dir = tempfile::tempdir().unwrap();
    assert!(unpack(cut, &sha256(cut), dir.path(), &[], Marks::Links).is_err());
}
