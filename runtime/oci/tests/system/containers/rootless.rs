//! Tests of a runtime that is only the root of a user namespace. Each runs this program again, as
//! an unprivileged user in new user, mount and network namespaces.

use super::{
    BUSYBOX, SHIM_VARIABLE, TestNode, ended, image_of,
    pod::{Pod, idle, script, user},
};
use luthier_lab::require;
use luthier_runtime::{
    ContainerRuntime, Device, ErrorKind, Feature, IdRange, Mount, NO_GRACE, Resources,
    SandboxConfig, cgroup::Cgroup,
};
use std::{
    env, fs,
    io::{BufRead, BufReader, Read, Write},
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    process::{Command, Stdio},
};
use tempfile::TempDir;

const USER: u32 = 424_242;
const FIRST_SUBORDINATE_ID: u32 = 500_000;
/// The programs are mounted, because the user may be unable to reach the build directory. The shell
/// waits for its ID maps.
const ENTER: &str = r#"
    mount --bind "$TESTS" tests
    mount --bind "$SHIM" shim
    [ -z "$GROUP" ] || echo $$ >"$GROUP/cgroup.procs"
    exec setpriv --reuid "$ID" --regid "$ID" --clear-groups unshare --user --mount --net \
        sh -c 'echo ready; read -r _; busybox ip link set lo up; exec ./tests --exact "$@" 2>&1' \
        sh "$@""#;

/// What the machine offers to the user.
#[derive(Clone, Copy, PartialEq)]
enum Offer {
    OneId,
    SubordinateIds,
    /// Subordinate IDs and a cgroup v2.
    Cgroup,
}

/// Returns `true` inside the namespaces. Outside, runs the test `name` of this module in them.
fn is_inside(offer: Offer, name: &str) -> bool {
    let is_inside = env::var_os(SHIM_VARIABLE).is_some();
    if !is_inside {
        run_inside(offer, &[&format!("rootless::{name}")]);
    }
    is_inside
}

