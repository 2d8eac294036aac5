//! The admission webhooks and policies that objects of `admissionregistration.k8s.io` configure.

mod call;
mod expression;
mod matching;
mod mutating;
mod policy;
mod reinvocation;
mod subject;
mod type_checking;
mod validating;
mod webhook;

pub(crate) use type_checking::check_types;

use crate::{
    dial::Dialer,
    extend::{Admission, Context, Operation, Review},
    offload,
    storage::{Derived, Object, View},
};
use luthier_cel::allowance;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

const GROUP: &str = "admissionregistration.k8s.io";

pub(super) fn mutating(dialer: Arc<Dialer>) -> [Arc<dyn Admission>; 2] {
    [
        Arc::new(mutating::MutatingPolicies::new()),
        Arc::new(webhook::Webhooks::new(dialer, true)),
    ]
}

pub(super) fn validating(dialer: Arc<Dialer>) -> [Arc<dyn Admission>; 2] {
    [
        Arc::new(validating::ValidatingPolicies::new()),
        Arc::new(webhook::Webhooks::new(dialer, false)),
    ]
}

/// Returns whether no webhook or policy sees a write. An eviction has passed them as a create, and is
/// not shown again as a deletion. The server's own writes are hidden where a webhook that is down
/// could not come up without them: during the start, and for the API's endpoints.
fn is_hidden(cx: &Context, review: &Review<'_>) -> bool {
    let is_vital = || {
        !cx.has_started.load(Ordering::Relaxed)
            || matches!(&*review.kind.plural, "endpoints" | "endpointslices")
    };
    review.request.is_internal() && is_vital()
        || review.operation == Operation::Delete && review.request.info.verb == "create"
}

/// Compiled objects by name, each with its revision.
type Entries<T> = BTreeMap<Arc<str>, (u64, Arc<T>)>;

/// The objects of one resource, each compiled once for each of its revisions.
struct Compiled<T> {
    collection: String,
    compile: fn(&Context, &Object) -> T,
    /// Locked during a compilation, so it is used only off the runtime.
    entries: Derived<Entries<T>>,
    /// A copy of `entries` that is never locked for long.
    published: Derived<Entries<T>>,
}

impl<T> Compiled<T> {
    fn new(plural: &str, compile: fn(&Context, &Object) -> T) -> Self {
        Self {
            collection: format!("{GROUP}/{plural}"),
            compile,
            entries: Derived::default(),
            published: Derived::default(),
        }
    }

    fn is_empty(&self, cx: &Context) -> bool {
        cx.view().collection(&self.collection).is_empty()
    }

    async fn get(&self, cx: &Context) -> Arc<Entries<T>> {
        let resources = [self.collection.as_str()];
        if let Some(entries) = self.published.current(&cx.view(), &resources) {
            return entries;
        }

        offload::long_stage().await;
        let view = cx.view();
        let entries = allowance::exempt(|| self.compile_changes(cx, &view));
        self.published
            .get(&view, &resources, |_| Entries::clone(&entries))
    }

    fn compile_changes(&self, cx: &Context, view: &View) -> Arc<Entries<T>> {
        self.entries.get(view, &[&self.collection], |before| {
            let mut all = Entries::new();
            for object in view.collection(&self.collection).iter() {
                let known = before
                    .and_then(|all| all.get(object.key()))
                    .filter(|(revision, _)| *revision == object.revision());
                let entry = known
                    .cloned()
                    .unwrap_or_else(|| (object.revision(), Arc::new((self.compile)(cx, object))));
                all.insert(object.key().clone(), entry);
            }
            all
        })
    }
}
