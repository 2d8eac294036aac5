//! The user, who creates, changes and deletes objects at random.

use crate::{
    lock, manifests, model::SharedModel, objects::Object, random::pick, volumes::directory,
};
use http::{Method, Request, header::CONTENT_TYPE};
use kube::Client;
use luthier::env::{Env, MonotonicTime, Rng};
use serde_json::{Value, json};
use std::time::Duration;

/// The namespace that the user deletes and creates again. Most objects are in `default`.
const SECOND_NAMESPACE: &str = "other";
const WORKLOADS: [&str; 4] = ["DaemonSet", "Deployment", "Job", "StatefulSet"];
const PROPAGATION_POLICIES: [&str; 3] = ["Background", "Foreground", "Orphan"];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct User {
    env: Env,
    rng: Rng,
    client: Client,
    model: SharedModel,
}

impl User {
    pub(crate) fn new(env: &Env, client: Client, model: SharedModel) -> Self {
        Self {
            env: env.clone(),
            rng: env.rng("user"),
            client,
            model,
        }
    }

    /// Lets the cluster start, and creates the first objects.
    pub(crate) async fn prepare(&mut self) {
        self.env.sleep(Duration::from_secs(2)).await;
        self.create_namespace().await;
        self.create_named("StatefulSet", "default", "db-0").await;
        for _ in 0..2 {
            self.create().await;
        }
    }

    /// Acts until `end`, and returns the number of actions.
    pub(crate) async fn act_until(&mut self, end: MonotonicTime) -> u64 {
        let mut count = 0;
        while self.env.now() < end {
            match self.rng.below(20) {
                0..=5 => self.create().await,
                6..=10 => self.update().await,
                11..=13 => self.delete(false).await,
                14..=15 => self.delete(true).await,
                16 => self.change_owners().await,
                17..=18 => self.disturb_pod().await,
                _ => self.delete_or_create_namespace().await,
            }
            if self.rng.below(3) == 0 {
                self.disturb_volume().await;
                count += 1;
            }
            count += 1;
            self.provision_volumes().await;
            // Short gaps make actions race with the controllers.
            let max_gap_millis = *pick(&mut self.rng, &[10, 500, 8_000, 12_000]);
            let gap = Duration::from_millis(self.rng.below(max_gap_millis));
            self.env.sleep(gap).await;
        }
        count
    }

    /// Deletes every object that the user created, each with a random propagation policy.
    pub(crate) async fn delete_everything(&mut self) {
        for object in self.select(is_created_by_user) {
            self.delete_object(&object).await;
        }
    }

    /// Creates a volume for each claim without a class that has none.
    pub(crate) async fn provision_volumes(&mut self) {
        let volumes = self.select(|o| o.kind == "PersistentVolume");
        for claim in
            self.select(|o| o.kind == "PersistentVolumeClaim" && o.spec["storageClassName"] == "")
        {
            if !volumes
                .iter()
                .any(|v| v.metadata.name == claim.metadata.uid)
            {
                let path = manifests::collection("PersistentVolume", "");
                let volume = manifests::volume_for(&claim);
                self.send(Method::POST, &path, volume).await;
            }
        }
    }

    async fn create(&mut self) {
        let (kind, prefix, names) = *pick(&mut self.rng, &manifests::CREATED);
        let name = format!("{prefix}-{}", self.rng.below(names));
        let in_second = self.rng.below(if kind == "ConfigMap" { 3 } else { 8 }) == 0;
        let namespace = if in_second {
            SECOND_NAMESPACE
        } else {
            "default"
        };
        self.create_named(kind, namespace, &name).await;
    }

    async fn create_named(&mut self, kind: &str, namespace: &str, name: &str) {
        let mut object = manifests::new_object(&mut self.rng, kind, name);
        if kind == "ConfigMap" || self.rng.below(6) == 0 {
            object["metadata"]["ownerReferences"] = self.owner_references();
        }
        let path = manifests::collection(kind, namespace);
        self.send(Method::POST, &path, object).await;
    }

    /// Returns up to two references. An owner may be in another namespace, as in a copied manifest.
    fn owner_references(&mut self) -> Value {
        let mut references: Vec<Value> = vec![];
        for _ in 0..*pick(&mut self.rng, &[0, 1, 1, 1, 2]) {
            if let Some(owner) = self.choose(|o| is_created_by_user(o) || o.kind == "ReplicaSet")
                && references.iter().all(|r| r["uid"] != owner.metadata.uid)
            {
                references.push(manifests::owner_reference(&mut self.rng, &owner));
            }
        }
        Value::Array(references)
    }

    async fn update(&mut self) {
        if let Some(object) = self.choose(|o| WORKLOADS.contains(&&*o.kind)) {
            let patch = manifests::update(&mut self.rng, &object);
            self.patch(&object, patch).await;
        }
    }

    async fn change_owners(&mut self) {
        if let Some(object) = self.choose(|o| o.kind == "ConfigMap" && is_created_by_user(o)) {
            let patch = json!({ "metadata": { "ownerReferences": self.owner_references() } });
            self.patch(&object, patch).await;
        }
    }

