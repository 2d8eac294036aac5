//! Kubernetes' kubelet, joined by the recipe in `docs/operate/kubelet.md`.

use crate::{
    testbed::Testbed,
    wait::{check, eventually},
};
use luthier_lab::{
    Daemon, Runtime,
    containerd::Containerd,
    kubelet::{self, RootCgroup, RootDir},
    manual::block,
    require,
};

const HOST: usize = 1;

#[test]
fn upstream_kubelet_joins_by_the_recipe_and_serves_logs_exec_and_top() {
    require::runtime(Runtime::Containerd);
    let mut testbed = Testbed::new(2, &["kubelet"]);
    let directory = testbed.path().to_owned();
    kubelet::protect_machine(&directory).unwrap();
    testbed.cluster.start(0, &["--disable-agent"]).unwrap();
    let network = &testbed.cluster.network;

    let credentials = block("kubelet-credentials").text;
    testbed.sh(&format!("SERVER={}\n{credentials}", network.ipv4(0)));
    testbed.file("kubelet.yaml", block("kubelet-config").text);

    // A drop-in keeps the kubelet within the test's directory and cgroup.
    let root_dir = RootDir(directory.join("kubelet"));
    let cgroup = RootCgroup::create().unwrap();
    let mirror = testbed.cluster.registry.address();
    let mut containerd =
        Containerd::start(&directory.join("cri"), network.path(HOST), mirror).unwrap();
    containerd.use_reference_plugins("10.88.0.0/16").unwrap();
    containerd.restart().unwrap();
    let confinement = kubelet::config(&containerd, &directory, cgroup.name());
    testbed.file("kubelet.d/lab.conf", confinement.to_string());

    let start = block("kubelet-start").invocations().remove(0).words;
    let mut command = network.command(HOST);
    command.current_dir(&directory).env("NO_PROXY", "*");
    command.arg(require::program(&start[0])).args(&start[1..]);
    command.args(["--config-dir=kubelet.d", "--hostname-override=upstream"]);
    command.arg(format!("--node-ip={}", network.ipv4(HOST)));
    command.arg("--root-dir").arg(&root_dir.0);
    let log = directory.join("kubelet.log");
    let _kubelet = Daemon::start(command, &log, "Successfully registered node").unwrap();

    testbed.sh(
        "kubectl wait --for=create serviceaccount/default --timeout 1m
        kubectl run p --image=busybox -- sh -c 'echo needle; exec sleep 1000'
        kubectl wait --for=condition=Ready pod/p --timeout 2m",
    );
    // The serving certificate and the first statistics may come after the pod.
    for (command, expected) in [
        ("logs p", "needle\n"),
        ("exec p -- echo inside", "inside\n"),
        ("top node upstream --no-headers", "upstream "),
    ] {
        eventually(command, || {
            let output = testbed.sh(&format!("kubectl {command} 2>&1 || true"));
            check(output, |text| text.starts_with(expected))
        });
    }
}
