//! The verb `delete`: immediate, after a grace period, or when the last finalizer is removed.

use super::{
    Call,
    commit::{Claims, Committed},
    create::{metadata, text},
    definitions,
    options::{DeleteOptions, Policy},
    service,
};
use crate::{
    cache::Object,
    hooks::{self, Operation},
    http::ApiResponse,
    request::Request,
    server::key_of,
    status::{Details, Result, Status},
    tree::{Tree, Value},
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The effect of a deletion on an object.
enum Step {
    /// The object is already terminating and stays unchanged.
    Wait,
    /// The object is marked as terminating and stays until its grace period and finalizers end.
    Mark(Tree),
    /// The object is marked, so that watchers see the mark, and then removed.
    MarkAndGo(Tree),
    /// The object is removed.
    Go,
}

/// The outcome of a delete request.
pub(super) struct Deleted {
    /// The object's last state, in the requested version.
    object: Tree,
    gone: bool,
}

impl Call {
    pub(super) async fn delete(&self, body: Bytes) -> Result<ApiResponse> {
        let mut options = DeleteOptions::read(&self.request.query, &body)?;
        options.dry_run |= self.request.dry_run();
        let deleted = self.delete_one(self.name(), &options).await?;
        if !deleted.gone || self.kind.behaviour.returns_deleted {
            let accepted = !deleted.gone && options.orphan == Some(false);
            return self.answer(if accepted { 202 } else { 200 }, deleted.object);
        }
        let mut object = deleted.object;
        let at = metadata(&mut object);
        self.succeeded(self.success(&text(&object, at, "uid")))
    }

    fn success(&self, uid: &str) -> Status {
        let mut status = Status::new(200, "", "");
        let details = Details {
            name: self.name().to_owned(),
            group: self.kind.group.to_string(),
            kind: self.kind.plural.to_string(),
            uid: uid.to_owned(),
            ..Details::default()
        };
        status.details = Some(Box::new(details));
        status
    }

    /// Deletes the objects that the selectors match, and returns their list from before the
    /// deletion.
    pub(super) async fn delete_collection(&self, body: Bytes) -> Result<ApiResponse> {
        let mut options = DeleteOptions::read(&self.request.query, &body)?;
        options.dry_run |= self.request.dry_run();
        let (answer, objects) = self.collect().await?;
        for object in objects {
            let call = self.for_object(&object);
            match call.delete_one(object.name(), &options).await {
                Err(e) if e.code != 404 => return Err(e),
                _ => {}
            }
        }
        Ok(answer)
    }

    /// Returns a copy of this request that targets one object.
    fn for_object(&self, object: &Arc<Object>) -> Self {
        let mut info = self.request.info.clone();
        object.name().clone_into(&mut info.name);
        if self.kind.namespaced {
            object.namespace().clone_into(&mut info.namespace);
        }
        let request = Request::new(
            self.request.identity.clone(),
            info,
            self.request.query.clone(),
            self.request.headers.clone(),
        );
        Self {
            server: self.server.clone(),
            request,
            kind: self.kind.clone(),
            stored: self.stored.clone(),
            resource: self.resource.clone(),
            format: self.format,
            closing: self.closing.clone(),
            upgrade: None,
            defined: self.defined,
        }
    }

    pub(super) async fn delete_one(&self, name: &str, options: &DeleteOptions) -> Result<Deleted> {
        let key = key_of(self.namespace(), name);
        let mut found = self
            .server
            .read(&self.stored, self.namespace(), name)
            .await?;
        // The object as this request marked it. Another client may see the mark and remove it
        // first.
        let mut marked: Option<Tree> = None;
        let mut attempts = crate::limits::Attempts::default();
        loop {
            attempts.count()?;
            let uid = |tree: &Tree| tree.text(tree.root(), &["metadata", "uid"]).into_owned();
            let is_gone =
                |ours: &mut Tree| found.as_ref().is_none_or(|o| uid(&o.tree()) != uid(ours));
            if let Some(object) = marked.take_if(is_gone) {
                return Ok(Deleted { object, gone: true });
            }
            let Some(object) = &found else {
                return Err(self.not_found(name));
            };
            let mut old = self.tree(object).await?;
            if marked.is_none() {
                self.check_preconditions(name, &mut old, options)?;
            }
            let write = self.write(Operation::Delete, name, Some(&old));
            hooks::admit(&self.server, &write, None).await?;
            let step = self.step(&old, options);
            let (mark, go) = match step {
                Step::Wait => {
                    return Ok(Deleted {
                        object: old,
                        gone: false,
                    });
                }
                Step::Mark(new) => (Some(new), false),
                Step::MarkAndGo(new) => (Some(new), true),
                Step::Go => (None, true),
            };
            let mut revision = object.revision();
            let mut last = old;
            if let Some(new) = mark {
                last = new;
                if !options.dry_run {
                    let text = self.encode(&last).await?;
                    let none = Claims::default();
                    match self.commit(&key, revision, Some(text), &none).await? {
                        Committed::Done(now) => revision = now,
                        Committed::Otherwise(now) => {
                            found = now;
                            continue;
                        }
                        Committed::Taken => continue,
                    }
                    let at = metadata(&mut last);
                    last.set(at, "resourceVersion", &revision.to_string());
                    marked = go.then(|| last.clone());
                }
            }
            if go && !options.dry_run {
                let claims = service::release(self, &last);
                match self.commit(&key, revision, None, &claims).await? {
                    Committed::Done(now) => {
                        let at = metadata(&mut last);
                        last.set(at, "resourceVersion", &now.to_string());
                    }
                    Committed::Otherwise(now) => {
                        found = now;
                        continue;
                    }
                    Committed::Taken => continue,
                }
            }
            return Ok(Deleted {
                object: last,
                gone: go,
            });
        }
    }

    pub(super) fn check_preconditions(
        &self,
        name: &str,
        old: &mut Tree,
        options: &DeleteOptions,
    ) -> Result<()> {
        let at = metadata(old);
        let (uid, version) = (text(old, at, "uid"), text(old, at, "resourceVersion"));
        let namespace = self.resource == "/namespaces";
        let refuse = |what: &str, wanted: &str, is: &str, end: &str| {
            let (group, kind, why) = match namespace {
                true => (
                    "",
                    "namespaces",
                    format!(
                        "Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {is}"
                    ),
                ),
                false => (
                    &*self.stored.group,
                    &*self.kind.kind,
                    format!(
                        "the {what} in the precondition ({wanted}) does not match the {what} in record ({is}). The object might have been {end}"
                    ),
                ),
            };
            Err(Status::conflict(group, kind, name, why))
        };
        match (&options.uid, &options.version) {
            (Some(u), _) if *u != uid => refuse("UID", u, &uid, "deleted and then recreated"),
            (_, Some(v)) if *v != version => refuse("ResourceVersion", v, &version, "modified"),
            _ => Ok(()),
        }
    }

    /// Decides what a deletion does to an object as it is now.
    fn step(&self, old: &Tree, options: &DeleteOptions) -> Step {
        let mut new = old.clone();
        let at = metadata(&mut new);
        let marked = is_marked(&new);
        let grace_now = new.get(at, "deletionGracePeriodSeconds");
        let grace_now = grace_now.and_then(|g| new.i64(g)).unwrap_or(0);
        if self.resource == "apiextensions.k8s.io/customresourcedefinitions" && !marked {
            definitions::mark(&mut new, &self.server.time());
            return Step::Mark(new);
        }
        if self.resource == "/namespaces" {
            if !marked {
                new.set(at, "deletionTimestamp", &self.server.time());
                let status = new.object_at(new.root(), "status");
                new.set(status, "phase", "Terminating");
                self.set_finalizers(&mut new, options, false);
                return Step::Mark(new);
            }
            let finalizers = new.path(&["spec", "finalizers"]);
            if finalizers.is_some_and(|f| !new.is_empty(f)) {
                return Step::Wait;
            }
        }
        let grace = match self.resource.as_str() {
            "/pods" => Some(pod_grace(&new, options)),
            _ => None,
        };
        if let Some(grace) = grace {
            if marked && grace_now > 0 {
                // A later request can only shorten the time that is left.
                match options.grace.map(|g| if g < 0 { 1 } else { g }) {
                    Some(g) if g < grace_now => {
                        let end = self.end_of_grace(&new, grace_now, g);
                        new.set(at, "deletionTimestamp", &end);
                        new.set(at, "deletionGracePeriodSeconds", g);
                        return match g == 0 && !has_finalizers(&new) {
                            true => Step::MarkAndGo(new),
                            false => Step::Mark(new),
                        };
                    }
                    _ => return Step::Wait,
                }
            }
            if !marked {
                let end = self.server.time_in(Duration::from_secs(grace as u64));
                new.set(at, "deletionTimestamp", &end);
                new.set(at, "deletionGracePeriodSeconds", grace);
                raise_generation(&mut new);
                self.set_finalizers(&mut new, options, true);
                return match grace == 0 && !has_finalizers(&new) {
                    true => Step::MarkAndGo(new),
                    false => Step::Mark(new),
                };
            }
        }
        self.set_finalizers(&mut new, options, true);
        if !has_finalizers(&new) {
            return Step::Go;
        }
        if !marked {
            raise_generation(&mut new);
            new.set(at, "deletionTimestamp", &self.server.time());
        }
        new.set(at, "deletionGracePeriodSeconds", 0);
        if new.equal(new.root(), old, old.root()) {
            return Step::Wait;
        }
        Step::Mark(new)
    }

    fn end_of_grace(&self, new: &Tree, was: i64, is: i64) -> String {
        let end = new.path(&["metadata", "deletionTimestamp"]);
        let end = end.and_then(|at| new.str(at)?.parse::<jiff::Timestamp>().ok());
        let now = self.server.time();
        let moved = end.and_then(|e| {
            let seconds = e.as_second() - was + is;
            jiff::Timestamp::from_second(seconds).ok()
        });
        moved.map_or(now.clone(), |m| m.to_string().max(now))
    }

    /// Sets the garbage collector's finalizers according to the propagation policy.
    fn set_finalizers(&self, new: &mut Tree, options: &DeleteOptions, collected: bool) {
        if collected && matches!(self.resource.as_str(), "/events") {
            return;
        }
        let at = metadata(new);
        let had = |name: &str, new: &Tree| {
            let all = new.get(at, "finalizers");
            all.is_some_and(|all| new.items(all).any(|f| new.str(f).as_deref() == Some(name)))
        };
        let (orphaned, foreground) = (had(ORPHAN, new), had(FOREGROUND, new));
        let by_default = !foreground
            && matches!(
                self.resource.as_str(),
                "batch/jobs" | "/replicationcontrollers"
            );
        let orphan = match (options.orphan, options.policy) {
            (Some(o), _) => o,
            (_, Some(p)) => p == Policy::Orphan,
            _ => orphaned || by_default,
        };
        let foreground = match (options.orphan, options.policy) {
            (Some(_), _) => false,
            (_, Some(p)) => p == Policy::Foreground,
            _ => foreground && !orphaned,
        };
        if (orphan, foreground) == (had(ORPHAN, new), had(FOREGROUND, new)) {
            return;
        }
        let all = new.array_at(at, "finalizers");
        new.retain(all, |t, f| {
            !matches!(t.str(f).as_deref(), Some(ORPHAN | FOREGROUND))
        });
        if orphan {
            new.push(all, ORPHAN);
        }
        if foreground {
            new.push(all, FOREGROUND);
        }
        if new.is_empty(all) {
            new.remove(at, "finalizers");
        }
    }
}

fn is_marked(object: &Tree) -> bool {
    object.path(&["metadata", "deletionTimestamp"]).is_some()
}

fn has_finalizers(object: &Tree) -> bool {
    let all = object.path(&["metadata", "finalizers"]);
    all.is_some_and(|all| !object.is_empty(all))
}

fn raise_generation(new: &mut Tree) {
    let at = metadata(new);
    if let Some(g) = new.get(at, "generation").and_then(|g| new.i64(g)) {
        new.set(at, "generation", Value::Int(g + 1));
    }
}

/// Returns a pod's grace period. A pod that no node runs needs none.
fn pod_grace(pod: &Tree, options: &DeleteOptions) -> i64 {
    let text = |path: &[&str]| {
        pod.path(path)
            .and_then(|at| pod.str(at))
            .unwrap_or_default()
    };
    if text(&["spec", "nodeName"]).is_empty()
        || matches!(&*text(&["status", "phase"]), "Failed" | "Succeeded")
    {
        return 0;
    }
    let own = pod.path(&["spec", "terminationGracePeriodSeconds"]);
    let grace = options
        .grace
        .or(own.and_then(|at| pod.i64(at)))
        .unwrap_or(0);
    if grace < 0 { 1 } else { grace }
}
