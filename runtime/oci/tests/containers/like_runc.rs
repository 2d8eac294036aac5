//! What runc does for a container or an exec, and libcontainer leaves to us.

use super::{
    TestNode,
    confinement::assert_output,
    image_with,
    pod::{Pod, idle, user},
};
use luthier_runtime::{ContainerConfig, ContainerRuntime, StreamRequest};
use std::collections::BTreeSet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_container_and_exec_has_an_empty_session_keyring_of_its_own() {
    let Some(node) = TestNode::new() else { return };
    let pod = Pod::new(&node, |c| c).await;
    // A user who owns no key sees only those that the process possesses
    let text = "cat /proc/keys";
    let host = ContainerConfig::new("main", "host:/bin/sh").with_args(["-c".to_owned()]);
    let image = ContainerConfig::new("main", "busybox:test").with_unmasked_proc(true);

    let mut listings = Vec::new();
    for base in [host, image] {
        let running = |text: &str| {
            let mut config = base.clone().with_user(user(54321));
            config.args.push(text.to_owned());
            config
        };
        listings.push(pod.output(running(text)).await);
        let id = pod.start(running("exec sleep 1000")).await.unwrap();
        for tty in [false, true] {
            listings.push(pod.exec(&id, text, tty).await);
        }
    }

    let mut serials = BTreeSet::new();
    for listing in &listings {
        let sessions: Vec<_> = listing.lines().filter(|l| l.contains(" _ses")).collect();
        assert!(
            matches!(sessions[..], [only] if only.ends_with(": empty")),
            "{listing}"
        );
        assert!(
            serials.insert(sessions[0].split(' ').next()),
            "{listings:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_that_the_kernel_cannot_execute_is_not_passed_to_the_shell() {
    let Some(node) = TestNode::new() else { return };
    node.set_image(image_with(&[("foreign", b"echo interpreted")]));
    let pod = Pod::new(&node, |c| c).await;
    let log = pod
        .output(idle().with_command(["/foreign".to_owned()]))
        .await;
    assert!(log.starts_with("exec /foreign: Exec format error"), "{log}");

    let request = StreamRequest::Exec {
        container: pod.start(idle()).await.unwrap(),
        command: vec!["/foreign".to_owned()],
        stdin: false,
        tty: false,
    };
    let error = pod.runtime.open(request).await.map(drop).unwrap_err();
    assert!(
        format!("{error:?}").contains("Exec format error"),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_keep_their_order() {
    let Some(node) = TestNode::new() else { return };
    let pod = Pod::new(&node, |c| c).await;
    let env = ["V3", "V1", "V5", "V2", "V4"].map(|name| (name.to_owned(), String::new()));
    let text = r"echo $(tr '\0' '\n' </proc/$$/environ | grep ^V)";
    assert_output(&pod, idle().with_env(env), text, "V3= V1= V5= V2= V4=").await;
}
