use crate::{
    Event, Next, directory::DIRECTORY, remove, remove::remove_within, share_with_group, usage,
    usage::usage_within, walk,
};
use nix::{
    fcntl::{AT_FDCWD, OFlag, open, openat, renameat},
    sys::stat::{Mode, mkdirat},
    unistd::{Uid, getegid, mkfifo, setfsuid},
};
use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io::Write,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::Path,
    thread,
};

const MIB: u64 = 1 << 20;

/// Creates `root`, `depth` nested directories in it, and a file of 1 MiB in the last.
fn nest(root: &Path, depth: usize) -> File {
    fs::create_dir_all(root).unwrap();
    let mut at = open(root, DIRECTORY, Mode::empty()).unwrap();
    for _ in 0..depth {
        mkdirat(&at, "d", Mode::S_IRWXU).unwrap();
        at = openat(&at, "d", DIRECTORY, Mode::empty()).unwrap();
    }
    let file = openat(&at, "f", OFlag::O_CREAT | OFlag::O_WRONLY, Mode::S_IRUSR);
    let mut file = File::from(file.unwrap());
    file.write_all(&vec![1; MIB as usize]).unwrap();
    file
}

/// Runs `work` on a thread of its own, whose stack is too small for recursion.
fn on_small_thread(work: impl FnOnce() + Send) {
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(128 << 10);
        builder.spawn_scoped(scope, work).unwrap();
    });
}

#[test]
fn tree_of_20000_levels_is_measured_shared_and_removed_on_a_small_stack() {
    // A disk may take a millisecond for each directory.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let root = dir.path().join("v");
    let file = nest(&root, 20_000);

    on_small_thread(|| {
        let used = usage(&root, u64::MAX).unwrap();
        assert!(used.inodes == 20_001 && used.bytes >= MIB, "{used:?}");
        share_with_group(&root, getegid().as_raw()).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o660);
        drop(file);
        remove(&root).unwrap();
    });
    assert!(!root.exists());
}

#[test]
fn reopened_directory_yields_each_entry_once_with_few_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("v");
    let wide = root.join("d/".repeat(40));
    for number in 0..1000 {
        let path = wide.join(number.to_string());
        if number % 100 == 0 {
            nest(&path, 20);
        } else {
            fs::write(path, "").unwrap();
        }
    }

    let mut found = BTreeSet::new();
    let walked = walk(&root, |event| {
        if let Event::Found(entry) = event {
            assert!(found.insert(entry.path().to_owned()), "{entry:?}");
            if entry.name() == "f" {
                let all = fs::read_dir("/proc/self/fd")?.flatten();
                let targets = all.flat_map(|fd| fs::read_link(fd.path()));
                assert_eq!(targets.filter(|path| path.starts_with(&root)).count(), 32);
            }
        }
        Ok(Next::Continue)
    });
    walked.unwrap();
    assert_eq!(found.len(), 40 + 1000 + 10 * 21);

    remove(&root).unwrap();
    assert!(!root.exists());
}

#[test]
fn tree_beyond_the_maximum_depth_hides_no_usage_and_is_removed() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let root = dir.path().join("v");
    nest(&root.join("deep-1"), 500);
    fs::write(root.join("deep-2"), "").unwrap();

    assert!(usage_within(&root, u64::MAX, 60).unwrap().bytes >= MIB);
    remove_within(&root, 60).unwrap();
    assert!(!root.exists());
}

#[test]
fn directory_moved_during_a_walk_does_not_lead_to_its_new_parent() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("v");
    nest(&root, 60);

    let mut is_lost = false;
    let walked = walk(&root, |event| {
        match event {
            Event::Found(entry) if entry.name() == "f" => {
                let from = root.join("d/".repeat(30));
                renameat(AT_FDCWD, &from, AT_FDCWD, &dir.path().join("moved"))?;
            }
            Event::Found(entry) => assert_eq!(entry.name(), "d"),
            Event::Lost => is_lost = true,
            _ => {}
        }
        Ok(Next::Continue)
    });
    walked.unwrap();
    assert!(is_lost);
}

#[test]
fn directory_swapped_for_a_link_during_a_walk_is_not_entered() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    nest(&at("outside"), 0);
    fs::create_dir_all(at("v/d")).unwrap();

    let walked = walk(&at("v"), |event| {
        assert!(matches!(event, Event::Found(entry) if entry.name() == "d"));
        fs::remove_dir(at("v/d"))?;
        symlink(at("outside"), at("v/d"))?;
        Ok(Next::Continue)
    });
    walked.unwrap();
}

#[test]
fn links_holes_and_fifos_add_no_usage_and_are_removed_alone() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    nest(&at("v"), 1);
    nest(&at("outside"), 0);
    fs::hard_link(at("v/d/f"), at("v/again")).unwrap();
    let sparse = File::create(at("v/sparse")).unwrap();
    sparse.set_len(100 * MIB).unwrap();
    symlink(at("outside"), at("v/link")).unwrap();
    symlink(at("outside"), at("link")).unwrap();
    mkfifo(&at("v/fifo"), Mode::S_IRWXU).unwrap();

    let used = usage(&at("v"), u64::MAX).unwrap().bytes;
    assert!((MIB..2 * MIB).contains(&used), "{used}");
    for name in ["v", "link/.", "missing"] {
        remove(at(name)).unwrap();
        assert!(!at(name).exists());
    }
    assert!(at("outside/f").exists());
}

#[test]
fn directories_without_permissions_are_removed_by_their_owner() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o777)).unwrap();
    let root = dir.path().join("v");

    on_small_thread(|| {
        if luthier_lab::is_root() {
            // This thread alone loses root's rights to files.
            setfsuid(Uid::from_raw(65534));
        }
        nest(&root, 2);
        for name in ["d/d", "d", ""] {
            fs::set_permissions(root.join(name), Permissions::from_mode(0o000)).unwrap();
        }
        remove(&root).unwrap();
    });
    assert!(!root.exists());
}
