//! Objects and conditions that the server itself keeps up to date. Every server of a cluster does
//! so, without an election.

use crate::{
    extend::Context,
    registry::Call,
    request::DeleteOptions,
    storage::{Object, Scope, Watcher},
    validation::Field,
};
use futures::{
    FutureExt,
    future::{join_all, select_all},
};
use luthier_env::{Backoff, Cancel, Impact};
use luthier_object::{
    status::Result,
    tree::{Tree, Value},
};
use std::{sync::Arc, time::Duration};

/// The time that the start of the server waits for the objects. A webhook that is down can reject
/// them, and may need this server in order to come up.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Rounds of writes in quick succession after which each is delayed. Two writers that disagree would
/// otherwise never pause.
const MAX_QUICK_ROUNDS: u32 = 16;
const MAX_CONCURRENT_WRITES: usize = 16;

/// A group, a version and a plural.
pub(crate) type Path = (&'static str, &'static str, &'static str);

/// A function from the cached state to the writes that are due. Its flag is true until it has once
/// found none.
pub(crate) type Plan = Box<dyn Fn(&Context, bool) -> Vec<Step> + Send + Sync>;

/// One write. It is skipped if the object has changed since it was planned.
pub(crate) enum Step {
    Create(Path, Tree),
    /// The object has its `resourceVersion`.
    Update(Path, Tree),
    /// The object has its `resourceVersion`.
    UpdateStatus(Path, Tree),
    Delete(Path, Arc<Object>),
}

/// Applies `plan` now, and whenever one of the `watched` collections changes until the server stops.
pub(crate) async fn maintain(
    cx: &Arc<Context>,
    subject: &'static str,
    watched: Vec<(&'static str, Scope)>,
    plan: Plan,
) {
    let started = Cancel::new();
    let work = run(cx.clone(), subject, watched, plan, started.clone());
    let closing = cx.closing.cancelled();
    cx.env
        .spawn(format!("apiserver/{subject}"), async move {
            luthier_env::select! {
                () = closing => {}
                () = work => {}
            }
        })
        .detach();
    let _ = cx.env.timeout(START_TIMEOUT, started.cancelled()).await;
}

async fn run(
    cx: Arc<Context>,
    subject: &str,
    watched: Vec<(&str, Scope)>,
    plan: Plan,
    started: Cancel,
) {
    let check = cx.env.check("built-in-objects", subject, Impact::Advisory);
    let mut is_first = true;
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut rounds = 0;
    let mut counted_since = cx.env.now();
    loop {
        let watchers = watch(&cx, &watched);
        let steps = plan(&cx, is_first);
        if steps.is_empty() {
            is_first = false;
            backoff.reset();
            check.passed();
            started.cancel();
            changed(&watchers).await;
        } else if let Err(error) = apply_all(&cx, &steps).await {
            check.failed(error);
            started.cancel();
            cx.env.sleep(backoff.next_delay()).await;
        } else if rounds < MAX_QUICK_ROUNDS {
            rounds += 1;
        } else {
            cx.env.sleep_until(counted_since + MIN_RETRY_DELAY).await;
            (rounds, counted_since) = (0, cx.env.now());
        }
    }
}

pub(crate) fn watch(cx: &Context, watched: &[(&str, Scope)]) -> Vec<Watcher> {
    let cache = &cx.storage.cache;
    watched
        .iter()
        .map(|(resource, scope)| cache.watch_from_now(resource, scope.clone()).1)
        .collect()
}

/// Waits until one of the watchers may have a change.
pub(crate) async fn changed(watchers: &[Watcher]) {
    let waits = Vec::from_iter(watchers.iter().map(|watcher| watcher.wait().boxed()));
    select_all(waits).await;
}

async fn apply_all(cx: &Arc<Context>, steps: &[Step]) -> Result<()> {
    let mut outcome = Ok(());
    for together in steps.chunks(MAX_CONCURRENT_WRITES) {
        let writes = Vec::from_iter(together.iter().map(|step| step.apply(cx).boxed()));
        for result in join_all(writes).await {
            match result {
                // Another writer came first. The next plan must see its change.
                Err(error) if matches!(error.code, 404 | 409) => drop(cx.storage.fresh().await?),
                other => outcome = outcome.and(other),
            }
        }
    }
    outcome
}

impl Step {
    async fn apply(&self, cx: &Arc<Context>) -> Result<()> {
        let call = |verb, path: &Path, subresource, object: &Tree| {
            let text = |field| object.text(object.root(), &["metadata", field]);
            let name = if verb == "create" {
                "".into()
            } else {
                text("name")
            };
            Call::internal(cx, verb, *path, subresource, &text("namespace"), &name)
        };
        match self {
            Self::Create(path, new) => call("create", path, "", new)?
                .insert(new.clone())
                .await
                .map(drop),
            Self::Update(path, new) | Self::UpdateStatus(path, new) => {
                let subresource = if matches!(self, Self::Update(..)) {
                    ""
                } else {
                    "status"
                };
                let call = call("update", path, subresource, new)?;
                let replace = |object: &mut Tree| {
                    object.clone_from(new);
                    call.resource.normalize(object)
                };
                call.update(&replace).await.map(drop)
            }
            Self::Delete(path, old) => {
                let options = DeleteOptions {
                    version: Some(old.revision().to_string()),
                    ..DeleteOptions::default()
                };
                call("delete", path, "", &old.metadata_tree())?
                    .delete_one(old.name(), &options)
                    .await
                    .map(drop)
            }
        }
    }
}

/// An item of `status.conditions`, without its transition time.
pub(crate) struct Condition {
    pub(crate) kind: &'static str,
    pub(crate) is_true: bool,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Condition {
    /// Writes the condition into an object, and returns whether that changed it.
    pub(crate) fn set(&self, cx: &Context, object: &mut Tree) -> bool {
        let status = if self.is_true { "True" } else { "False" };
        let fields = [
            ("type", self.kind),
            ("status", status),
            ("reason", self.reason),
            ("message", &self.message),
        ];
        let found = Field::root(object)
            .peek("status.conditions")
            .each()
            .find(|item| item.get("type").is(self.kind));
        if found.is_some_and(|found| fields.iter().all(|(name, value)| found.get(name).is(value))) {
            return false;
        }
        let at = found
            .and_then(|found| found.position().1)
            .unwrap_or_else(|| {
                let parent = object.object_at(object.root(), "status");
                let all = object.array_at(parent, "conditions");
                object.push(all, Value::Object)
            });
        if object.text(at, &["status"]) != status {
            object.set(at, "lastTransitionTime", &cx.time());
        }
        for (name, value) in fields {
            object.set(at, name, value);
        }
        true
    }
}
