//! A layout with the provided methods. The assembly tests the cluster's.

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Pool;

impl Layout for Pool {
    const PROGRAM: &'static str = "Pool";
    const BASE: Self = Self;
    const PATHS: &'static [(&'static str, Self, Proof)] = &[
        ("job-%", Self, Proof::Begins(&["pool"])),
        ("volumes/v-*", Self, Proof::Stored),
    ];
}

type Data = Directory<Pool>;

#[test]
fn file_from_before_the_first_use_is_foreign_despite_its_proof() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("job-1"), "pool").unwrap();

    let error = Data::open(dir.path()).unwrap_err().to_string();
    assert!(
        error.contains("Pool's, and Pool needs that path"),
        "{error}"
    );
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
}

#[test]
fn used_directory_that_lost_its_record_is_adopted() {
    let dir = tempfile::tempdir().unwrap();
    drop(Data::open(dir.path()).unwrap());
    Data::write_file(&dir.path().join("job-1"), b"pool").unwrap();
    fs::remove_file(dir.path().join(FILE)).unwrap();

    Data::open(dir.path()).unwrap().remove().unwrap();

    assert!(!dir.path().exists());
}

#[test]
fn only_a_recorded_tree_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let data = Data::open(dir.path()).unwrap();
    for name in ["volumes/restored/db", "volumes/v-mine"] {
        create_private_dir(&data.path().join(name)).unwrap();
    }
    data.record("volumes/restored");

    assert_eq!(data.remove().unwrap(), [Path::new("volumes/v-mine")]);
}
