//! Pods on a runtime that has a daemon: it owns the network, has handlers, and can be away.

use super::*;
use luthier_runtime::{
    Capabilities, ContainerId, Error, ErrorKind, ExecOutput, Handler, PodStatus, PortMapping,
    Result, RuntimeStatus, RuntimeWrapper, Sandbox, SandboxConfig, SandboxId, Wrapped,
};

#[derive(Clone, Debug)]
struct Daemon {
    inner: Simulated,
    /// The capabilities of the handler `plain`: no features, and the node's network.
    plain: Capabilities,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    hangs: bool,
    /// The number of reads that fail next.
    failing_reads: u32,
    loses_start_response: bool,
    forgets_stop: bool,
    dead_sandbox: Option<SandboxId>,
    sandboxes: Vec<SandboxConfig>,
    commands: Vec<String>,
}

impl Daemon {
    fn new(c: &Cluster) -> Self {
        Self {
            inner: Simulated::new(c.env.node("runtime", None)).with_network(NetworkOwner::Runtime),
            plain: Capabilities::new("plain", NetworkOwner::Host).with_features("", []),
            state: Arc::default(),
        }
    }

    async fn agent(&self, c: &Cluster) -> Kubelet {
        let (client, runtime) = (
            c.flaky_client(Arc::default()),
            Arc::new(Wrapped(self.clone())),
        );
        let builder = Kubelet::builder(c.env.node("n1", None), client, runtime);
        builder.node_name("n1").start().await.unwrap()
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn read(&self) -> Result<()> {
        let mut state = self.state();
        if state.failing_reads == 0 {
            return Ok(());
        }
        state.failing_reads -= 1;
        Err(Error::new(ErrorKind::Unavailable, "read", "pods"))
    }

    async fn respond(&self) {
        if self.state().hangs {
            std::future::pending::<()>().await;
        }
    }
}

#[async_trait::async_trait]
impl RuntimeWrapper for Daemon {
    fn inner(&self) -> &dyn ContainerRuntime {
        &self.inner
    }

    fn handler(&self, name: &str) -> Option<Handler<'_>> {
        match name {
            "plain" => Some(Handler::new(&self.plain, None)),
            _ => self.inner.handler(name),
        }
    }

    async fn status(&self) -> Result<RuntimeStatus> {
        self.respond().await;
        self.inner.status().await
    }

    async fn views(&self) -> Result<Vec<PodStatus>> {
        self.read()?;
        self.inner.views().await
    }

    async fn view(&self, uid: &str) -> Result<PodStatus> {
        self.respond().await;
        self.read()?;
        let mut view = self.inner.view(uid).await?;
        for sandbox in &mut view.sandboxes {
            sandbox.ready &= self.state().dead_sandbox.as_ref() != Some(&sandbox.id);
        }
        Ok(view)
    }

    async fn create_sandbox(&self, config: &SandboxConfig) -> Result<Sandbox> {
        self.state().sandboxes.push(config.clone());
        self.inner.create_sandbox(config).await
    }

    async fn start(&self, id: &ContainerId) -> Result<()> {
        self.inner.start(id).await?;
        if std::mem::take(&mut self.state().loses_start_response) {
            Err(Error::new(ErrorKind::Unavailable, "start", &id.0))
        } else {
            Ok(())
        }
    }

    async fn stop(&self, id: &ContainerId, grace: Duration) -> Result<()> {
        if std::mem::take(&mut self.state().forgets_stop) {
            return Ok(());
        }
        self.inner.stop(id, grace).await
    }

