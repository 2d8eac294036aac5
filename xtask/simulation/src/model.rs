//! The true state of the cluster, read from the store's change log and not through the API.

use crate::{
    lock,
    objects::{Object, Objects},
    safety::Safety,
    volumes::Volumes,
};
use futures::StreamExt;
use http::Method;
use luthier::{
    env::{Env, MonotonicTime, Task},
    store::{Event, EventKind, KeyRange, Store, WatchRequest},
};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
};

/// A loop without a delay sends about 250 requests a second over the simulated network.
const MAX_REPEATS_PER_SECOND: u32 = 100;

pub(crate) type SharedModel = Arc<Mutex<Model>>;

#[derive(Debug)]
pub(crate) struct Model {
    env: Env,
    traced: bool,
    follower: Option<Task<()>>,
    writes: u64,
    objects: Objects,
    /// The uid at each `resource/namespace/name`.
    uids: BTreeMap<String, String>,
    safety: Safety,
    volumes: Volumes,
    last_write: (MonotonicTime, String),
    /// The current virtual second, and how often each write request was sent in it.
    repeats: (u64, BTreeMap<String, u32>),
}

/// The part of the model that goes back in time with the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checkpoint {
    objects: Objects,
    uids: BTreeMap<String, String>,
    safety: Safety,
}

impl Model {
    /// Returns a model that follows `store` from now on.
    pub(crate) async fn follow(env: &Env, store: &dyn Store, traced: bool) -> SharedModel {
        let model = Arc::new(Mutex::new(Self {
            env: env.clone(),
            traced,
            follower: None,
            writes: 0,
            objects: Objects::default(),
            uids: BTreeMap::new(),
            safety: Safety::default(),
            volumes: Volumes::default(),
            last_write: (env.now(), String::new()),
            repeats: Default::default(),
        }));
        Self::watch(&model, store).await;
        model
    }