fn run_inside(offer: Offer, tests: &[&str]) {
    require::root();
    require::programs(&[BUSYBOX, "mount", "setpriv", "unshare"]);

    let home = home();
    let group = match offer {
        Offer::Cgroup => match delegate(home.path()) {
            Some(group) => Some(group),
            None => return skip("cgroup v2 is not mounted"),
        },
        _ => None,
    };
    let group_dir = (group.as_ref()).map(|g| g.unified_root().unwrap().join(g.name()));

    let mut child = Command::new("unshare")
        .args(["--mount", "sh", "-ec", ENTER, "sh"])
        .args(tests.iter().map(|name| format!("containers::{name}")))
        .current_dir(home.path())
        .env("TESTS", env::current_exe().unwrap())
        .env("SHIM", env!("CARGO_BIN_EXE_luthier-oci-shim"))
        .env("GROUP", group_dir.unwrap_or_default())
        .env("ID", USER.to_string())
        .env("TMPDIR", home.path())
        .env(SHIM_VARIABLE, home.path().join("shim"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    let mut text = String::new();
    output.read_line(&mut text).unwrap();
    let is_allowed = text == "ready\n";
    if is_allowed {
        write_maps(child.id(), offer);
    }

    drop(child.stdin.take());
    output.read_to_string(&mut text).unwrap();
    child.wait().unwrap();
    group.iter().try_for_each(Cgroup::remove).unwrap();
    if !is_allowed {
        return skip("unprivileged user namespaces are forbidden");
    }
    let passed = format!("test result: ok. {} passed", tests.len());
    assert!(text.contains(&passed), "{text}");
}

fn skip(why: &str) {
    // Bypasses `eprintln!`, whose output is captured when a test passes
    let line = format!("SKIPPED on this kernel: containers in a user namespace, as {why}\n");
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Creates the user's directory, with mount points and a file that only root may read.
fn home() -> TempDir {
    let home = TempDir::new().unwrap();
    fs::create_dir(home.path().join("machine")).unwrap();
    for name in ["tests", "shim", "machine/secret"] {
        let path = home.path().join(name);
        fs::write(&path, "of root").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    chown(home.path(), Some(USER), Some(USER)).unwrap();
    home
}

fn delegate(home: &Path) -> Option<Cgroup> {
    let name = home.file_name().unwrap().to_string_lossy();
    let group = Cgroup::find(format!("luthier-user-{}", name.trim_start_matches('.')))?;
    let dir = group.unified_root()?.join(group.name());
    group.create().unwrap();
    for entry in [".", "cgroup.procs", "cgroup.subtree_control"] {
        chown(dir.join(entry), Some(USER), Some(USER)).unwrap();
    }
    Some(group)
}

/// Writes the maps that the user could write, or that newuidmap would.
fn write_maps(pid: u32, offer: Offer) {
    let mut map = format!("0 {USER} 1\n");
    if offer == Offer::OneId {
        fs::write(format!("/proc/{pid}/setgroups"), "deny").unwrap();
    } else {
        map += &format!("1 {FIRST_SUBORDINATE_ID} 65536\n");
    }
    for file in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{pid}/{file}"), &map).unwrap();
    }
}

/// Returns a node whose image has an opaque directory, and a set-user-ID file of the user 33.
fn node_with_owners() -> TestNode {
    let node = TestNode::without_image();
    let lower: &[(&str, &[u8])] = &[("d/hidden", b""), ("home/web/file", b"")];
    let upper: &[(&str, &[u8])] = &[("d/.wh..wh..opq", b""), ("d/shown", b"")];
    node.set_image(image_of(&[lower, upper], &[]));
    node
}

const SHOW_IMAGE: &str = "ls /d /old 2>/dev/null; busybox stat -c '%u:%g %a' /home/web/file
    grep -c '^overlay / .*userxattr' /proc/mounts";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_id_unpacks_any_owner_and_refuses_other_users() {
    let name = "one_id_unpacks_any_owner_and_refuses_other_users";
    if !is_inside(Offer::OneId, name) {
        return;
    }
    let node = node_with_owners();
    let pod = Pod::new(&node, |c| c.with_share_pids(true)).await;
    assert_eq!(
        pod.output(script(SHOW_IMAGE)).await,
        "/d:\nshown\n0:0 755\n1"
    );

    let error = pod.start(idle().with_user(user(33))).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unsupported(_)), "{error}");
    assert!(error.to_string().contains("runAsUser 33"), "{error}");
    assert!(error.to_string().contains("/etc/subuid"), "{error}");
    let status = pod.runtime.status().await.unwrap();
    let limitations = status.limitations.join("; ");
    assert!(
        limitations.contains("without subordinate IDs"),
        "{limitations}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subordinate_ids_keep_owners_and_users() {
    if !is_inside(
        Offer::SubordinateIds,
        "subordinate_ids_keep_owners_and_users",
    ) {
        return;
    }
    let node = node_with_owners();
    let pod = Pod::new(&node, |c| c.with_share_pids(true)).await;
    assert_eq!(
        pod.output(script(SHOW_IMAGE)).await,
        "/d:\nshown\n33:34 4755\n1"
    );

    let id = pod.start(idle().with_user(user(33))).await.unwrap();
    let identity = "uid=33(web) gid=34 groups=34,50(logs)";
    assert_eq!(pod.exec(&id, "id", false).await, identity);
    let error = pod.start(idle().with_user(user(70_000))).await.unwrap_err();
    assert!(error.to_string().contains("users 0-65536"), "{error}");

    let nested = SandboxConfig::new("nested", 0u32).with_user_namespace(IdRange::new(1000, 1000));
    let error = pod.runtime.create_sandbox(&nested).await.unwrap_err();
    assert!(error.to_string().contains("the machine's root"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_cgroup_limits_are_waived_and_processes_are_counted_and_killed() {
    let name = "without_a_cgroup_limits_are_waived_and_processes_are_counted_and_killed";
    if !is_inside(Offer::OneId, name) {
        return;
    }
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_host_pid(true)).await;
    let status = pod.runtime.status().await.unwrap();
    let limitations = status.limitations.join("; ");
    assert!(
        limitations.contains("limits are not enforced"),
        "{limitations}"
    );
    assert!(limitations.contains("systemd-run --user"), "{limitations}");

    let mut limits = Resources::default();
    limits.memory_limit = Some(32 << 20);
    let id = pod.start(idle().with_resources(limits)).await.unwrap();
    let view = pod.runtime.view("p").await.unwrap();
    let notices = view.by_id(&id).unwrap().notices.join("; ");
    assert!(
        notices.contains("not enforced (resources.limits.memory)"),
        "{notices}"
    );

    // It has no session, variable or PID namespace in common with the container
    let detach = "env -i /bin/busybox setsid /bin/sleep 1000 >/dev/null 2>&1 & echo $!";
    let daemon = format!("/proc/{}/ns/mnt", pod.exec(&id, detach, false).await);
    let stats = pod.runtime.stats(None).await.unwrap();
    let stats = &stats[0].containers[0];
    assert_eq!(stats.pids, 2);
    assert!(stats.memory_working_set > 0);

    assert!(fs::read_link(&daemon).is_ok());
    pod.runtime.stop(&id, NO_GRACE).await.unwrap();
    ended(&pod.runtime, &id).await;
    assert!(fs::read_link(&daemon).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delegated_cgroup_holds_containers_and_enforces_its_controllers() {
    let name = "delegated_cgroup_holds_containers_and_enforces_its_controllers";
    if !is_inside(Offer::Cgroup, name) {
        return;
    }
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let id = pod.start(idle()).await.unwrap();
    let run_dir = node.options().process.run_dir;
    let pods = format!("luthier-{}", run_dir.file_name().unwrap().display());
    let group = Cgroup::find(format!("{pods}/{}/{id}", pod.sandbox.id)).unwrap();
    assert_eq!(group.members().len(), 1);
    assert_eq!(
        pod.exec(&id, "grep ^0:: /proc/self/cgroup", false).await,
        "0::/"
    );

    let capabilities = pod.runtime.capabilities();
    for (controller, limit) in [
        ("memory", Feature::MemoryLimit),
        ("cpu", Feature::CpuLimit),
        ("hugetlb", Feature::HugepageLimits),
    ] {
        let is_delegated = group.mount_point_of(controller).is_some();
        assert_eq!(capabilities.supports("", limit), is_delegated, "{limit}");
        assert_eq!(
            capabilities.waived.contains(&limit),
            !is_delegated,
            "{limit}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_has_no_more_rights_than_the_user() {
    if !is_inside(
        Offer::SubordinateIds,
        "pod_has_no_more_rights_than_the_user",
    ) {
        return;
    }
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c.with_privileged(true).with_host_pid(true)).await;
    let home = env::temp_dir();
    fs::write(home.join("key"), "of the user").unwrap();
    let allowed = |attempts: &[String]| {
        let each = attempts
            .iter()
            .map(|a| format!("({a}) >/dev/null 2>&1 && echo '{a}'; "));
        script(&format!("{}echo done", String::from_iter(each)))
    };

    // Also by way of the agent, which a pod with `hostPID` sees
    let key = home.join("key").display().to_string();
    let ordinary = allowed(&[
        format!("cat {key}"),
        format!("cat /proc/{}/root{key}", std::process::id()),
        format!("cat /proc/{}/environ", std::process::id()),
    ]);
    assert_eq!(pod.output(ordinary).await, "done");

    let privileged = allowed(&[
        "test -f /machine/secret".to_owned(),
        "cat /machine/secret".to_owned(),
        "touch /machine/new".to_owned(),
        "mknod /null c 1 3".to_owned(),
        format!("cat /proc/{}/environ", std::os::unix::process::parent_id()),
    ]);
    let privileged = privileged
        .with_privileged(true)
        .with_mounts([Mount::new(home.join("machine"), "/machine")]);
    assert_eq!(
        pod.output(privileged).await,
        "test -f /machine/secret\ndone"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn device_is_bound_at_its_path_unless_its_access_is_limited() {
    let name = "device_is_bound_at_its_path_unless_its_access_is_limited";
    if !is_inside(Offer::OneId, name) {
        return;
    }
    let node = TestNode::new();
    let pod = Pod::new(&node, |c| c).await;
    let with_device = |permissions: &str| {
        let mut config = script("head -c 3 /dev/other | wc -c");
        config.devices.push(Device {
            host_path: "/dev/zero".into(),
            container_path: "/dev/other".into(),
            permissions: permissions.into(),
        });
        config
    };
    assert_eq!(pod.output(with_device("rw")).await, "3");

    let error = pod.start(with_device("r")).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("/dev/other with the permissions \"r\""),
        "{error}"
    );
}

#[test]
fn terminals_host_programs_privileges_and_cleanup_are_as_with_root() {
    let tests = [
        "container_has_its_own_root_pid_namespace_and_hostname",
        "exec_with_tty_gets_a_resizable_terminal_in_the_container",
        "host_program_and_oci_container_run_in_one_pod",
        "killing_shim_and_agent_leaves_no_mount_or_cgroup",
        "privilege::privileged_pod_has_the_nodes_capabilities_namespaces_and_mounted_files",
    ];
    run_inside(Offer::OneId, &tests);
}

mod large {
    use super::{Offer, run_inside};

    const CONTRACT: [&str; 1] = ["containers_of_images_keep_the_contract"];

    #[test]
    fn contract_holds_with_one_id_and_no_cgroup() {
        run_inside(Offer::OneId, &CONTRACT);
    }

    #[test]
    fn contract_holds_with_subordinate_ids_and_a_delegated_cgroup() {
        run_inside(Offer::Cgroup, &CONTRACT);
    }
}