    async fn exec_sync(
        &self,
        id: &ContainerId,
        command: &[String],
        _: Duration,
    ) -> Result<ExecOutput> {
        self.state().commands.push(command.concat());
        if self.state().hangs {
            Err(Error::new(ErrorKind::Timeout, "exec in", &id.0))
        } else {
            Ok(ExecOutput::default())
        }
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_daemon_costs_no_container_and_pods_catch_up_afterwards() {
    let c = Cluster::new().await;
    let daemon = Daemon::new(&c);
    let _kubelet = daemon.agent(&c).await;
    let probe = json!({"exec": {"command": ["x"]}, "periodSeconds": 1});
    let uid = c
        .start_pod("a", json!({}), json!({"livenessProbe": probe}))
        .await;
    c.run("old", "n1").await;
    c.after(2).await;
    let before = daemon.inner.view(&uid).await.unwrap();
    daemon.state().hangs = true;
    c.run("new", "n1").await;
    c.delete("old").await;
    c.after(300).await;
    daemon.state().hangs = false;
    c.after(12).await;
    assert_eq!(daemon.inner.view(&uid).await.unwrap(), before);
    assert_eq!(c.ready_pods().await, ["a", "new"]);
    assert_eq!(daemon.inner.views().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn lost_start_and_stop_are_repeated_and_each_hook_runs_once() {
    let c = Cluster::new().await;
    let daemon = Daemon::new(&c);
    let _kubelet = daemon.agent(&c).await;
    daemon.state().loses_start_response = true;
    daemon.state().forgets_stop = true;
    let hook = |word| json!({"exec": {"command": [word]}});
    let hooks = json!({"lifecycle": {"postStart": hook("post"), "preStop": hook("pre")}});
    let uid = c.start_pod("a", json!({}), hooks).await;
    c.after(3).await;
    assert_eq!(c.ready_pods().await, ["a"]);
    assert_eq!(daemon.inner.view(&uid).await.unwrap().containers.len(), 1);
    c.delete("a").await;
    c.after(45).await;
    assert!(c.pods().get_opt("a").await.unwrap().is_none());
    assert_eq!(daemon.state().commands, ["post", "pre"]);
}

#[tokio::test(start_paused = true)]
async fn container_that_outlives_its_sandbox_moves_to_a_new_one() {
    let c = Cluster::new().await;
    let daemon = Daemon::new(&c);
    let first = daemon.agent(&c).await;
    let ports = json!({"ports": [{"containerPort": 80, "hostPort": 8080, "protocol": "UDP"}]});
    let uid = c.start_pod("a", json!({}), ports).await;
    c.after(2).await;
    first.stop().await;
    let view = daemon.inner.view(&uid).await.unwrap();
    daemon.state().dead_sandbox = Some(view.sandboxes[0].id.clone());
    let _second = daemon.agent(&c).await;
    c.after(3).await;
    let view = daemon.inner.view(&uid).await.unwrap();
    assert_eq!(
        Vec::from_iter(view.sandboxes.iter().map(|s| s.ready)),
        [false, true]
    );
    assert_eq!(view.containers[0].state.exit().unwrap().code, 0);
    assert_eq!(view.containers[1].sandbox, view.sandboxes[1].id);
    assert_eq!(
        daemon.state().sandboxes[1].port_mappings,
        [PortMapping::new("UDP", 8080u16, 80u16)]
    );
}

#[tokio::test(start_paused = true)]
async fn pod_follows_its_handler_after_a_restart_without_its_runtime_class() {
    let c = Cluster::new().await;
    let daemon = Daemon::new(&c);
    let first = daemon.agent(&c).await;
    let classes = Api::<RuntimeClass>::all(c.admin.clone());
    let overhead = json!({"podFixed": {"cpu": "1"}});
    let class = json!({"metadata": {"name": "class"}, "handler": "plain", "overhead": overhead});
    c.create(classes.clone(), class).await;
    let spec = json!({"runtimeClassName": "class"});
    let uid = c
        .start_pod(
            "a",
            spec.clone(),
            json!({"resources": {"requests": {"cpu": "1"}}}),
        )
        .await;
    c.start_pod(
        "limited",
        spec,
        json!({"resources": {"limits": {"cpu": "1"}}}),
    )
    .await;
    c.after(2).await;
    assert!(c.outcome("limited").await.contains("limits.cpu"));
    first.stop().await;
    classes
        .delete("class", &DeleteParams::default())
        .await
        .unwrap();
    let view = daemon.inner.view(&uid).await.unwrap();
    daemon
        .inner
        .stop_sandbox(&view.sandboxes[0].id)
        .await
        .unwrap();
    let _second = daemon.agent(&c).await;
    c.after(3).await;
    let status = &c.pod_status("a").await["containerStatuses"][0];
    assert_eq!(status["restartCount"], 1);
    assert!(
        status["containerID"]
            .as_str()
            .unwrap()
            .starts_with("plain://")
    );
    assert!(
        !c.events().await.contains("Pulling"),
        "the handler has no image service"
    );
    let config = &daemon.state().sandboxes[1];
    assert_eq!(
        (&*config.runtime_handler, config.resources.cpu_shares),
        ("plain", Some(2048))
    );
}

#[tokio::test(start_paused = true)]
async fn drain_ends_a_pod_in_order_once_the_daemon_is_back() {
    for failing_reads in [2, 15] {
        let c = Cluster::new().await;
        let daemon = Daemon::new(&c);
        let kubelet = daemon.agent(&c).await;
        let hook = json!({"lifecycle": {"preStop": {"exec": {"command": ["pre"]}}}});
        let uid = c.start_pod("a", json!({}), hook).await;
        c.after(2).await;

        daemon.state().failing_reads = failing_reads;
        kubelet.drain(Duration::from_secs(30)).await;

        assert_eq!(daemon.state().commands, ["pre"]);
        let view = daemon.inner.view(&uid).await.unwrap();
        assert!(view.containers[0].state.exit().is_some());
    }
}