    async fn delete(&mut self, create_again: bool) {
        let deletable = |o: &Object| is_created_by_user(o) || o.kind == "ReplicaSet";
        let Some(object) = self.choose(deletable) else {
            return;
        };
        self.delete_object(&object).await;
        if create_again && is_created_by_user(&object) {
            let max_delay_millis = *pick(&mut self.rng, &[1, 20, 2_000]);
            let delay = Duration::from_millis(self.rng.below(max_delay_millis));
            self.env.sleep(delay).await;
            let (namespace, name) = (&object.metadata.namespace, &object.metadata.name);
            self.create_named(&object.kind, namespace, name).await;
        }
    }

    /// Deletes a pod, or takes it from its controller by removing its labels.
    async fn disturb_pod(&mut self) {
        let Some(pod) = self.choose(Object::is_active_pod) else {
            return;
        };
        // A released pod of a StatefulSet would keep its name taken for good.
        if self.rng.below(3) == 0 && !pod.metadata.name.starts_with("db") {
            let patch = json!({ "metadata": { "labels": null } });
            return self.patch(&pod, patch).await;
        }
        self.delete_object(&pod).await;
    }

    /// Deletes a local volume, changes its reclaim policy, or forges a task for it.
    async fn disturb_volume(&mut self) {
        let Some(volume) = self.choose(|o| directory(o).is_some()) else {
            return;
        };
        match self.rng.below(8) {
            0 => self.delete_object(&volume).await,
            1..=2 => {
                let policy = pick(&mut self.rng, &["Retain", "Delete"]);
                let patch = json!({ "spec": { "persistentVolumeReclaimPolicy": policy } });
                self.patch(&volume, patch).await;
            }
            _ => self.forge_task(&volume).await,
        }
    }

    /// Admission lets an administrator do this, so only the node's own check protects the data.
    async fn forge_task(&mut self, volume: &Object) {
        if let Some(path) = directory(volume)
            && let Some(disk) = path.parent()
            && let Some(node) =
                self.choose(|o| o.kind == "Node" && disk.ends_with(&o.metadata.name))
        {
            let patch = manifests::forged_task(&mut self.rng, &volume.metadata.name, path);
            self.patch(&node, patch).await;
        }
    }

    async fn delete_or_create_namespace(&mut self) {
        match self.choose(|o| o.kind == "Namespace" && o.metadata.name == SECOND_NAMESPACE) {
            Some(namespace) if self.rng.below(2) == 0 => self.delete_object(&namespace).await,
            Some(_) => {}
            None => self.create_namespace().await,
        }
    }

    async fn create_namespace(&mut self) {
        let namespace = json!({ "metadata": { "name": SECOND_NAMESPACE } });
        let path = manifests::collection("Namespace", "");
        self.send(Method::POST, &path, namespace).await;
    }

    async fn delete_object(&mut self, object: &Object) {
        let options = json!({
            "propagationPolicy": pick(&mut self.rng, &PROPAGATION_POLICIES),
            "preconditions": { "uid": object.metadata.uid },
        });
        lock(&self.model).note_user_deletion(&object.metadata.uid);
        self.send(Method::DELETE, &path_of(object), options).await;
    }

    async fn patch(&mut self, object: &Object, patch: Value) {
        self.send(Method::PATCH, &path_of(object), patch).await;
    }

    /// Sends one request. Conflicts and faults are part of a history, but a malformed request is
    /// not.
    async fn send(&mut self, method: Method, path: &str, body: Value) {
        lock(&self.model).trace(format_args!("USER {method} {path} {body}"));
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = Request::builder().method(method).uri(path);
        let request = request.header(CONTENT_TYPE, content_type);
        let request = request.body(body.to_string().into_bytes());
        let response = self
            .client
            .request_text(request.expect("the path is valid"));
        if let Ok(Err(kube::Error::Api(status))) = self.env.timeout(REQUEST_TIMEOUT, response).await
            && matches!(status.code, 400 | 415 | 422)
        {
            lock(&self.model).fail(format!("{path} was rejected: {}", status.message));
        }
    }

    fn select(&self, filter: impl Fn(&Object) -> bool) -> Vec<Object> {
        let model = lock(&self.model);
        let living = model.objects().iter().filter(|o| !o.is_terminating());
        living.filter(|o| filter(o)).cloned().collect()
    }

    fn choose(&mut self, filter: impl Fn(&Object) -> bool) -> Option<Object> {
        let candidates = self.select(filter);
        (!candidates.is_empty()).then(|| pick(&mut self.rng, &candidates).clone())
    }
}

fn is_created_by_user(object: &Object) -> bool {
    let mut created = manifests::CREATED.iter();
    created
        .any(|(kind, prefix, _)| object.kind == *kind && object.metadata.name.starts_with(prefix))
}

fn path_of(object: &Object) -> String {
    let collection = manifests::collection(&object.kind, &object.metadata.namespace);
    format!("{collection}/{}", object.metadata.name)
}
