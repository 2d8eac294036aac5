//! The lifecycle of stored CustomResourceDefinitions: accepts their names, and deletes their
//! objects before a definition is removed.
//!
//! Sources: `k8s.io/apiextensions-apiserver/pkg/controller/establish` and
//! `k8s.io/apiextensions-apiserver/pkg/controller/finalizer`.

use super::{
    GROUP, PLURAL,
    catalog::{Definitions, Entry},
    conditions::{self, TERMINATING},
    json::Json,
    reserved, strategy, version,
};
use crate::{
    extend::Context,
    offload::{self, Pool},
    registry::{Call, metadata},
    request::{DeleteOptions, Info},
    storage::Object,
};
use luthier_env::Impact;
use luthier_object::{
    status::{Result, Status},
    tree::Tree,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The finalizer that keeps a definition until its objects are gone.
const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The delay after a failure, and before objects that wait for finalizers are checked again.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// The objects that are deleted before other definitions get their turn.
const MAX_DELETIONS_PER_TURN: usize = 500;

/// The time at which a definition is reconciled again.
enum Next {
    OnChange,
    Now,
    Later,
}

/// Reconciles changed definitions for as long as it is polled. One that fails blocks no other.
pub(super) async fn run(cx: Arc<Context>, definitions: Arc<Definitions>) {
    let check = cx.env.check(
        "definitions",
        "updating CustomResourceDefinitions",
        Impact::Advisory,
    );
    let threads = Pool::new(&cx.env).share(&cx.env);
    let mut delayed = BTreeMap::<String, Option<Status>>::new();
    let mut timer = Box::pin(cx.env.sleep(RECHECK_DELAY));
    loop {
        for name in definitions.take_dirty() {
            delayed.remove(&name);
            let job = Box::pin(reconcile(cx.clone(), definitions.clone(), name.clone()));
            match threads.run(&mut None::<()>, job).await.flatten() {
                Ok(Next::OnChange) => {}
                Ok(Next::Now) => definitions.requeue(name),
                outcome => delayed.extend([(name, outcome.err())]),
            }
        }
        match delayed.values().flatten().next() {
            None => check.passed(),
            Some(error) => check.failed(error),
        }
        tokio::select! {
            biased;
            () = &mut timer, if !delayed.is_empty() => {
                timer = Box::pin(cx.env.sleep(RECHECK_DELAY));
                delayed.keys().for_each(|name| definitions.requeue(name.clone()));
            }
            () = definitions.changed.notified() => {}
        }
    }
}

/// Marks a definition that is to be deleted.
pub(super) fn mark(definition: &mut Tree, now: &str) {
    if !has_finalizer(definition) {
        let at = metadata(definition);
        let finalizers = definition.array_at(at, "finalizers");
        definition.push(finalizers, FINALIZER);
    }
    conditions::set(
        definition,
        TERMINATING,
        true,
        ("InstanceDeletionPending", "its resources are deleted first"),
        now,
    );
}

fn has_finalizer(definition: &Tree) -> bool {
    Json::root(definition)
        .texts("metadata.finalizers")
        .iter()
        .any(|name| name == FINALIZER)
}

async fn reconcile(cx: Arc<Context>, definitions: Arc<Definitions>, name: String) -> Result<Next> {
    let Some(entry) = definitions.get(&name) else {
        return Ok(Next::OnChange);
    };
    if !entry.object.is_terminating() {
        let accept = |definition: &mut Tree, now: &str| {
            definitions.decide(definition).write(definition, now);
        };
        write(&cx, &entry, &accept).await?;
    } else if has_finalizer(&entry.summary) {
        return finalize(&cx, &definitions, &entry).await;
    }
    Ok(Next::OnChange)
}

/// Deletes the objects of a definition, and removes its finalizer when none is left.
async fn finalize(cx: &Arc<Context>, definitions: &Definitions, entry: &Entry) -> Result<Next> {
    let cause = (
        "InstanceDeletionInProgress",
        "its resources are being deleted",
    );
    write(cx, entry, &|definition, now| {
        conditions::set(definition, TERMINATING, true, cause, now);
    })
    .await?;
    let view = cx.storage.fresh().await?;
    let root = Json::root(&entry.summary);
    // Another server may have finished, and the name may be in use again.
    let current = view.get(GROUP, PLURAL, "", entry.object.name());
    if current.is_none_or(|current| current.uid() != entry.object.uid()) {
        return Ok(Next::OnChange);
    }
    let objects = view.resource(&root.text("spec.group"), &root.text("spec.names.plural"));
    let cause = if !reserved::has_own_prefix(&entry.summary, definitions.reserved.kinds()) {
        (
            "OverlappingBuiltInResource",
            "the objects under its name belong to a built-in resource",
        )
    } else if !objects.is_empty() {
        let is_waiting = |object: &Object| {
            object.is_terminating()
                && object
                    .metadata_tree()
                    .path(&["metadata", "finalizers"])
                    .is_some()
        };
        let batch = Vec::from_iter(
            objects
                .iter()
                .filter(|object| !is_waiting(object))
                .take(MAX_DELETIONS_PER_TURN)
                .cloned(),
        );
        if batch.is_empty() {
            return Ok(Next::Later);
        }
        return delete(cx, entry, &batch).await.map(|()| Next::Now);
    } else if conditions::is_established(&entry.summary) {
        ("InstanceDeletionCompleted", "its resources are deleted")
    } else {
        ("NeverEstablished", "it never had resources")
    };
    let release = |definition: &mut Tree, now: &str| {
        conditions::set(definition, TERMINATING, false, cause, now);
        let at = metadata(definition);
        let finalizers = definition.array_at(at, "finalizers");
        definition.retain(finalizers, |tree, one| {
            tree.str(one).as_deref() != Some(FINALIZER)
        });
    };
    write(cx, entry, &release).await.map(|()| Next::OnChange)
}

/// Deletes each object in the version that it is stored in, served or not, so that no conversion
/// webhook is needed.
async fn delete(cx: &Arc<Context>, entry: &Entry, objects: &[Arc<Object>]) -> Result<()> {
    offload::shared_stage_of(entry.object.stored().len()).await;
    let definition = entry.object.tree();
    let resources = Vec::from_iter(version::versions(&definition).map(|one| {
        Arc::new(strategy::resource(
            Arc::new(version::kind(one, entry.object.stored())),
            true,
        ))
    }));
    let server = Call::internal(cx, "delete", (GROUP, "v1", PLURAL), "", "", "")?.request;
    for object in objects {
        let own = resources
            .iter()
            .find(|resource| resource.kind.version == object.version());
        let resource = own
            .or(resources.first())
            .ok_or_else(Status::no_such_resource)?;
        let request = server.retarget(Info {
            group: resource.kind.group.to_string(),
            version: resource.kind.version.to_string(),
            resource: resource.kind.plural.to_string(),
            namespace: object.namespace().into(),
            name: object.name().into(),
            ..server.info.clone()
        });
        let mut options = DeleteOptions::default();
        options.uid.replace(object.uid().to_string());
        match Call::new(cx.clone(), request, resource.clone())
            .delete_admitted(object.name(), &options)
            .await
        {
            // An object that the cache still has after a 404 is out of this definition's scope.
            Err(error)
                if error.code != 404 || is_cached(cx, &resource.collection, object).await? =>
            {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(())
}

async fn is_cached(cx: &Context, collection: &str, object: &Object) -> Result<bool> {
    Ok(cx
        .storage
        .fresh()
        .await?
        .collection(collection)
        .get_key(object.key())
        .is_some())
}

/// Applies `change`, which also gets the time, unless it has no effect. It is written through the
/// status, so that an invalid spec cannot block it.
async fn write(
    cx: &Arc<Context>,
    entry: &Entry,
    change: &(dyn Fn(&mut Tree, &str) + Sync),
) -> Result<()> {
    let mut changed = entry.summary.clone();
    let now = cx.time();
    change(&mut changed, &now);
    if changed.equal(changed.root(), &entry.summary, entry.summary.root()) {
        return Ok(());
    }
    let edit = |definition: &mut Tree| -> Result<()> {
        let is_released = entry.object.is_terminating() && !has_finalizer(definition);
        if *Json::root(definition).text("metadata.uid") == *entry.object.uid() && !is_released {
            change(definition, &now);
        }
        Ok(())
    };
    let call = Call::internal(
        cx,
        "update",
        (GROUP, "v1", PLURAL),
        "status",
        "",
        entry.object.name(),
    )?;
    match call.update(&edit).await {
        Err(error) if error.code != 404 => Err(error),
        _ => Ok(()),
    }
}
