//! Static pods and their mirrors.

use super::*;

struct Host {
    c: Cluster,
    directory: tempfile::TempDir,
    runtime: Simulated,
    is_cut_off: Arc<AtomicBool>,
}

impl Host {
    async fn new() -> Self {
        let c = Cluster::new().await;
        let runtime = Simulated::new(c.env.node("runtime", None));
        Self {
            c,
            directory: tempfile::tempdir().unwrap(),
            runtime: runtime.with_programs(|_| Program::new().with_stop(None)),
            is_cut_off: Arc::default(),
        }
    }

    fn agent(&self) -> luthier_kubelet::Builder {
        let client = self.c.flaky_client(self.is_cut_off.clone());
        Kubelet::builder(
            self.c.env.node("n1", None),
            client,
            Arc::new(self.runtime.clone()),
        )
        .node_name("n1")
        .root_dir(self.directory.path().join("root"))
        .static_pod_path(self.directory.path())
    }

    fn write(&self, file: &str, image: &str) {
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: web, namespace: ns}}, spec: {{\
             terminationGracePeriodSeconds: 10, nodeSelector: {{kubernetes.io/hostname: n1}}, \
             containers: [{{name: c, resources: {{limits: {{cpu: 2.5}}}}, image: {image}}}]}}}}"
        );
        fs::write(self.directory.path().join(file), manifest).unwrap();
    }

    /// Waits, and returns the image and attempt of each running container.
    async fn running_after(&self, seconds: u64) -> String {
        self.c.after(seconds).await;
        let all = self
            .runtime
            .views()
            .await
            .unwrap()
            .into_iter()
            .flat_map(|view| view.containers);
        all.filter(|c| c.state.is_running())
            .map(|c| format!("{}#{}", c.image, c.attempt))
            .collect()
    }

    async fn mirror(&self) -> Pod {
        assert_eq!(self.c.ready_pods().await, ["web-n1"]);
        self.c.pods().get("web-n1").await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn static_pod_runs_before_registration_and_outlives_its_mirror() {
    let host = Host::new().await;
    host.write("web.yaml", "one");
    host.is_cut_off.store(true, SeqCst);
    let agent = host.c.env.spawn("agent", host.agent().start());
    assert_eq!(host.running_after(2).await, "one#0");
    host.runtime
        .exit(&host.runtime.views().await.unwrap()[0].containers[0].id, 1);
    assert_eq!(host.running_after(5).await, "one#1");
    host.is_cut_off.store(false, SeqCst);
    let _kubelet = agent.await.unwrap().unwrap();
    host.c.after(60).await;
    let first = host.mirror().await;
    host.c.delete("web-n1").await;
    assert_eq!(host.running_after(20).await, "one#1");
    assert_ne!(host.mirror().await.metadata.uid, first.metadata.uid);
}

#[tokio::test(start_paused = true)]
async fn invalid_manifest_keeps_its_pod_across_a_restart_and_a_new_one_waits_for_the_old() {
    let host = Host::new().await;
    host.write("web.yaml", "one");
    let first = host.agent().start().await.unwrap();
    host.c.after(3).await;
    let mirror = host.mirror().await;
    host.write("web.yaml", "'unfinished");
    assert_eq!(host.running_after(20).await, "one#0");
    first.stop().await;
    let second = host.agent().start().await.unwrap();
    assert_eq!(host.running_after(20).await, "one#0");
    assert_eq!(host.mirror().await.status, mirror.status);
    second.stop().await;

    host.write("backup-of-web.yaml", "one");
    host.write("web.yaml", "two");
    let _third = host.agent().start().await.unwrap();
    assert_eq!(host.running_after(9).await, "one#0");
    assert_eq!(host.running_after(6).await, "two#0");
    assert_eq!(
        json!(host.mirror().await.spec)["containers"][0]["image"],
        "two"
    );
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the test moves files")]
async fn manifest_that_is_moved_away_and_back_restarts_its_pod_and_removal_leaves_nothing() {
    let host = Host::new().await;
    let _kubelet = host.agent().start().await.unwrap();
    let path = |name| host.directory.path().join(name);
    host.write("web.yaml", "one");
    assert_eq!(host.running_after(4).await, "one#0");
    let before = host.c.pod_status("web-n1").await;
    fs::rename(path("web.yaml"), path(".hidden")).unwrap();
    host.c.after(4).await;
    fs::rename(path(".hidden"), path("web.yaml")).unwrap();
    assert_eq!(host.running_after(15).await, "one#0");
    assert_ne!(
        json!(host.mirror().await.status)["startTime"],
        before["startTime"]
    );
    fs::remove_file(path("web.yaml")).unwrap();
    assert_eq!(host.running_after(15).await, "");
    assert!(host.c.pods().get_opt("web-n1").await.unwrap().is_none());
    assert_eq!(fs::read_dir(path("root/pods")).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn static_pod_preempts_and_an_agent_without_the_path_removes_it() {
    let host = Host::new().await;
    let c = &host.c;
    let first = host.agent().start().await.unwrap();
    c.start_pod(
        "a",
        json!({}),
        json!({"resources": {"requests": {"cpu": "2"}}}),
    )
    .await;
    c.after(2).await;
    host.write("web.yaml", "one");
    assert_eq!(host.running_after(40).await, "one#0");
    assert!(c.outcome("a").await.starts_with("Failed Preempting"));
    first.stop().await;
    let second = c
        .node_with("n1", host.runtime.clone())
        .root_dir(host.directory.path().join("root"));
    let _second = second.start().await.unwrap();
    assert_eq!(host.running_after(5).await, "");
    assert!(c.pods().get_opt("web-n1").await.unwrap().is_none());
}
