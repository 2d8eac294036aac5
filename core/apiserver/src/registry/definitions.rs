//! The lifecycle of stored CustomResourceDefinitions: accepts their names, and deletes their
//! objects before a definition is removed.

use super::{
    Call,
    create::metadata,
    options::DeleteOptions,
    update::{Change, Updated},
};
use crate::{
    Identity,
    cache::{self, Scope, Watcher},
    custom,
    http::Format,
    request::{Info, Query, Request},
    server::Server,
    status::{Result, Status},
    tree::{Tree, Value},
};
use async_trait::async_trait;
use http::{HeaderMap, HeaderValue, header};
use std::{borrow::Cow, sync::Arc, time::Duration};

const DEFINITIONS: (&str, &str, &str) = ("apiextensions.k8s.io", "v1", "customresourcedefinitions");
/// The finalizer that keeps a definition until its objects are gone.
const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The delay before objects that wait for other finalizers are checked again.
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// Reconciles all definitions for as long as it is polled.
pub(crate) async fn reconcile(server: Arc<Server>) {
    let (env, subject) = (&server.env, "updating CustomResourceDefinitions");
    let check = env.check("definitions", subject, luthier_env::Impact::Advisory);
    loop {
        let done = reconcile_once(&server).await;
        match &done {
            Ok(_) => check.passed(),
            Err(error) => check.failed(error),
        }
        match done {
            Ok(true) => server.redefined.notified().await,
            _ => env.sleep(RECHECK_DELAY).await,
        }
    }
}

/// Reconciles once, and returns whether nothing is left to do. A definition that cannot be written
/// does not block the others.
async fn reconcile_once(server: &Arc<Server>) -> Result<bool> {
    let entries = server.definitions.entries();
    let mut all: Vec<Cow<'_, Tree>> = entries
        .values()
        .map(|e| Cow::Borrowed(&e.summary))
        .collect();
    let (mut done, mut failed) = (true, None);
    for (i, (name, entry)) in entries.iter().enumerate() {
        if entry.is_terminating() {
            match end(server, name, entry).await {
                Ok(ended) => done &= ended,
                Err(error) => failed = Some(error),
            }
            continue;
        }
        let names = custom::accepted(&entry.summary, all.iter().map(|tree| &**tree));
        if names.write(&mut entry.summary.clone(), "") {
            let change = Accept(names, entry);
            match write(server, DEFINITIONS, name, "status", &change).await {
                Ok(updated) => all[i] = Cow::Owned(updated.object),
                Err(error) if error.code == 404 => {}
                Err(error) => failed = Some(error),
            }
        }
    }
    match failed {
        Some(error) => Err(error),
        None => Ok(done),
    }
}

/// Finds the revision at which the definition of a custom kind is deleted or gets another spec.
/// A watch must end there, because it converts and prunes by the kind that it started with.
#[derive(Debug)]
pub(super) struct Redefinition {
    watcher: Watcher,
    revision: Option<u64>,
}

impl Redefinition {
    /// Starts to follow the definition of `call`'s kind; `None` for a built-in kind.
    pub(super) fn of(call: &Call) -> Option<Self> {
        call.kind.custom.then(|| {
            let resource = format!("{}/{}", DEFINITIONS.0, DEFINITIONS.2);
            let scope = Scope::Object(call.kind.qualified().into());
            Self {
                watcher: call.server.cache.watch_from_now(&resource, scope).1,
                revision: None,
            }
        })
    }

    /// Returns the revision, once the cache has reached it; 0 if the changes were missed.
    pub(super) fn revision(&mut self) -> Option<u64> {
        if self.revision.is_none() {
            self.revision = match self.watcher.take(usize::MAX) {
                Ok((changes, _)) => changes
                    .iter()
                    .find(|change| !keeps_spec(change))
                    .map(|change| change.revision),
                Err(_) => Some(0),
            };
        }
        self.revision
    }

    /// Waits until the definition may have changed.
    pub(super) async fn wait(&self) {
        self.watcher.wait().await;
    }
}

fn keeps_spec(change: &cache::Change) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else {
        return false;
    };
    let (old, new) = (old.tree(), new.tree());
    let specs = old.path(&["spec"]).zip(new.path(&["spec"]));
    specs.is_some_and(|(before, after)| old.equal(before, &new, after))
}

