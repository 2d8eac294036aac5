//! What runc does for a container or an exec, and libcontainer leaves to us.

use super::{
    TestNode,
    pod::{Pod, user},
};
use luthier_runtime::ContainerConfig;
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
