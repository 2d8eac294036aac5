//! Selects and calls the admission hooks of a write.

use super::{
    AdmissionHook, AdmissionRequest, DEFAULT_SUBRESOURCES, FOREIGN_SUBRESOURCES, Failure, merge,
    request::Context,
};
use crate::{
    admission::forbidden,
    hooks::{self, Operation, Write},
    kinds::Kind,
    server::{Server, resource_of},
    status::{Result, Status},
    tree::Tree,
};
use futures::FutureExt;
use serde_json::{Value, json};
use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, PoisonError},
    time::Duration,
};

/// The time that one hook may take, which is the default of a Kubernetes webhook.
const HOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// The fields that tie an object to its request.
const IDENTITY: [&str; 6] = [
    "/apiVersion",
    "/kind",
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/resourceVersion",
    "/metadata/uid",
];

/// Runs the mutating hooks. Returns whether they changed `new`, whose node IDs are then invalid.
pub(in crate::admission) async fn mutate(
    server: &Server,
    write: &Write<'_>,
    new: &mut Tree,
) -> Result<bool> {
    let mut changed = false;
    for hook in selected(server, write, true) {
        let Some(object) = call(server, write, hook, new).await? else {
            continue;
        };
        let before = json_of(new)?;
        // A hook may name a new object, as long as the URL does not.
        let is_free = |path: &str| path == "/metadata/name" && write.request.info.name.is_empty();
        let differs = |path: &&str| !is_free(path) && before.pointer(path) != object.pointer(path);
        if let Some(path) = IDENTITY.into_iter().find(differs) {
            let field = path[1..].replace('/', ".");
            return Err(broken(hook, format!("it changed {field}")));
        }
        *new = Tree::from_serialize(&object).map_err(|e| broken(hook, e))?;
        if !is_foreign(write) {
            hooks::normalise(server, write.kind, new).map_err(|e| broken(hook, e.message))?;
            hooks::set_defaults(server, write.kind, new);
        }
        changed = true;
    }
    Ok(changed)
}

/// Runs the validating hooks. `new` is `None` for a deletion.
pub(in crate::admission) async fn validate(
    server: &Server,
    write: &Write<'_>,
    new: Option<&Tree>,
) -> Result<()> {
    let Some(object) = new.or(write.old) else {
        return Ok(());
    };
    for hook in selected(server, write, false) {
        call(server, write, hook, object).await?;
    }
    Ok(())
}

fn selected<'s>(server: &'s Server, write: &Write<'_>, mutates: bool) -> Vec<&'s AdmissionHook> {
    let user = &write.request.identity;
    if user.name == "system:apiserver" && user.groups.iter().any(|g| g == "system:masters") {
        return Vec::new();
    }
    let all = server.admission.iter();
    all.filter(|hook| hook.mutates == mutates && selects(hook, write))
        .collect()
}

fn selects(hook: &AdmissionHook, write: &Write<'_>) -> bool {
    let resource = hook.resource.as_ref().is_none_or(|(group, plural)| {
        // Events are one resource in two groups.
        let is_event = matches!(&**group, "" | "events.k8s.io") && plural == "events";
        (**group == *write.kind.group && **plural == *write.kind.plural)
            || (is_event && resource_of(write.kind) == "/events")
    });
    let operation = match &hook.operations {
        Some(chosen) => chosen.contains(&write.operation),
        None => write.operation != Operation::Delete,
    };
    let subresource = match &hook.subresources {
        Some(chosen) => chosen.iter().any(|s| s == "*" || s == write.subresource),
        None => DEFAULT_SUBRESOURCES.contains(&write.subresource),
    };
    resource && operation && subresource && !(hook.version.is_some() && is_foreign(write))
}

fn is_foreign(write: &Write<'_>) -> bool {
    FOREIGN_SUBRESOURCES.contains(&write.subresource)
}

