use super::{limits::weight, *};
use crate::{BlockIoStats, CgroupStats, ContainerId, ContainerStats, PressureStats, Resources};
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
fn cgroup_v2_enables_the_controller_that_counts_io() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("all");
    write_all(&root, &[("cgroup.controllers", "cpuset io\n")]);
    let group = group(&[("all", "cgroup2", "nsdelegate")], dir.path());
    group.create().unwrap();

    let enabled = fs::read_to_string(root.join("luthier-1/pod/cgroup.subtree_control"));
    assert_eq!(enabled.unwrap(), "+io");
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

fn write_all(dir: &Path, files: &[(&str, &str)]) {
    fs::create_dir_all(dir).unwrap();
    for (name, text) in files {
        fs::write(dir.join(name), text).unwrap();
    }
}

/// Returns the counters that the files of both tests below stand for.
fn expected_counters() -> CgroupStats {
    let io = BlockIoStats {
        reads: 1,
        writes: 2,
        read_bytes: 512,
        written_bytes: 8192,
    };
    CgroupStats {
        path: "/luthier-1/pod/c".into(),
        cpu_nanos: Some(30_000_000),
        cpu_user_nanos: Some(20_000_000),
        cpu_system_nanos: Some(10_000_000),
        cpu_periods: Some(9),
        cpu_throttled_periods: Some(4),
        cpu_throttled_nanos: Some(5000),
        cpu_period_micros: Some(100_000),
        cpu_quota_micros: Some(50_000),
        cpu_shares: Some(2),
        memory_bytes: Some(5000),
        working_set_bytes: Some(4000),
        rss_bytes: Some(3000),
        cache_bytes: Some(2000),
        swap_bytes: Some(7),
        memory_limit_hits: Some(6),
        oom_kills: Some(1),
        block_io: [((254, 0), io)].into(),
        ..CgroupStats::default()
    }
}

#[test]
fn cgroup_v1_counters_are_converted_and_a_missing_limit_is_none() {
    let dir = tempfile::tempdir().unwrap();
    let hierarchies = [
        ("all", "cgroup", "cpu,cpuacct,memory"),
        ("blkio", "cgroup", "blkio"),
    ];
    let group = group(&hierarchies, dir.path());
    assert_eq!(group.account(), None);

    let memory = "cache 1\nrss 1\ntotal_cache 2000\ntotal_rss_huge 0\ntotal_rss 3000\n\
                  total_swap 7\ntotal_inactive_file 1000\n";
    let files = [
        ("cpuacct.usage", "30000000\n"),
        ("cpuacct.stat", "user 2\nsystem 1\n"),
        (
            "cpu.stat",
            "nr_periods 9\nnr_throttled 4\nthrottled_time 5000\n",
        ),
        ("cpu.cfs_quota_us", "50000\n"),
        ("cpu.cfs_period_us", "100000\n"),
        ("cpu.shares", "2\n"),
        ("memory.usage_in_bytes", "5000\n"),
        ("memory.stat", memory),
        ("memory.limit_in_bytes", "9223372036854771712\n"),
        ("memory.failcnt", "6\n"),
        ("memory.oom_control", "oom_kill_disable 0\noom_kill 1\n"),
    ];
    write_all(&dir.path().join("all/luthier-1/pod/c"), &files);
    let files = [
        (
            "blkio.throttle.io_serviced_recursive",
            "254:0 Read 1\n254:0 Write 2\n254:0 Total 3\nTotal 3\n",
        ),
        (
            "blkio.throttle.io_service_bytes_recursive",
            "254:0 Read 512\n254:0 Write 8192\nTotal 8704\n",
        ),
    ];
    write_all(&dir.path().join("blkio/luthier-1/pod/c"), &files);

    assert_eq!(group.account(), Some(expected_counters()));
}

#[test]
fn cgroup_v2_counters_equal_those_of_v1_and_include_pressure() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("all");
    write_all(&root, &[("cgroup.controllers", "cpu io memory pids\n")]);
    let group = group(&[("all", "cgroup2", "nsdelegate")], dir.path());

    let cpu = "usage_usec 30000\nuser_usec 20000\nsystem_usec 10000\n\
               nr_periods 9\nnr_throttled 4\nthrottled_usec 5\n";
    let files = [
        ("cpu.stat", cpu),
        ("cpu.max", "50000 100000\n"),
        ("cpu.weight", "1\n"),
        ("memory.current", "5000\n"),
        ("memory.stat", "anon 3000\nfile 2000\ninactive_file 1000\n"),
        ("memory.swap.current", "7\n"),
        ("memory.max", "max\n"),
        ("memory.events", "max 6\noom 3\noom_kill 1\n"),
        ("pids.max", "max\n"),
        (
            "io.stat",
            "7:0 \n254:0 rbytes=512 wbytes=8192 rios=1 wios=2\n",
        ),
        (
            "io.pressure",
            "some avg10=0.00 total=8\nfull avg10=0.00 total=3\n",
        ),
    ];
    write_all(&root.join("luthier-1/pod/c"), &files);

    let expected = CgroupStats {
        io_pressure: PressureStats {
            some_nanos: Some(8000),
            full_nanos: Some(3000),
        },
        ..expected_counters()
    };
    assert_eq!(group.account(), Some(expected));
}
