//! Server-side apply.

use std::borrow::Cow;

use bytes::Bytes;

use super::compare::Changes;
use super::conflicts::Conflicts;
use super::entries::{self, Entry, Manager};
use super::merge::{merge, prune};
use super::scope::{Scope, strip};
use super::update::zero;
use super::versions::{Convert, Transition, reconcile};
use super::{Set, TypedValue, last_applied, nulls, owned::owned};
use crate::body::{Validation, complete_with};
use crate::kinds::Kind;
use crate::status::{Result, Status};
use crate::tree::{Kind as Form, Pass, Tree};
use crate::{limits, schema, wire};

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
#[doc(hidden)]
pub fn apply_config(
    kind: &Kind,
    old: Option<&Tree>,
    config: &Tree,
    (manager, called): (&Manager, &str),
    force: bool,
    now: &str,
) -> Result<Tree> {
    apply_across(kind, old, config, (manager, called), force, now, &|_, _| {
        None
    })
}

/// Runs [`apply_config`] for a kind whose versions have different fields.
#[doc(hidden)]
pub fn apply_across(
    kind: &Kind,
    old: Option<&Tree>,
    config: &Tree,
    (manager, called): (&Manager, &str),
    force: bool,
    now: &str,
    convert: Convert<'_>,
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
    limits::check_counts(kind, config, None)?;
    // Before the merge, so that `3.0` is the same list key as the stored `3`.
    let mut normal = Cow::Borrowed(config);
    if config.has_floats() {
        let numbers = normal.to_mut().normalise_numbers();
        numbers.map_err(|number| Status::bad_request(limits::out_of_range(&number)))?;
    }
    let mut new = Apply {
        kind,
        config: &normal,
        manager,
        convert,
    }
    .run(old, force, now)?;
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
    limits::check_counts(kind, &new, old)?;
    if kind.custom {
        nulls::check(kind, &manager.subresource, called, &new)?;
    }
    kind.schema
        .skip_unchanged(Pass::Decode, kind.root, old, &mut new);
    complete_with(kind, &mut new, Validation::Ignore, &mut |_| {}, Vec::new()).map_err(
        |error| {
            // Kubernetes returns 500 for a value of a wrong type, and has no limits here.
            if error.is_limit {
                Status::bad_request(error.message)
            } else {
                Status::new(500, "", error.message)
            }
        },
    )?;
    Ok(new)
}

/// Parses a configuration, which is usually JSON regardless of its Content-Type. Also returns the
/// message of Go's YAML decoder for each duplicate key.
#[doc(hidden)]
pub fn read_config(body: &Bytes) -> Result<(Tree, Vec<String>)> {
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
    Apply {
        kind,
        config,
        manager,
        convert: &|_, _| None,
    }
    .run(old, force, now)
}

#[derive(Clone, Copy)]
struct Apply<'a> {
    kind: &'a Kind,
    config: &'a Tree,
    manager: &'a Manager,
    convert: Convert<'a>,
}

impl<'a> Apply<'a> {
    fn run(self, live: Option<&Tree>, force: bool, now: &str) -> Result<Tree> {
        let Self {
            kind,
            config,
            manager,
            convert,
        } = self;
        let mut own = Entry::new(manager, now, self.applied()?);
        let old = match live {
            Some(old) => old,
            None => &zero(kind),
        };
        let nothing;
        let mut entries = entries::stored(entries::list(old));
        if entries.is_empty() && live.is_some() {
            nothing = zero(kind);
            let existing = Changes::owned(kind, &manager.subresource, &nothing, old).written;
            let mut ancestor = Entry::new(manager, now, existing);
            (ancestor.name, ancestor.applies) = ("before-first-apply".into(), false);
            entries.push(ancestor);
        }
        reconcile(kind, &mut entries);
        let place = entries
            .iter()
            .position(|entry| entry.identity() == own.identity());
        let mut last = place.map(|place| entries.remove(place));

        let mut new = old.clone();
        merge(&kind.schema, kind.root, &mut new, config);
        if let Some(last) = &mut last {
            self.prune(&mut new, last, own.set(), &mut entries);
        }
        if !entries.is_empty() {
            let changes = Changes::owned(kind, &manager.subresource, old, &new);
            let mut conflicts = Conflicts::default();
            Transition {
                old,
                new: &new,
                manager,
                convert,
            }
            .each(&changes, &mut entries, &mut |entry, changes| {
                if !force {
                    conflicts.add(entry, changes);
                }
                changes.release(entry);
            });
            if !conflicts.is_empty() && manager.name == last_applied::MANAGER {
                conflicts.allow(&last_applied::unchanged_paths(kind, old).unwrap_or_default());
            }
            if !conflicts.is_empty() {
                return Err(conflicts.into_status());
            }
        }

        // Every configuration has identifying fields such as the name, but they have no owner.
        strip(own.set());
        if new.equal(new.root(), old, old.root()) {
            own.time = last.map(|last| last.time).unwrap_or_default();
        }
        entries.push(own);
        entries::put(&mut new, entries::write(entries));
        if manager.name == last_applied::MANAGER {
            last_applied::renew(&mut new, config);
        }
        Ok(new)
    }

    /// Returns the paths of the configuration that this subresource can change.
    fn applied(self) -> Result<Set<'a>> {
        let Self { kind, config, .. } = self;
        let mut set = owned(&kind.schema, kind.root, TypedValue::root(config)).map_err(|why| {
            let [namespace, name] =
                ["namespace", "name"].map(|name| config.text(config.root(), &["metadata", name]));
            let Kind {
                group,
                version,
                kind,
                ..
            } = kind;
            let object = format!("({namespace}/{name}; {group}/{version}, Kind={kind})");
            Status::new(
                500,
                "",
                format!("failed to create typed patch object {object}: {why}"),
            )
        })?;
        Scope::of(kind, &self.manager.subresource).restrict(&mut set);
        Ok(set)
    }

    /// Removes the fields that the manager has applied `last`, and that have no owner left.
    fn prune<'s>(
        self,
        new: &mut Tree,
        last: &mut Entry<'_>,
        applied: &Set<'s>,
        others: &mut [Entry<'s>],
    ) {
        if last.set().is_subset(applied) {
            return;
        }
        let mut all = applied.clone();
        others.iter_mut().for_each(|entry| all.unite(entry.set()));
        // A configuration without metadata must not release the object's identity.
        all.unite(&Set::of_field("metadata"));
        let version = &self.manager.api_version;
        if last.api_version != **version
            && let Some((kind, mut converted)) = (self.convert)(new, &last.api_version)
        {
            prune(&kind.schema, kind.root, &mut converted, last.set(), &all);
            if let Some((_, pruned)) = (self.convert)(&converted, version) {
                // Only the removals count: conversion also sets defaults.
                let (Self { kind, manager, .. }, merged) = (self, new.clone());
                let removed = Changes::owned(kind, &manager.subresource, &merged, &pruned).removed;
                return prune(&kind.schema, kind.root, new, &removed, &all);
            }
        }
        prune(&self.kind.schema, self.kind.root, new, last.set(), &all);
    }
}
