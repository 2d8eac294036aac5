use async_trait::async_trait;
use kube::Client;
use luthier_apiserver::{Computed, Identity};
use luthier_env::Env;
use luthier_sched_kube::{Picture, PodExplanation, Profiles};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

/// Serves [`PodExplanation`]s. It reads the API and not the running scheduler, so every master answers, elected or not.
#[derive(Debug)]
pub(crate) struct Explanations {
    env: Env,
    profiles: Profiles,
    /// Each takes a copy of the cluster: one at a time.
    turn: Semaphore,
}

impl Explanations {
    pub(crate) fn new(env: Env, profiles: Profiles) -> Self {
        Self {
            env,
            profiles,
            turn: Semaphore::new(1),
        }
    }
}

#[async_trait]
impl Computed for Explanations {
    fn definition(&self) -> &str {
        PodExplanation::DEFINITION
    }

    fn reader(&self) -> Identity {
        Identity::new("system:kube-scheduler")
    }

    async fn get(
        &self,
        client: Client,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, String> {
        let _turn = self.turn.acquire().await;
        let picture = Picture::take_for(&client, namespace, name).await;
        let Some(picture) = picture.map_err(|e| e.to_string())? else {
            return Ok(None);
        };
        let (profiles, namespace, name) =
            (self.profiles.clone(), namespace.to_owned(), name.to_owned());
        let explain =
            move || PodExplanation::of(&picture, &profiles, &namespace, &name).map(|e| json!(e));
        self.env.blocking(explain).await.map_err(|e| e.to_string())
    }
}
