//! Server-side apply.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::compare::Changes;
use super::entries::{Entry, Manager, parse, read, write};
use super::merge::{merge, owned, prune};
use super::update::{own, put, strip, zero};
use super::{TypedValue, ignored, nulls};
use crate::body::{Validation, complete};
use crate::kinds::Kind;
use crate::status::{Cause, Result, Status};
use crate::tree::{Kind as Form, Tree};
use crate::{limits, schema, wire};

/// The annotation in which `kubectl apply` without server-side apply keeps what it applied.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Parses a request body for the object named `called`, and passes it to [`apply`].
///
/// # Errors
/// 400 if the body is not a configuration of this kind; see [`apply`] for the others.
pub fn apply_request(
    kind: &Kind,
    old: Option<&Tree>,
    body: &Bytes,
    (manager, called): (&Manager, &str),
    force: bool,
    now: &str,
) -> Result<Tree> {
    let config = read_config(body)?.0;
    apply_config(kind, old, &config, (manager, called), force, now)
}

/// Runs [`apply_request`] for a body that [`read_config`] has parsed.
pub(crate) fn apply_config(
    kind: &Kind,
    old: Option<&Tree>,
    config: &Tree,
    (manager, called): (&Manager, &str),
    force: bool,
    now: &str,
) -> Result<Tree> {
    let text = |name| config.field_str(config.root(), name).unwrap_or_default();
    let (version, name) = (text("apiVersion"), text("kind"));
    if version != kind.api_version() || name != kind.kind {
        let version = if version.contains('/') {
            version
        } else {
            format!("/{version}").into()
        };
        return Err(Status::bad_request(format!(
            "invalid object type: {version}, Kind={name}"
        )));
    }
    let metadata = config.get(config.root(), "metadata");
    let given = |name| {
        metadata
            .and_then(|metadata| config.get(metadata, name))
            .filter(|at| !config.is_null(*at))
    };
    if given("managedFields").is_some() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    // An object that exists keeps its name through the merge.
    if old.is_none()
        && given("name")
            .and_then(|name| config.str(name))
            .is_none_or(|name| name.is_empty())
    {
        let why = "was undeterminable: name must be provided";
        return Err(Status::bad_request(format!(
            "the name of the object ({called} based on URL) {why}"
        )));
    }
    limits::check_counts(kind, config, None)?;
    // Before the merge, so that `3.0` is the same list key as the stored `3`.
    let mut config = config.clone();
    let numbers = config.normalise_numbers();
    numbers.map_err(|number| Status::bad_request(limits::out_of_range(&number)))?;
    let mut new = apply(kind, old, &config, manager, force, now)?;
    limits::check_counts(kind, &new, old)?;
    if kind.custom {
        nulls::check(kind, &manager.subresource, called, &new)?;
    }
    complete(kind, &mut new, Validation::Ignore, &mut |_| {}).map_err(|why| {
        // Kubernetes returns 500 for a value of a wrong type, and has no limits here.
        match why.contains(", limit") {
            true => Status::bad_request(why),
            false => Status::new(500, "", why),
        }
    })?;
    Ok(new)
}

/// Parses a configuration, which is usually JSON regardless of its Content-Type. Also returns the
/// message of Go's YAML decoder for each duplicate key.
pub(crate) fn read_config(body: &Bytes) -> Result<(Tree, Vec<String>)> {
    let fail = |why: &str| Status::bad_request(format!("error decoding YAML: {why}"));
    let (mut config, duplicates) = match Tree::parse(body.clone()) {
        Ok(config) if config.duplicates().is_empty() => (config, Vec::new()),
        _ => {
            let (json, duplicates) = wire::from_yaml_bytes(body)
                .map_err(|error| fail(&format!("error converting YAML to JSON: {error}")))?;
            let config = Tree::parse(json.into()).map_err(|error| fail(&error.to_string()))?;
            (config, duplicates)
        }
    };
    match config.kind(config.root()) {
        Form::Object => {
            // A bare `metadata:` names no field, and must not remove the object's identity.
            if config
                .path(&["metadata"])
                .is_some_and(|at| config.is_null(at))
            {
                config.remove(config.root(), "metadata");
            }
            Ok((config, duplicates))
        }
        Form::Null => Ok((Tree::object(), duplicates)),
        form => {
            let why = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal";
            Err(fail(&format!(
                "{why} {} into Go value of type map[string]interface {{}}",
                schema::word(form)
            )))
        }
    }
}

