//! The mistakes that a builder rejects before it touches the machine.

use super::*;
use k8s_openapi::api::core::v1::Taint;
use luthier_net::{FlatNetwork, MemoryIpam, MemoryPolicies};
use luthier_runtime::{NetworkOwner, ProcessOptions, ProcessRuntime, Shim, Simulated};

#[tokio::test]
async fn mistake_is_named_at_start_and_leaves_no_data_directory() {
    let (env, folder) = (Env::real(), tempfile::tempdir().unwrap());
    let dir = folder.path().join("node");
    let bare = || Worker::builder(env.clone()).with_address([127, 0, 0, 1]);
    let base = || bare().data_dir(&dir).join("https://127.0.0.1:1");
    let own = |network| base().with_runtime(Simulated::new(env.clone()).with_network(network));
    let plugin = || luthier_net::Simulated::new(Arc::new(MemoryIpam::new([])));
    let taint = Taint {
        effect: "NoWay".into(),
        ..Taint::default()
    };
    let cases = [
        (base(), "`luthier::run_if_asked()`"),
        (base().with_shim(Shim::Path(dir.clone())), "path of a file"),
        (bare().data_dir(&dir), "call `join`"),
        (bare().join("https://127.0.0.1:1"), "call `data_dir`"),
        (base().data_dir(&dir), "`data_dir` is given twice"),
        (
            base().with_label("a", "1").with_label("a", "2"),
            "both `1` and `2`",
        ),
        (base().with_taint(taint), "expected NoSchedule"),
        (base().with_max_pods(0), "at least 1"),
        (base().with_cluster_dns([0; 4]), "unicast"),
        (base().with_cluster_domain("a..b"), "not a DNS name"),
        (base().with_resolv_conf(&dir), "`with_resolv_conf`"),
        (
            own(NetworkOwner::Host).with_built_in_runtime(RuntimeKind::Process.into()),
            "given twice",
        ),
        (
            own(NetworkOwner::Host).without_host_programs(),
            "built-in runtimes",
        ),
        (
            own(NetworkOwner::Host).with_network(plugin()),
            "`NetworkOwner::Agent`",
        ),
        (
            own(NetworkOwner::Host).with_network_kind(NetworkKind::Ptp),
            "a pod network requires",
        ),
        (
            base().with_secondary_address([10, 0, 0, 1]),
            "same IP family",
        ),
        (
            own(NetworkOwner::Host).with_mtu(100),
            "expected 576 to 65535",
        ),
        (
            own(NetworkOwner::Agent)
                .with_network(plugin())
                .with_mtu(1400),
            "ptp, bridge and macvlan only",
        ),
        (
            own(NetworkOwner::Host).with_cni_bin_dir("/opt"),
            "requires `NetworkKind::Cni`",
        ),
        (
            own(NetworkOwner::Host).with_network_kind(NetworkKind::Bridge),
            "`NetworkKind::Bridge`: a pod network requires",
        ),
        (
            (base().with_cluster_dns([10, 43, 0, 10]))
                .with_cluster_network(ClusterNetwork::default().with_dns([10, 43, 0, 11])),
            "one address of each IP family",
        ),
        (
            base().with_built_in_handler("A", BuiltInRuntime::docker()),
            "DNS label",
        ),
        (
            base().with_built_in_handler("a", RuntimeKind::Process.into()),
            "both the runtimes",
        ),
        (base().with_pause_image("pause"), "only to Docker"),
        (
            own(NetworkOwner::Host).with_network_wrapper(|inner| inner),
            "`with_network_wrapper` has no effect on the host's network",
        ),
        (
            own(NetworkOwner::Host).with_policy_dataplane(MemoryPolicies::default()),
            "`with_policy_dataplane` has no effect",
        ),
        (
            (own(NetworkOwner::Agent).with_network(plugin())).with_network_kind(NetworkKind::Cni),
            "`with_network` conflicts",
        ),
        (
            (own(NetworkOwner::Agent).with_policy_dataplane(MemoryPolicies::default()))
                .with_cluster_network(ClusterNetwork::default().without_network_policy()),
            "conflicts with `without_network_policy`",
        ),
        (
            (base().with_overlay(FlatNetwork::default())).with_overlay(FlatNetwork::default()),
            "`with_overlay` is given twice",
        ),
        (own(NetworkOwner::Agent), "call `with_network`"),
        (Worker::builder(Env::simulated(1)), "`Env::real()`"),
    ];
    for (builder, expected) in cases {
        let error = builder.start().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.kind(), ErrorKind::Config);
    }
    let error = Worker::purge(&env, &dir).await.unwrap_err();
    assert_eq!((error.kind(), error.op()), (ErrorKind::DataDir, "purge"));
    assert!(!dir.exists());
}

#[tokio::test]
async fn runtime_creates_no_sandbox_in_a_program_without_the_shim_entry_point() {
    let folder = tempfile::tempdir().unwrap();
    let opened = ProcessRuntime::open(Env::real(), ProcessOptions::new(folder.path())).await;
    let (runtime, pod) = (
        opened.unwrap(),
        luthier_runtime::SandboxConfig::new("a", 0u32),
    );
    let created = luthier_runtime::ContainerRuntime::create_sandbox(&runtime, &pod).await;
    let error = luthier_env::error_chain(&created.unwrap_err());
    assert!(error.contains("run_if_asked"), "{error}");
}

#[test]
fn worker_and_its_futures_can_move_between_threads() {
    fn is_send<T: Send>(_: T) {}
    is_send(|builder: Builder| is_send(builder.start()));
    is_send(|worker: Worker| {
        is_send(worker.ready());
        is_send(worker.shutdown());
    });
    is_send(Worker::purge(&Env::real(), "never polled"));
}
