//! A CNI plugin that hangs, crashes or prints nonsense after an address was allocated.

use super::{
    modes::DEBIAN_PLUGINS,
    probe::Client,
    web::{self, Pod, await_event},
};
use crate::wait::{check, eventually};
use luthier_lab::Topology;
use serde_json::json;
use std::{collections::BTreeSet, fs};

/// The last plugin of the list. Until the file `mended` exists, the pod's name selects its fault.
const FAULTY: &str = r#"#!/bin/sh
config=$(cat)
[ "$CNI_COMMAND" != ADD ] || [ -e "${0%/*}/mended" ] || case "$CNI_ARGS" in
*K8S_POD_NAME=hangs*) exec sleep 1000 ;;
*K8S_POD_NAME=crashes*) kill -KILL $$ ;;
*K8S_POD_NAME=babbles*) echo lorem ipsum; exit 0 ;;
esac
printf %s "$config" | /usr/lib/cni/portmap
"#;

#[test]
fn failing_plugin_is_named_in_events_and_leaks_no_address() {
    let mut testbed = web::testbed(1, Topology::Link, &["/usr/lib/cni/ptp", "iptables"]);
    let directory = testbed.path().join("cni");
    let ptp = json!({
        "type": "ptp",
        "capabilities": { "ipRanges": true },
        "ipam": { "type": "host-local", "dataDir": directory },
    });
    let plugins = json!([ptp, { "type": "faulty" }]);
    let list = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": plugins });
    testbed.file("cni/10-pods.conflist", list.to_string());
    testbed.file("cni/faulty", FAULTY);
    testbed.sh("chmod +x cni/faulty");
    let flags = [
        "--network=cni",
        "--cni-timeout=3s",
        &format!("--cni-conf-dir={}", directory.display()),
        &format!("--cni-bin-dir={}", directory.display()),
        &format!("--cni-bin-dir={DEBIAN_PLUGINS}"),
    ];
    testbed.cluster.start_all(&flags).unwrap();

    let faults = [
        ("hangs", "no result after"),
        ("crashes", "crashed"),
        ("babbles", "not a CNI result"),
    ];
    let manifests = faults.map(|(name, _)| web::manifest(&testbed, name, 0));
    web::apply(&testbed, &manifests);
    let [healthy] = Pod::start(&testbed, [0]);
    for (name, fault) in faults {
        await_event(&testbed, name, &["faulty", fault]);
    }

    // One pod is deleted while it fails, and the others recover.
    testbed.sh("kubectl delete pod hangs --timeout 1m; touch cni/mended");
    let [second, third] = ["crashes", "babbles"].map(|name| Pod::running(&testbed, name));
    let pods = [healthy, second, third];
    let used = BTreeSet::from_iter(pods.iter().map(|pod| pod.addresses[0].to_string()));
    assert_eq!(used.len(), pods.len(), "{pods:?}");
    for pod in &pods {
        assert_eq!(Client::node(&testbed, 0).ask(pod.http()).pod, pod.name);
    }
    eventually("host-local has a lease for each pod and no other", || {
        let files = fs::read_dir(directory.join("pods")).unwrap().flatten();
        let names = files.map(|file| file.file_name().into_string().unwrap());
        let leased: BTreeSet<_> = names.filter(|name| name.starts_with("10.")).collect();
        (leased == used).then_some(()).ok_or(leased)
    });
    let veths = testbed.on_host(0, "ip -o link show type veth | grep -vw eth0");
    assert_eq!(veths.lines().count(), pods.len(), "{veths}");

    // Neither another network nor forgotten flags take the pods off their plugins.
    testbed.cluster.kill(0);
    testbed.assert_node_refuses("--network=ptp", "--network cni");
    testbed.cluster.start(0, &[]).unwrap();
    eventually("the node has started", || {
        check(testbed.cluster.log(0), |log| log.contains(" is ready"))
    });
    for pod in &pods {
        assert_eq!(Client::node(&testbed, 0).ask(pod.http()).pod, pod.name);
    }
}
