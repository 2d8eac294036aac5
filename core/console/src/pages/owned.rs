//! The tree of the objects that an object owns. The API has no index of owners, so this lists every
//! kind in the owner's scope.

use super::object::Object;
use crate::{discovery::Kind, error::Result, table::Cursor, view};
use maud::{Markup, html};
use std::{collections::BTreeMap, sync::Arc};

const MAX_DEPTH: usize = 16;
const MAX_SHOWN_OBJECTS: usize = 1000;

/// Dependents by the UID of their owner.
type Dependents<'a> = BTreeMap<String, Vec<Arc<Dependent<'a>>>>;

struct Dependent<'a> {
    kind: &'a Kind,
    uid: String,
    namespace: String,
    name: String,
    status: String,
    ready: String,
    tone: &'static str,
}

pub(super) async fn tab(owner: &Object<'_>) -> Result<Markup> {
    let (mut dependents, mut unread) = (Dependents::new(), Vec::new());
    for kind in owner.cx.kinds().await?.listable() {
        let is_in_scope = kind.is_namespaced || !owner.kind.is_namespaced;
        let is_stored = kind.allows("watch") && kind.name != "Event";
        if is_in_scope && is_stored && collect(owner, kind, &mut dependents).await.is_err() {
            unread.push(kind.title());
        }
    }
    let mut room = MAX_SHOWN_OBJECTS;
    Ok(html! {
        @if dependents.contains_key(owner.uid()) {
            div.tree.card {
                span.muted { (owner.kind.name) } " " b { (owner.name) }
                (branch(owner.uid(), &mut dependents, 0, &mut room))
            }
        } @else { (view::empty("No object names this one as its owner.")) }
        @if !unread.is_empty() {
            p.muted { "These kinds could not be listed: " (unread.join(", ")) "." }
        }
    })
}

async fn collect<'a>(owner: &Object<'_>, kind: &'a Kind, all: &mut Dependents<'a>) -> Result {
    let mut cursor = Cursor::new(&kind.collection(owner.namespace));
    let mut has_dependents = false;
    while let Some(rows) = cursor.next(owner.cx).await? {
        for row in rows {
            let object = row.metadata();
            if !object.owner_references.is_empty() {
                owner.cx.memory.add(row.bytes())?;
            }
            let dependent = Arc::new(Dependent {
                kind,
                uid: object.uid.clone(),
                namespace: object.namespace.clone(),
                name: object.name.clone(),
                status: row.named(&cursor.columns, "Status").into(),
                ready: row.named(&cursor.columns, "Ready").into(),
                tone: row.state.tone(),
            });
            for reference in &object.owner_references {
                all.entry(reference.uid.clone())
                    .or_default()
                    .push(dependent.clone());
                has_dependents = true;
            }
        }
    }
    if has_dependents {
        cursor.watch(owner.cx);
    }
    Ok(())
}

/// Renders the dependents of `uid`, and removes them so that a cycle of owners ends.
fn branch(uid: &str, all: &mut Dependents<'_>, depth: usize, room: &mut usize) -> Markup {
    let Some(children) = all.remove(uid) else {
        return html! {};
    };
    let shown = if depth < MAX_DEPTH {
        children.len().min(*room)
    } else {
        0
    };
    *room -= shown;
    html! {
        ul {
            @for child in &children[..shown] {
                li data-key=(child.uid) {
                    span.muted { (child.kind.name) } " "
                    a href=(child.kind.page(&child.namespace, &child.name)) { (child.name) } " "
                    @if !child.status.is_empty() { (view::badge(child.tone, &child.status)) }
                    @if !child.ready.is_empty() { span.muted { " ready: " (child.ready) } }
                    (branch(&child.uid, all, depth + 1, room))
                }
            }
            @if shown < children.len() { li.muted { (children.len() - shown) " more" } }
        }
    }
}