/// Applies `config` to `old` and returns the result with its `managedFields`. Defaults are not
/// applied.
///
/// # Errors
/// 409 if it would change another manager's fields and is not forced; 500 if the configuration does
/// not match the schema.
pub fn apply(
    kind: &Kind,
    old: Option<&Tree>,
    config: &Tree,
    manager: &Manager,
    force: bool,
    now: &str,
) -> Result<Tree> {
    match merged(kind, old, config, manager, force, now) {
        Err(ApplyError::Conflicts(conflicts))
            if manager.name == "kubectl" && manager.subresource.is_empty() =>
        {
            // kubectl's server-side apply may take over the fields of its client-side apply.
            let allowed = old.map(|old| allowed(kind, old)).unwrap_or_default();
            let left: Vec<_> = conflicts
                .into_iter()
                .map(|(manager, paths)| {
                    (
                        manager,
                        paths
                            .into_iter()
                            .filter(|path| !allowed.contains(path))
                            .collect(),
                    )
                })
                .filter(|(_, paths): &(_, Vec<String>)| !paths.is_empty())
                .collect();
            match left.is_empty() {
                true => {
                    merged(kind, old, config, manager, true, now).map_err(ApplyError::into_status)
                }
                false => Err(ApplyError::Conflicts(left).into_status()),
            }
        }
        done => done.map_err(ApplyError::into_status),
    }
}

enum ApplyError {
    /// Managers with the paths that they own.
    Conflicts(Vec<(Manager, Vec<String>)>),
    Other(Status),
}

fn merged(
    kind: &Kind,
    old: Option<&Tree>,
    config: &Tree,
    manager: &Manager,
    force: bool,
    now: &str,
) -> std::result::Result<Tree, ApplyError> {
    let schema = &*kind.schema;
    let mut applied = owned(schema, kind.root, TypedValue::root(config)).map_err(|why| {
        let metadata = config.get(config.root(), "metadata");
        let text = |name| {
            metadata
                .and_then(|metadata| config.field_str(metadata, name))
                .unwrap_or_default()
        };
        let (namespace, name, kind_name) = (text("namespace"), text("name"), &kind.kind);
        let version = format!("{}/{}", kind.group, kind.version);
        let object = format!("({namespace}/{name}; {version}, Kind={kind_name})");
        ApplyError::Other(Status::new(
            500,
            "",
            format!("failed to create typed patch object {object}: {why}"),
        ))
    })?;
    for path in ignored(kind, &manager.subresource) {
        applied.remove_below(path);
    }

    let nothing = zero(kind);
    let before = old.unwrap_or(&nothing);
    let sets = parse(before);
    let mut entries = read(before, &sets);
    let mut first;
    if entries.is_empty() && old.is_some() {
        // The object was created before its fields were tracked.
        first = Changes::between(
            schema,
            kind.root,
            TypedValue::root(&nothing),
            TypedValue::root(before),
        )
        .added;
        strip(&mut first);
        for path in ignored(kind, "") {
            first.remove_below(path);
        }
        let ancestor = Manager {
            name: "before-first-apply".to_owned(),
            applies: false,
            ..manager.clone()
        };
        own(
            &mut entries,
            &Manager {
                subresource: String::new(),
                ..ancestor
            },
            first,
            now,
        );
    }
    let place = entries.iter().position(|entry| entry.manager.same(manager));
    let mut last = place.map(|place| entries.remove(place));

    let mut new = before.clone();
    put(&mut new, None);
    merge(schema, kind.root, &mut new, config);
    if let Some(last) = &last {
        let mut all = applied.clone();
        entries.iter().for_each(|entry| all.unite(&entry.set));
        prune(schema, kind.root, &mut new, &last.set, &all);
    }

    let mut changes = Changes::between(
        schema,
        kind.root,
        TypedValue::root(before),
        TypedValue::root(&new),
    );
    for set in changes.each() {
        // Fields that this subresource cannot change are neither owned nor in conflict.
        ignored(kind, &manager.subresource)
            .into_iter()
            .for_each(|path| set.remove_below(path));
        strip(set);
    }
    let mut touched = changes.added.clone();
    touched.unite(&changes.modified);
    let mut conflicts = Vec::new();
    for entry in &mut entries {
        let conflict = entry.set.intersection(&touched);
        if !conflict.is_empty() {
            conflicts.push((entry.manager.clone(), conflict.paths()));
            entry.set.subtract(&conflict);
        }
        entry.set.subtract(&changes.removed);
    }
    if !force && !conflicts.is_empty() {
        return Err(ApplyError::Conflicts(conflicts));
    }
    // Every configuration has identifying fields such as the name, but they have no owner.
    strip(&mut applied);
    let changed = old.is_none() || !changes.is_empty();
    let time = match changed {
        true => Some(now.to_owned()),
        false => last.take().and_then(|last| last.time),
    };
    entries.push(Entry {
        manager: manager.clone(),
        time,
        set: applied,
    });
    let text = write(entries);
    drop(changes);
    put(&mut new, text);
    if changed && manager.name == "kubectl" && manager.subresource.is_empty() {
        renew_last_applied(&mut new, config);
    }
    Ok(new)
}

