//! `VOLUME` paths, the number of layers, a store on overlayfs, and what the node's kernel and
//! limits mean for containers.

use super::{
    TestNode, image_of,
    pod::{Pod, idle, script},
};
use luthier_runtime::{ContainerConfig, ContainerRuntime, ErrorKind, IdRange, Mount, NO_GRACE};
use luthier_runtime_oci::ImageStore;
use nix::{
    mount::{MntFlags, umount2},
    sys::{
        resource::{Resource, getrlimit},
        utsname::uname,
    },
};
use std::{fs, process::Command};

/// Returns an image whose layers after the second each have a file in `/n`.
fn image_with_layers(count: usize) -> Vec<u8> {
    let names: Vec<_> = (2..count).map(|i| format!("n/{i}")).collect();
    let files: Vec<_> = names.iter().map(|name| [(&**name, &b""[..])]).collect();
    let mut layers = vec![&[][..]];
    layers.extend(files.iter().map(|file| &file[..]));
    image_of(&layers, &[])
}

/// Runs a test of this program in a process that `wrapper` starts.
fn run_again(test: &str, wrapper: &[&str]) {
    let mut again = Command::new(luthier_lab::require::program(wrapper[0]));
    again
        .args(&wrapper[1..])
        .arg(std::env::current_exe().unwrap());
    let output = again.arg(test).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 1 passed"), "{text}");
}

