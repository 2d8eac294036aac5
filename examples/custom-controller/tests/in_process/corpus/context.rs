//! The API calls that the operators share.
//!
//! All objects are dynamic, so kube's generic code is compiled once and not for every kind.

use super::bug::Bug;
use futures::{FutureExt, StreamExt, TryFutureExt};
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch};
use kube::api::{PatchParams, Preconditions};
use kube::runtime::{Controller, controller::Action, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use luthier::operator::{
    Env,
    testing::{Result, secs},
};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

pub(super) const FINALIZER: &str = "example.luthier.dev/cleanup";

/// The custom object. Each operator has its own schema for the spec.
pub(super) type App = DynamicObject;

/// A service outside the cluster, which keeps a value for the UID of each `App`.
pub(super) type Cloud = Arc<Mutex<BTreeMap<String, Value>>>;

/// The surroundings of one instance of an operator.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) name: &'static str,
    pub(super) env: Env,
    pub(super) client: Client,
    pub(super) cloud: Cloud,
    pub(super) bug: Option<Bug>,
}

impl Context {
    pub(super) fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub(super) fn apps(&self) -> Api<App> {
        Api::default_namespaced_with(self.client.clone(), &app_resource())
    }

    pub(super) fn api<K: Resource<DynamicType = ()>>(&self) -> Api<DynamicObject> {
        Api::default_namespaced_with(self.client.clone(), &resource::<K>())
    }

    /// Returns a controller that watches `App`s and their children of the `owned` kinds.
    pub(super) fn controller(
        &self,
        config: watcher::Config,
        owned: &[ApiResource],
    ) -> Controller<App> {
        let mut controller = Controller::new_with(self.apps(), config, app_resource());
        for kind in owned {
            let children = Api::<DynamicObject>::default_namespaced_with(self.client.clone(), kind);
            controller = controller.owns_with(children, kind.clone(), Default::default());
        }
        controller
    }

    /// Runs `controller`, which retries a failed reconcile after five seconds.
    pub(super) async fn run<F>(
        self,
        controller: Controller<App>,
        reconcile: fn(Arc<App>, Arc<Self>) -> F,
    ) where
        F: Future<Output = Result<Action>> + Send + 'static,
    {
        let reconcile: Box<dyn Fn(_, _) -> _ + Send> =
            Box::new(move |app, cx| reconcile(app, cx).map_err(io::Error::other).boxed());
        controller
            .run(reconcile, retry, Arc::new(self))
            .count()
            .await;
    }

    /// Returns whether the cached `app` has the UID and generation of the stored one.
    pub(super) async fn is_current(&self, app: &App) -> kube::Result<bool> {
        let identity = |app: &App| (app.uid(), app.metadata.generation);
        let stored = self.apps().get_opt(&app.name_any()).await?;
        Ok(stored.is_some_and(|stored| identity(&stored) == identity(app)))
    }

    /// Adds `observedGeneration` to `status`, and writes it if it differs from the cached one.
    pub(super) async fn report(&self, app: &App, mut status: Value) -> kube::Result<Action> {
        status["observedGeneration"] = json!(app.metadata.generation);
        if app.data["status"] != status {
            let patch = Patch::Merge(json!({ "metadata": { "uid": app.uid() }, "status": status }));
            self.apps()
                .patch_status(&app.name_any(), &Default::default(), &patch)
                .await?;
        }
        Ok(Action::await_change())
    }
}

fn retry(_: Arc<App>, _: &io::Error, _: Arc<Context>) -> Action {
    Action::requeue(secs(5))
}

/// Returns the settings of a watcher that accepts a list of any age, as client-go's informers do.
pub(super) fn accepting_stale_lists() -> watcher::Config {
    let mut config = watcher::Config::default().any_semantic();
    // kube leaves the version 0 out of a request for a page.
    config.page_size = None;
    config
}

pub(super) fn app_resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("example.luthier.dev", "v1", "App"))
}

pub(super) fn resource<K: Resource<DynamicType = ()>>() -> ApiResource {
    ApiResource::erase::<K>(&())
}

/// Returns an object that `app` owns, named after it with `suffix`.
pub(super) fn child<K: Resource<DynamicType = ()>>(
    app: &App,
    suffix: &str,
    body: Value,
) -> DynamicObject {
    let name = format!("{}-{suffix}", app.name_any());
    let mut child = DynamicObject::new(&name, &resource::<K>()).data(body);
    child
        .owner_references_mut()
        .extend(app.controller_owner_ref(&app_resource()));
    child
}

pub(super) fn owns(app: &App, child: &DynamicObject) -> bool {
    child
        .owner_references()
        .iter()
        .any(|owner| Some(&owner.uid) == app.metadata.uid.as_ref())
}

pub(super) fn is_terminating(object: &DynamicObject) -> bool {
    object.metadata.deletion_timestamp.is_some()
}

pub(super) async fn apply(api: &Api<DynamicObject>, object: &DynamicObject) -> kube::Result<()> {
    let params = PatchParams::apply("operator").force();
    api.patch(&object.name_any(), &params, &Patch::Apply(object))
        .await
        .map(drop)
}

/// Deletes `object` if it still exists, and never a later one with its name.
pub(super) async fn delete(api: &Api<DynamicObject>, object: &DynamicObject) -> kube::Result<()> {
    if is_terminating(object) {
        return Ok(());
    }
    let params = DeleteParams::background().preconditions(Preconditions {
        uid: object.uid(),
        resource_version: None,
    });
    match api.delete(&object.name_any(), &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        deleted => deleted.map(drop),
    }
}
