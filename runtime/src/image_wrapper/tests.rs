//! Tests of [`ImageWrapper`] over the simulated runtime.

use crate::{
    Auth, ContainerConfig, ContainerRuntime, ImageService, ImageWrapper, PullRequest, Result,
    Router, SandboxConfig, Simulated, wrap_images,
};
use luthier_env::Env;
use std::sync::{Arc, Mutex};

#[derive(Debug)]
struct Renamed(Arc<dyn ImageService>, fn(&str) -> String);

impl ImageWrapper for Renamed {
    fn inner(&self) -> &dyn ImageService {
        &*self.0
    }

    fn rename(&self, image: &str) -> String {
        (self.1)(image)
    }
}

#[derive(Debug)]
struct Recording(Arc<dyn ImageService>, Arc<Mutex<Vec<PullRequest>>>);

#[async_trait::async_trait]
impl ImageWrapper for Recording {
    fn inner(&self) -> &dyn ImageService {
        &*self.0
    }

    async fn pull(&self, request: &PullRequest) -> Result<String> {
        self.1.lock().unwrap().push(request.clone());
        self.0.pull(request).await
    }
}

fn simulated() -> Simulated {
    Simulated::new(Env::simulated(1))
}

fn mirrored(inner: Arc<dyn ImageService>) -> Renamed {
    Renamed(inner, |image| format!("mirror.example/{image}"))
}

#[tokio::test(start_paused = true)]
async fn renamed_image_is_found_by_name_and_by_id_and_runs() {
    let runtime = wrap_images(simulated(), mirrored).unwrap();
    let images = runtime.handler("").unwrap().images.unwrap();

    let id = images.pull(&PullRequest::new("web")).await.unwrap();
    assert_eq!(id, "mirror.example/web");
    for name in ["web", id.as_str()] {
        assert_eq!(images.status(name).await.unwrap().unwrap().id, id);
    }

    let sandbox = SandboxConfig::new("uid", 0u32);
    let sandbox = runtime.create_sandbox(&sandbox).await.unwrap();
    let config = ContainerConfig::new("main", "web").with_image_id(id.clone());
    runtime.create(&sandbox.id, &config).await.unwrap();
    let pod = runtime.view("uid").await.unwrap();
    assert_eq!(pod.containers[0].image, "web");
    assert_eq!(pod.containers[0].image_id, id);

    images.remove(&id).await.unwrap();
    assert!(images.list().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn credentials_follow_a_new_tag_and_not_a_new_registry() {
    let pulls = Arc::new(Mutex::new(Vec::new()));
    let recorded = wrap_images(simulated(), |inner| Recording(inner, pulls.clone())).unwrap();
    let retagged = |inner| Renamed(inner, |image| image.replace(":1", ":2"));
    let request = PullRequest::new("private.example/web:1").with_auth(Auth::Bearer("t".into()));

    for runtime in [
        wrap_images(recorded.clone(), retagged).unwrap(),
        wrap_images(recorded, mirrored).unwrap(),
    ] {
        runtime.images().unwrap().pull(&request).await.unwrap();
    }

    let pulls = pulls.lock().unwrap();
    let with_auth = Vec::from_iter(pulls.iter().map(|pull| pull.auth.is_some()));
    assert_eq!(with_auth, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn handler_that_would_bypass_the_wrapper_is_absent() {
    let router = Router::new(simulated()).with_handler("other", simulated());

    let runtime = wrap_images(router.unwrap(), mirrored).unwrap();

    assert!(runtime.handler("").is_some());
    assert!(runtime.handler("other").is_none());
}
