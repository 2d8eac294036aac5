use super::*;

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn kept_by_removal(root: &Path) -> Vec<String> {
    let kept = DataDir::open(root).unwrap().remove().unwrap();
    Vec::from_iter(kept.iter().map(|path| path.display().to_string()))
}

#[test]
fn foreign_lock_or_id_is_refused_before_anything_is_written() {
    for (name, text) in [("lock", "1234"), ("id", "precious"), ("id-copy", "mine")] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), name, text);

        let error = DataDir::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("move it away"), "{error}");
        assert_eq!(fs::read_to_string(dir.path().join(name)).unwrap(), text);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}

#[test]
fn files_from_before_the_first_use_stay_and_stop_only_the_part_that_needs_their_path() {
    let dir = tempfile::tempdir().unwrap();
    for path in ["docker/volumes/db", "id.new", "pki/authority.pem"] {
        write(dir.path(), path, "-----BEGIN CERTIFICATE-----");
    }
    let data = DataDir::open(&dir).unwrap();
    data.reserve(Part::Worker).unwrap();
    data.reserve(Part::Docker).unwrap_err();
    drop(data);

    assert_eq!(
        kept_by_removal(dir.path()),
        ["docker/volumes", "id.new", "pki/authority.pem"]
    );
}

#[test]
fn later_file_at_an_unused_path_is_foreign_and_a_damaged_own_file_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(&dir).unwrap();
    data.reserve(Part::Server).unwrap();
    write(dir.path(), "kubeconfig", "damaged");
    data.settle_reservations();
    write(dir.path(), "restored", "mine");
    data.reserve(Part::Server).unwrap_err();
    drop(data);

    assert_eq!(kept_by_removal(dir.path()), ["restored"]);
}

#[test]
fn directory_of_an_earlier_release_loses_only_what_has_a_proof() {
    let dir = tempfile::tempdir().unwrap();
    for (path, text) in [
        ("id", "0123abcd"),
        (
            "store/log-01",
            r#"LUTHRLOG "/old/storage/pvc-1a_default_db""#,
        ),
        ("storage/pvc-1a_default_db/table", ""),
        ("storage/pvc-2b_default_db/table", ""),
        ("snapshots/etcd-snapshot-a-1", "LUTHSNAP"),
        ("snapshots/etcd-snapshot-a-2", "of k3s"),
        ("disk/authority.pem", "-----BEGIN CERTIFICATE-----"),
    ] {
        write(dir.path(), path, text);
    }
    std::os::unix::fs::symlink("disk", dir.path().join("pki")).unwrap();

    assert_eq!(
        kept_by_removal(dir.path()),
        [
            "disk",
            "pki",
            "snapshots/etcd-snapshot-a-2",
            "storage/pvc-2b_default_db"
        ]
    );
    assert!(dir.path().join("disk/authority.pem").exists());
}