/// Returns the paths whose values still match kubectl's last-applied annotation.
fn allowed(kind: &Kind, old: &Tree) -> BTreeSet<String> {
    let annotation = old
        .path(&["metadata", "annotations"])
        .and_then(|all| old.field_str(all, LAST_APPLIED));
    let Some(Ok(config)) = annotation.map(|text| Tree::parse(text.into_owned().into())) else {
        return BTreeSet::new();
    };
    let Ok(mut set) = owned(&kind.schema, kind.root, TypedValue::root(&config)) else {
        return BTreeSet::new();
    };
    let mut changes = Changes::between(
        &kind.schema,
        kind.root,
        TypedValue::root(&config),
        TypedValue::root(old),
    );
    changes
        .each()
        .into_iter()
        .for_each(|changed| set.subtract(changed));
    set.paths().into_iter().collect()
}

/// Updates kubectl's last-applied annotation, so that the user can return to client-side apply.
fn renew_last_applied(new: &mut Tree, config: &Tree) {
    let Some(annotations) = new.path(&["metadata", "annotations"]) else {
        return;
    };
    if new.get(annotations, LAST_APPLIED).is_none() {
        return;
    }
    let mut text = sorted(config, config.root());
    text.push('\n');
    new.set(annotations, LAST_APPLIED, &text);
}

/// Serializes a node with sorted fields.
fn sorted(tree: &Tree, at: crate::tree::NodeId) -> String {
    match tree.kind(at) {
        Form::Object => {
            let mut fields: Vec<_> = tree.fields(at).collect();
            fields.sort_unstable_by_key(|(name, _)| *name);
            let fields = fields.into_iter().map(|(name, at)| {
                let mut text = Vec::new();
                crate::tree::quote(name, &mut text);
                format!("{}:{}", String::from_utf8_lossy(&text), sorted(tree, at))
            });
            format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        Form::Array => {
            let items = tree.items(at).map(|at| sorted(tree, at));
            format!("[{}]", items.collect::<Vec<_>>().join(","))
        }
        _ => String::from_utf8_lossy(&tree.bytes_at(at)).into_owned(),
    }
}

impl ApplyError {
    fn into_status(self) -> Status {
        let conflicts = match self {
            Self::Conflicts(conflicts) => conflicts,
            Self::Other(status) => return status,
        };
        let count: usize = conflicts.iter().map(|(_, paths)| paths.len()).sum();
        let lines = conflicts.iter().map(|(manager, paths)| match &paths[..] {
            [path] => format!("conflict with {}: {path}", manager.shown()),
            paths => format!(
                "conflicts with {}:\n- {}",
                manager.shown(),
                paths.join("\n- ")
            ),
        });
        let lines = lines.collect::<Vec<_>>().join("\n");
        let plural = if count == 1 { "" } else { "s" };
        let message = format!("Apply failed with {count} conflict{plural}: {lines}");
        let mut status = Status::new(409, "Conflict", message);
        for (manager, paths) in &conflicts {
            for path in paths.iter().take(limits::MAX_CAUSES) {
                let message = format!("conflict with {}", manager.shown());
                status = status.with_cause(Cause::new("FieldManagerConflict", message, path));
            }
        }
        status
    }
}