/// Returns the names in a directory of `busybox:test`, mounted as an image volume.
async fn list_as_volume(node: &TestNode, pod: &Pod<'_>, directory: &str) -> Vec<String> {
    let target = node.dir.path().join("volume");
    fs::create_dir(&target).unwrap();
    let images = pod.runtime.images().unwrap();
    images.mount("busybox:test", &target).await.unwrap();

    let entries = fs::read_dir(target.join(directory)).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.collect();
    umount2(&target, MntFlags::MNT_DETACH).unwrap();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_of_an_image_is_writable_measurable_and_removed_with_its_container() {
    let node = TestNode::without_image();
    node.set_image(image_of(
        &[&[("data/seed", b"seed")]],
        &["/data", "/absent"],
    ));
    let pod = Pod::new(&node, |c| c).await;
    let id = pod.start(idle().with_read_only_root(true)).await.unwrap();

    let text = "echo more >>/data/seed; touch /absent/f /f; cat /data/seed";
    let output = pod.exec(&id, text, false).await;
    assert_eq!(output, "seedmore\ntouch: /f: Read-only file system");
    assert_eq!(pod.output(script("cat /data/seed")).await, "seed");

    let view = pod.runtime.view("p").await.unwrap();
    let directory = view.by_id(&id).unwrap().anonymous_volumes.clone().unwrap();
    assert_eq!(fs::read(directory.join("1/seed")).unwrap(), b"seedmore\n");
    pod.runtime.stop(&id, NO_GRACE).await.unwrap();
    pod.runtime.remove(&id).await.unwrap();
    assert!(!directory.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_of_an_image_hides_no_mount_of_the_pod_or_the_kernel() {
    let node = TestNode::new();
    let files: [(&str, &[u8]); 2] = [("var/run", b"->../run"), ("link", b"->/claim")];
    let paths = [
        "/claim/",
        "/claim/sub",
        "/link",
        "/var",
        "/sys/fs/cgroup",
        "/",
    ];
    node.set_image(image_of(&[&files], &paths));
    let claim = node.dir.path().join("claim");
    fs::create_dir_all(claim.join("sub")).unwrap();
    fs::write(claim.join("sub/kept"), "kept ").unwrap();
    let pod = Pod::new(&node, |c| c).await;

    let mounts = ["/claim", "/var/run/token", "/var/inner"].map(|at| Mount::new(&claim, at));
    let text = "cat /claim/sub/kept /var/run/token/sub/kept /var/inner/sub/kept
        test -n \"$(ls /sys/fs/cgroup)\" && echo cgroups";
    let output = pod.output(script(text).with_mounts(mounts)).await;
    assert_eq!(output, "kept kept kept cgroups");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_of_an_image_belongs_to_the_root_of_a_user_namespace() {
    let node = TestNode::without_image();
    node.set_image(image_of(&[&[("data/seed", b"")]], &["/data"]));
    let ids = IdRange::new(1 << 20, 1 << 16);
    let pod = Pod::new(&node, |c| c.with_user_namespace(ids)).await;

    let text = "touch /data/new; busybox stat -c %u /data/new /data/seed";
    assert_eq!(pod.output(script(text)).await, "0\n0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_of_256_layers_mounts_and_one_more_is_refused_when_it_is_added() {
    let node = TestNode::without_image();
    node.set_image(image_with_layers(256));
    let pod = Pod::new(&node, |c| c).await;

    let text = "ls /n | wc -l; grep -c '^overlay / ' /proc/mounts";
    assert_eq!(pod.output(script(text)).await, "254\n1");
    assert_eq!(list_as_volume(&node, &pod, "n").await.len(), 254);

    let store = ImageStore::open(node.options().data_dir).unwrap();
    let error = store.import_from(&*image_with_layers(257)).unwrap_err();
    assert!(error.to_string().contains("at most 256"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_stored_on_overlayfs_hides_deleted_files_also_after_the_store_moves() {
    let first = TestNode::new();
    let second = TestNode::new();
    first.store_on_overlayfs();
    let replaced: [(&str, &[u8]); 2] = [("d/.wh..wh..opq", b""), ("d/new", b"")];
    first.set_image(image_of(&[&[("d/old", b"")], &replaced], &[]));
    let text = "ls -A / | grep -E 'old|new|luthier'; ls -A /d";

    let pod = Pod::new(&first, |c| c).await;
    assert_eq!(pod.output(script(text)).await, "new\nnew");
    assert_eq!(list_as_volume(&first, &pod, "d").await, ["new"]);

    luthier_fstree::remove(second.options().archives).unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .args([&first, &second].map(|n| n.options().data_dir));
    assert!(copy.status().unwrap().success());
    let pod = Pod::new(&second, |c| c).await;
    assert_eq!(pod.output(script(text)).await, "new\nnew");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_execs_and_host_programs_do_not_inherit_the_agents_soft_limits() {
    const NAME: &str = "containers_execs_and_host_programs_do_not_inherit_the_agents_soft_limits";
    if getrlimit(Resource::RLIMIT_NOFILE).unwrap() != (333, 2000) {
        return run_again(NAME, &["prlimit", "--nofile=333:2000", "--stack=4194304:"]);
    }

    let node = TestNode::new();

    let raised = Command::new("prlimit")
        .args(["--nofile=1048576", "true"])
        .output();
    let files = if raised.unwrap().status.success() {
        1 << 20
    } else {
        2000
    };
    let expected = format!("{files} {files} 8192");
    let text = "echo $(ulimit -Sn) $(ulimit -Hn) $(ulimit -Ss)";
    let pod = Pod::new(&node, |c| c).await;

    assert_eq!(pod.output(script(text)).await, expected);
    let id = pod.start(idle()).await.unwrap();
    assert_eq!(pod.exec(&id, text, false).await, expected);
    let host =
        ContainerConfig::new("host", "host:/bin/sh").with_args(["-c", text].map(str::to_owned));
    assert_eq!(pod.output(host).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_kernel_is_reported_with_the_remedy_and_gets_no_images() {
    const NAME: &str = "old_kernel_is_reported_with_the_remedy_and_gets_no_images";
    if !uname()
        .unwrap()
        .release()
        .to_string_lossy()
        .starts_with("2.6")
    {
        return run_again(NAME, &["setarch", "--uname-2.6"]);
    }

    let node = TestNode::new();
    let runtime = node.open().await;

    let limitations = runtime.status().await.unwrap().limitations.join("; ");
    assert!(
        limitations.contains("needs Linux 5.12 and this is 2.6"),
        "{limitations}"
    );
    assert!(
        limitations.contains("install a newer kernel"),
        "{limitations}"
    );
    let sandbox = runtime.create_sandbox(&super::pod(&node)).await.unwrap().id;
    let error = runtime.create(&sandbox, &idle()).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Image(..)), "{error}");
}