/// Calls one hook. Returns the object in the request's version if the hook changed it.
async fn call(
    server: &Server,
    write: &Write<'_>,
    hook: &AdmissionHook,
    object: &Tree,
) -> Result<Option<Value>> {
    let other = other_version(server, write, hook)?;
    let shown = async |tree: &Tree| match &other {
        Some(kind) => converted(server, (write.kind, kind), tree.clone()).await,
        None => json_of(tree),
    };
    let context = Arc::new(Context {
        server: server
            .this
            .upgrade()
            .ok_or_else(|| broken(hook, "no server"))?,
        warnings: Default::default(),
    });
    let request = AdmissionRequest {
        object: match write.operation {
            Operation::Connect => connect_options(write),
            _ => shown(object).await?,
        },
        old_object: match write.old {
            Some(old) => Some(shown(old).await?),
            None => None,
        },
        operation: write.operation,
        user: write.request.identity.clone(),
        resource: write.kind.qualified(),
        subresource: write.subresource.to_owned(),
        namespace: write.namespace.to_owned(),
        name: write.name.to_owned(),
        dry_run: write.request.dry_run(),
        context: context.clone(),
    };
    let work = AssertUnwindSafe(async { (hook.call)(request).await }).catch_unwind();
    let verdict = server.env.timeout(HOOK_TIMEOUT, work).await;
    let warnings = {
        let warnings = context.warnings.lock();
        std::mem::take(&mut *warnings.unwrap_or_else(PoisonError::into_inner))
    };
    warnings.into_iter().for_each(|w| write.request.warn(w));
    let changed = match verdict {
        Ok(Ok(Ok(changed))) => changed,
        Ok(Ok(Err(Failure::Denied(denial)))) => {
            let why = format!(
                "admission hook {:?} denied the request: {denial}",
                hook.name
            );
            return Err(match denial.code {
                403 => forbidden(write, Some(object), why),
                code => Status::new(code, reason(code), why),
            });
        }
        Ok(Ok(Err(Failure::Broken(why)))) => return Err(broken(hook, why)),
        // The panic's text may quote objects, so it is left to the panic hook.
        Ok(Err(_)) => return Err(broken(hook, "it panicked")),
        Err(_) => return Err(broken(hook, format!("it took more than {HOOK_TIMEOUT:?}"))),
    };
    let (Some(after), Some(kind)) = (&changed, &other) else {
        return Ok(changed);
    };
    // A conversion may lose fields, so only the difference is taken from it.
    let back = async |json: &Value| {
        let tree = Tree::from_serialize(json).map_err(|e| broken(hook, e))?;
        converted(server, (kind, write.kind), tree).await
    };
    let (before, after) = (back(&shown(object).await?).await?, back(after).await?);
    Ok(Some(merge::changes(&json_of(object)?, &before, &after)))
}

/// Returns the kind of the hook's Rust type, if the request is in another version.
fn other_version(
    server: &Server,
    write: &Write<'_>,
    hook: &AdmissionHook,
) -> Result<Option<Arc<Kind>>> {
    let (Some((group, plural)), Some(version)) = (&hook.resource, &hook.version) else {
        return Ok(None);
    };
    if **group == *write.kind.group && **version == *write.kind.version {
        return Ok(None);
    }
    let kind = server.kinds().resource(group, version, plural).cloned();
    let unserved = || broken(hook, format!("its version {version} is not served"));
    kind.map(Some).ok_or_else(unserved)
}

async fn converted(server: &Server, (from, to): (&Kind, &Kind), mut tree: Tree) -> Result<Value> {
    hooks::convert(server, from, to, &mut tree).await?;
    json_of(&tree)
}

fn connect_options(write: &Write<'_>) -> Value {
    let query = &write.request.query;
    let option = |(name, value): (&str, &str)| match name {
        "command" => (name.to_owned(), Value::from_iter(query.all(name))),
        _ => (name.to_owned(), json!(value)),
    };
    Value::Object(query.iter().map(option).collect())
}

fn json_of(tree: &Tree) -> Result<Value> {
    tree.to(tree.root()).map_err(Status::internal)
}

fn broken(hook: &AdmissionHook, why: impl std::fmt::Display) -> Status {
    let message = format!("admission hook {:?} failed: {why}", hook.name);
    tracing::warn!("{message}");
    Status::internal(message)
}

fn reason(code: u16) -> &'static str {
    match code {
        400 => "BadRequest",
        404 => "NotFound",
        409 => "Conflict",
        422 => "Invalid",
        429 => "TooManyRequests",
        500 => "InternalError",
        503 => "ServiceUnavailable",
        _ => "",
    }
}
