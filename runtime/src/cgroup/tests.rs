use super::{limits::weight, *};
use crate::{ContainerId, ContainerStats, Resources};
use luthier_env::WallTime;

fn limits() -> Resources {
    Resources {
        cpu_shares: Some(1024),
        cpu_quota: Some(50_000),
        memory_limit: Some(64 << 20),
        pids_limit: Some(10),
        ..Resources::default()
    }
}

/// Returns a cgroup whose hierarchies are plain directories. Tests create the kernel's files.
fn group(lines: &[(&str, &str, &str)], dir: &Path) -> Cgroup {
    let mut mounts = String::new();
    for (name, fstype, options) in lines {
        fs::create_dir_all(dir.join(name)).unwrap();
        let mount_point = dir.join(name).display().to_string();
        mounts += &format!("1 2 0:3 / {mount_point} rw,nosuid - {fstype} cgroup rw,{options}\n");
    }
    Cgroup::from_mountinfo(&mounts, "luthier-1/pod/c".into()).unwrap()
}

#[test]
fn cgroup_v1_has_a_directory_in_each_hierarchy() {
    let dir = tempfile::tempdir().unwrap();
    let hierarchies = [
        ("cpu", "cgroup", "cpu"),
        ("memory", "cgroup", "memory"),
        ("pids", "cgroup", "pids"),
        ("systemd", "cgroup", "xattr,name=systemd"),
        ("unified", "cgroup2", "nsdelegate"),
    ];
    let group = group(&hierarchies, dir.path());
    group.create().unwrap();
    assert_eq!(group.limit(&limits()).unwrap(), None);
    let read = |f: &str| fs::read_to_string(dir.path().join(f)).unwrap();
    assert_eq!(read("cpu/luthier-1/pod/c/cpu.shares"), "1024");
    assert_eq!(read("cpu/luthier-1/pod/c/cpu.cfs_quota_us"), "50000");
    assert_eq!(
        read("memory/luthier-1/pod/c/memory.limit_in_bytes"),
        "67108864"
    );
    assert_eq!(read("pids/luthier-1/pod/c/pids.max"), "10");
    assert!(!dir.path().join("systemd/luthier-1").exists());
    assert!(dir.path().join("unified/luthier-1/pod/c").is_dir());
    let oom = "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n";
    fs::write(
        dir.path().join("memory/luthier-1/pod/c/memory.oom_control"),
        oom,
    )
    .unwrap();
    assert_eq!(group.oom_kills(), 2);
}

#[test]
fn cgroup_v2_enables_controllers_in_parents_and_sets_limits() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("all")).unwrap();
    fs::write(
        dir.path().join("all/cgroup.controllers"),
        "cpuset cpu io memory pids\n",
    )
    .unwrap();
    let group = group(&[("all", "cgroup2", "nsdelegate")], dir.path());
    group.create().unwrap();
    assert_eq!(group.limit(&limits()).unwrap(), None);
    let own = dir.path().join("all/luthier-1/pod/c");
    let read = |f: &str| fs::read_to_string(own.join(f)).unwrap();
    assert_eq!(read("cpu.weight"), "100");
    assert_eq!([2, 262_144].map(weight), [1, 10_000]);
    assert_eq!(read("cpu.max"), "50000 100000");
    assert_eq!(read("memory.max"), "67108864");
    assert!(
        own.parent()
            .unwrap()
            .join("cgroup.subtree_control")
            .exists()
    );
    fs::write(own.join("memory.current"), "5000\n").unwrap();
    fs::write(own.join("memory.stat"), "anon 1\ninactive_file 1000\n").unwrap();
    fs::write(own.join("cpu.stat"), "usage_usec 7\nuser_usec 1\n").unwrap();
    let mut stats = ContainerStats::new(ContainerId("c".into()), "c", WallTime(0));
    assert!(group.measure(&mut stats));
    assert_eq!(
        (stats.memory_usage, stats.memory_rss),
        (Some(5000), Some(1))
    );
    assert_eq!((stats.cpu_usage, stats.memory_working_set), (7000, 4000));
}

#[test]
fn limit_without_its_controller_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let group = group(&[("cpu", "cgroup", "cpu")], dir.path());
    group.create().unwrap();
    let error = group.limit(&limits()).unwrap_err().to_string();
    assert!(error.starts_with("resources.limits.memory cannot be set"));
    assert!(group.enforceable().is_empty());
}

#[test]
fn second_mount_of_a_hierarchy_is_ignored() {
    let mounts = "1 2 0:3 /inner /mnt/copy rw - cgroup cgroup rw,pids\n\
                  3 2 0:3 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids\n";
    let group = Cgroup::from_mountinfo(mounts, "a".into()).unwrap();
    assert_eq!(group.hierarchies.len(), 1);
    assert_eq!(
        group.directory("pids").unwrap().0,
        Path::new("/sys/fs/cgroup/pids/a")
    );
}

#[test]
fn missing_huge_page_size_fails_only_a_limit_above_zero() {
    let dir = tempfile::tempdir().unwrap();
    let group = group(&[("hugetlb", "cgroup", "hugetlb")], dir.path());
    group.create().unwrap();
    let limit = |bytes| {
        group.limit(&Resources {
            hugepage_limits: [(1 << 30, bytes)].into(),
            ..Resources::default()
        })
    };
    limit(0).unwrap();
    let error = limit(1 << 30).unwrap_err().to_string();
    assert!(error.contains("1GB"), "{error}");
}

#[test]
fn pod_group_is_limited_updated_listed_and_removed_only_when_empty() {
    let root = format!("luthier-test-{}", std::process::id());
    let Ok(groups) = PodCgroups::open(CgroupDriver::Cgroupfs, &root) else {
        return eprintln!("SKIPPED the cgroups of pods: they need root");
    };
    let pod = "burstable/pod1-2";
    assert_eq!(groups.cri_parent(pod), format!("/{root}/{pod}"));
    groups.apply(pod, &limits()).unwrap();
    let update = Resources {
        pids_limit: Some(-1),
        ..Resources::default()
    };
    groups.apply(pod, &update).unwrap();
    let group = groups.cgroup(pod);
    let memory = group.read("memory", "memory.limit_in_bytes", "memory.max");
    assert_eq!(memory.unwrap(), "67108864\n");
    assert_eq!(group.read("pids", "pids.max", "pids.max").unwrap(), "max\n");
    let mut child = std::process::Command::new("sleep")
        .arg("60")
        .spawn()
        .unwrap();
    group.join(child.id() as i32).unwrap();
    let busy = groups.remove(pod);
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(busy.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    assert_eq!(groups.pods(), [pod]);
    groups.remove("").unwrap();
    assert_eq!(groups.cgroup("").dirs().count(), 0);
}