/// Marks a definition that is to be deleted.
pub(super) fn mark(definition: &mut Tree, now: &str) {
    let root = definition.root();
    let at = metadata(definition);
    definition.set(at, "deletionTimestamp", now);
    let finalizers = definition.array_at(at, "finalizers");
    let has = |one| definition.str(one).as_deref() == Some(FINALIZER);
    if !definition.items(finalizers).any(has) {
        definition.push(finalizers, FINALIZER);
    }
    let status = definition.object_at(root, "status");
    let conditions = definition.array_at(status, "conditions");
    let condition = definition.push(conditions, Value::Object);
    for (name, value) in [
        ("type", "Terminating"),
        ("status", "True"),
        ("lastTransitionTime", now),
        ("reason", "InstanceDeletionPending"),
        ("message", "its resources are deleted first"),
    ] {
        definition.set(condition, name, value);
    }
}

/// Deletes the objects of a definition, and removes its finalizer when none is left. Returns
/// whether it removed the finalizer.
async fn end(server: &Arc<Server>, name: &str, entry: &custom::Entry) -> Result<bool> {
    let view = server.view();
    let owned = entry.owned_kind();
    let owned = owned.map(|kind| (kind, view.resource(&kind.group, &kind.plural)));
    let Some((kind, objects)) = owned.filter(|(_, objects)| !objects.is_empty()) else {
        // Written through the status, so that invalid versions cannot block the deletion.
        return match write(server, DEFINITIONS, name, "status", &Release).await {
            Err(error) if error.code != 404 => Err(error),
            _ => Ok(true),
        };
    };
    for object in objects.iter() {
        let info = Info {
            verb: "delete".into(),
            namespace: object.namespace().into(),
            name: object.name().into(),
            ..info(kind)
        };
        let call = call(server, kind.clone(), info);
        let options = DeleteOptions::default();
        match call.delete_one(object.name(), &options).await {
            Err(error) if error.code != 404 => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

/// Changes an object as the server itself.
pub(super) async fn write(
    server: &Arc<Server>,
    (group, version, plural): (&str, &str, &str),
    name: &str,
    subresource: &str,
    change: &dyn Change,
) -> Result<Updated> {
    let kinds = server.kinds();
    let kind = kinds.resource(group, version, plural);
    let kind = kind.ok_or_else(Status::no_such_resource)?;
    let info = Info {
        verb: "update".into(),
        subresource: subresource.into(),
        name: name.into(),
        ..info(kind)
    };
    call(server, kind.clone(), info).update(change).await
}

pub(super) fn info(kind: &crate::kinds::Kind) -> Info {
    Info {
        is_resource: true,
        group: kind.group.to_string(),
        version: kind.version.to_string(),
        resource: kind.plural.to_string(),
        ..Info::default()
    }
}

pub(super) fn call(server: &Arc<Server>, kind: Arc<crate::kinds::Kind>, info: Info) -> Call {
    let identity = Identity::new("system:apiserver").group("system:masters");
    let agent = HeaderValue::from_static("kube-apiserver");
    let headers = HeaderMap::from_iter([(header::USER_AGENT, agent)]);
    let request = Request::new(identity, info, Query::default(), headers);
    Call::new(server.clone(), request, kind, Format::default())
}

/// The change that records the accepted names of an entry.
struct Accept<'a>(custom::Names, &'a custom::Entry);

#[async_trait]
impl Change for Accept<'_> {
    async fn apply(&self, call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let mut new = old.cloned().unwrap_or_else(Tree::object);
        // Names that changed meanwhile were not compared with the others; the next round does that.
        let (seen, path) = (&self.1.summary, ["spec", "names"]);
        let names = new.path(&path).zip(seen.path(&path));
        if names.is_some_and(|(now, before)| new.equal(now, seen, before)) {
            self.0.write(&mut new, &call.server.time());
        }
        Ok(new)
    }
}

struct Release;

#[async_trait]
impl Change for Release {
    async fn apply(&self, _call: &Call, old: Option<&Tree>) -> Result<Tree> {
        let mut new = old.cloned().unwrap_or_else(Tree::object);
        let at = metadata(&mut new);
        let finalizers = new.array_at(at, "finalizers");
        new.retain(finalizers, |tree, one| {
            tree.str(one).as_deref() != Some(FINALIZER)
        });
        Ok(new)
    }
}