    /// Returns the state that belongs to the store's present content.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            objects: self.objects.clone(),
            uids: self.uids.clone(),
            safety: self.safety.clone(),
        }
    }

    /// Follows `store`, which has the content of `checkpoint`. The former store must be idle.
    pub(crate) async fn rewind(shared: &SharedModel, checkpoint: Checkpoint, store: &dyn Store) {
        Self::watch(shared, store).await;
        let mut model = lock(shared);
        model.objects = checkpoint.objects;
        model.uids = checkpoint.uids;
        model.safety.rewind(checkpoint.safety);
        model.volumes.note_replaced_store();
    }

    async fn watch(model: &SharedModel, store: &dyn Store) {
        let request = WatchRequest::new(KeyRange::prefix("/registry/"));
        let mut changes = store.watch(request).await.expect("the store is in memory");
        let shared = model.clone();
        let follow = async move {
            while let Some(Ok(changes)) = changes.next().await {
                let mut model = lock(&shared);
                changes.events.iter().for_each(|event| model.apply(event));
            }
            lock(&shared).fail("the model's watch of the store ended".to_owned());
        };

        let mut model = lock(model);
        let task = model.env.spawn("model", follow);
        if let Some(former) = model.follower.replace(task) {
            former.abort();
        }
    }

    pub(crate) fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    pub(crate) fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    pub(crate) fn collected(&self) -> u64 {
        self.safety.collected()
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.safety
            .violation()
            .or_else(|| self.volumes.check_data().err())
    }

    pub(crate) fn fail(&mut self, violation: String) {
        self.safety.fail(violation);
    }

    /// Returns the time and subject of the latest write or write request.
    pub(crate) fn last_write(&self) -> (MonotonicTime, &str) {
        (self.last_write.0, &self.last_write.1)
    }

    pub(crate) fn trace(&self, line: fmt::Arguments<'_>) {
        if self.traced {
            println!("{:9.3} {line}", self.env.now().0.as_secs_f64());
        }
    }

    /// Records that the user is about to delete an object.
    pub(crate) fn note_user_deletion(&mut self, uid: &str) {
        self.safety.note_user_deletion(uid);
    }

    /// Records that the garbage collector's deletion of an object succeeded.
    pub(crate) fn note_collected(&mut self, uid: String) {
        self.safety.note_collected(uid);
    }

    /// Forgets the retention policies that StatefulSets had before their present ones.
    pub(crate) fn settle_retention(&mut self) {
        self.safety.settle_retention(&self.objects);
    }

    /// Records a request, and returns the uid of the object at `path` if it is not terminating.
    pub(crate) fn note_request(
        &mut self,
        client: &str,
        method: &Method,
        path: &str,
    ) -> Option<String> {
        let is_heartbeat = path.contains("/leases")
            || client.starts_with("node") && path.starts_with("/api/v1/nodes/");
        if method.is_safe() || is_heartbeat {
            return None;
        }
        self.last_write = (self.env.now(), format!("{client}: {method} {path}"));
        self.trace(format_args!("  {}", self.last_write.1));
        // Creates of different objects have the same path.
        if method != Method::POST {
            self.count_repeat();
        }
        let [name, resource, namespace] = *path.rsplit('/').take(3).collect::<Vec<_>>() else {
            return None;
        };
        let uid = self.uids.get(&format!("{resource}/{namespace}/{name}"))?;
        (!self.objects.0[uid].is_terminating()).then(|| uid.clone())
    }

    /// Fails the history if the latest write request is being sent in a loop without a delay.
    fn count_repeat(&mut self) {
        let (at, request) = &self.last_write;
        if self.repeats.0 != at.0.as_secs() {
            self.repeats = (at.0.as_secs(), BTreeMap::new());
        }
        let count = self.repeats.1.entry(request.clone()).or_default();
        *count += 1;
        if *count == MAX_REPEATS_PER_SECOND {
            let violation = format!("{request} was sent {count} times in one second");
            self.fail(violation);
        }
    }

    fn apply(&mut self, event: &Event) {
        self.writes += 1;
        // Keys are /registry/GROUP/RESOURCE/[NAMESPACE/]NAME.
        let key = String::from_utf8_lossy(&event.kv.key);
        let Some(key) = key.splitn(4, '/').nth(3) else {
            return;
        };
        if key.starts_with("leases/") || key.starts_with("events/") {
            return;
        }
        let new = match event.kind {
            EventKind::Delete => None,
            EventKind::Put => serde_json::from_slice::<Object>(&event.kv.value).ok(),
        };
        let old_uid = match &new {
            Some(new) => self.uids.insert(key.to_owned(), new.metadata.uid.clone()),
            None => self.uids.remove(key),
        };
        let old = old_uid.and_then(|uid| self.objects.0.remove(&uid));
        if let Some(new) = &new {
            self.objects.0.insert(new.metadata.uid.clone(), new.clone());
        }
        if !key.starts_with("nodes/") {
            self.last_write = (self.env.now(), format!("a change of {key}"));
        }
        self.trace_change(old.as_ref(), new.as_ref());
        let was_safe = self.safety.violation().is_none();
        (self.safety).check(&self.objects, old.as_ref(), new.as_ref());
        if let Err(violation) = self
            .volumes
            .check(&self.objects, old.as_ref(), new.as_ref())
        {
            self.fail(violation);
        }
        if was_safe && let Some(violation) = self.safety.violation() {
            self.trace(format_args!("VIOLATION {violation}"));
        }
    }

    fn trace_change(&self, old: Option<&Object>, new: Option<&Object>) {
        match (old, new) {
            _ if !self.traced => {}
            (_, Some(new)) => {
                let references = new.metadata.owner_references.iter();
                let owners: Vec<_> = references.map(|r| format!("{:.6}", r.uid)).collect();
                self.trace(format_args!(
                    "{} {new} owners={owners:?} finalizers={:?} terminating={} {}",
                    if old.is_some() { "update" } else { "create" },
                    new.metadata.finalizers,
                    new.is_terminating(),
                    new.status["phase"].as_str().unwrap_or_default(),
                ));
            }
            (Some(old), None) => self.trace(format_args!("delete {old}")),
            (None, None) => {}
        }
    }
}
