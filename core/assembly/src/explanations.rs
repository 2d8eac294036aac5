//! The computed `PodExplanation` resource.

use kube::Client;
use luthier_apiserver::{Computed, Identity};
use luthier_env::Env;
use luthier_macros::async_impl;
use luthier_sched_kube::{ClusterSnapshot, PodExplanation, Profiles};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The provider of [`PodExplanation`]s. It reads the API rather than the running scheduler, so
/// every server can respond, not only the leader.
#[derive(Debug)]
pub(crate) struct Explanations {
    env: Env,
    profiles: Profiles,
    /// Allows one request at a time, because each takes a snapshot of the cluster.
    permits: Arc<Semaphore>,
}

impl Explanations {
    pub(crate) fn new(env: Env, profiles: Profiles) -> Self {
        Self {
            env,
            profiles,
            permits: Arc::new(Semaphore::new(1)),
        }
    }
}

#[async_impl]
impl Computed for Explanations {
    fn definition(&self) -> &str {
        PodExplanation::DEFINITION
    }

    fn reader(&self) -> Identity {
        Identity::new("system:kube-scheduler").component()
    }

    async fn get(
        &self,
        client: Client,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, String> {
        let permit = self.permits.clone().acquire_owned().await;
        let snapshot = ClusterSnapshot::take_for(&client, namespace, name).await;
        let Some(snapshot) = snapshot.map_err(|e| e.to_string())? else {
            return Ok(None);
        };
        let (profiles, namespace, name) =
            (self.profiles.clone(), namespace.to_owned(), name.to_owned());
        let explain = move || {
            // The thread outlives a request that times out.
            let _permit = permit;
            PodExplanation::of(&snapshot, &profiles, &namespace, &name).map(|e| json!(e))
        };
        self.env.blocking(explain).await.map_err(|e| e.to_string())
    }
}
