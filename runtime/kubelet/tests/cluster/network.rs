//! The readiness of a node whose network plugin fails.

use super::*;

/// A network plugin that only reports a status, which the test controls.
#[derive(Debug, Default)]
struct StatusOnlyPlugin(AtomicBool);

#[async_trait::async_trait]
impl NetworkPlugin for StatusOnlyPlugin {
    fn capabilities(&self) -> luthier_net::Capabilities {
        luthier_net::Capabilities::default()
    }

    async fn status(&self) -> luthier_net::Result<()> {
        let off = luthier_net::ErrorKind::NotReady("switched off".into());
        if self.0.load(SeqCst) {
            Ok(())
        } else {
            Err(luthier_net::Error::new(off, "status", "pods"))
        }
    }

    async fn attach(&self, request: &AttachRequest) -> luthier_net::Result<Attachment> {
        Ok(Attachment::new(request.key.clone(), Vec::new()))
    }

    async fn check(&self, _: &Attachment) -> luthier_net::Result<()> {
        Ok(())
    }

    async fn detach(
        &self,
        _: &AttachKey,
        _: Option<&AttachTarget>,
        _: Option<&Attachment>,
    ) -> luthier_net::Result<()> {
        Ok(())
    }

    async fn gc(&self, _: &BTreeSet<AttachKey>) -> luthier_net::Result<Vec<AttachKey>> {
        Ok(Vec::new())
    }
}

#[tokio::test(start_paused = true)]
async fn ready_condition_follows_the_network_plugin_promptly() {
    let c = Cluster::new().await;
    let plugin = Arc::new(StatusOnlyPlugin::default());
    let runtime = Simulated::new(c.env.clone()).with_network(NetworkOwner::Agent);
    let kubelet = c.node_with("n1", runtime).network(plugin.clone());
    let _kubelet = kubelet.start().await.unwrap();
    let nodes = Api::<Node>::all(c.admin.clone());
    for (ready, within_millis) in [(false, 20), (true, 10), (false, 1100), (true, 200)] {
        plugin.0.store(ready, SeqCst);
        c.env.sleep(Duration::from_millis(within_millis)).await;
        let status = nodes.get("n1").await.unwrap().status.unwrap();
        let mut conditions = status.conditions.into_iter().flatten();
        let condition = conditions.find(|c| c.type_ == "Ready").unwrap();
        assert_eq!(condition.status == "True", ready, "{within_millis} ms");
        assert_eq!(condition.message.unwrap().contains("switched off"), !ready);
    }
}

#[tokio::test(start_paused = true)]
async fn restarted_node_stays_ready_unless_its_network_plugin_fails_to_start() {
    let c = Cluster::new().await;
    let nodes = Api::<Node>::all(c.admin.clone());
    for (start_seconds, expected) in [(0, "True"), (1, "True"), (60, "False")] {
        let plugin = Arc::new(StatusOnlyPlugin::default());
        plugin.0.store(start_seconds == 0, SeqCst);
        let runtime = Simulated::new(c.env.clone()).with_network(NetworkOwner::Agent);
        let kubelet = c.node_with("n1", runtime).network(plugin.clone());
        let env = c.env.clone();
        let _start = c.env.spawn("plugin", async move {
            env.sleep(Duration::from_secs(start_seconds)).await;
            plugin.0.store(true, SeqCst);
        });
        kubelet.start().await.unwrap().stop().await;
        let status = nodes.get("n1").await.unwrap().status.unwrap();
        let mut conditions = status.conditions.into_iter().flatten();
        let condition = conditions.find(|c| c.type_ == "Ready").unwrap();
        assert_eq!(condition.status, expected, "{start_seconds} s");
    }
}
