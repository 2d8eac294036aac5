//! Priority admission: resolves a pod's PriorityClass, and guards the default and the system classes.
//!
//! Source: `plugin/pkg/admission/priority/admission.go`.

use super::{forbidden, is_core, is_create, is_to};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    storage::{Derived, Object},
};
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};
use std::sync::Arc;

const COLLECTION: &str = "scheduling.k8s.io/priorityclasses";
const SYSTEM_CLASSES: [&str; 2] = ["system-node-critical", "system-cluster-critical"];

#[derive(Default)]
pub(super) struct Priority {
    classes: Derived<Vec<Class>>,
}

struct Class {
    name: String,
    value: i64,
    policy: String,
    is_default: bool,
}

#[async_impl]
impl Admission for Priority {
    fn name(&self) -> &str {
        "Priority"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        is_core(review, "pods") || is_to(review, "scheduling.k8s.io", "priorityclasses", "")
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        let Some(pod) = new.filter(|_| is_core(review, "pods")) else {
            return Ok(());
        };
        let Some(old) = review.old else {
            return resolve(&self.classes(cx), pod)
                .map_err(|why| forbidden(review, Some(pod), why));
        };
        let spec = pod.object_at(pod.root(), "spec");
        for field in ["priority", "preemptionPolicy"] {
            if let (None, Some(value)) = (pod.get(spec, field), old.path(&["spec", field])) {
                pod.graft(spec, field, old, value);
            }
        }
        Ok(())
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let why = match new {
            _ if is_core(review, "pods") => None,
            // Kubernetes does not apply this rule to `deletecollection`.
            None if review.request.info.verb == "delete"
                && SYSTEM_CLASSES.contains(&review.name) =>
            {
                Some("this is a system priority class and cannot be deleted".to_owned())
            }
            Some(class) if is_default(class) => {
                let classes = self.classes(cx);
                let other = default_of(&classes)
                    .filter(|other| is_create(review) || other.name != review.name);
                let end = "is already marked as default. Only one default can exist";
                other.map(|other| format!("PriorityClass {} {end}", other.name))
            }
            _ => None,
        };
        why.map_or(Ok(()), |why| Err(forbidden(review, new, why)))
    }
}

impl Priority {
    fn classes(&self, cx: &Context) -> Arc<Vec<Class>> {
        let view = cx.view();
        self.classes.get(&view, &[COLLECTION], |_| {
            view.collection(COLLECTION)
                .iter()
                .map(|class| read(class))
                .collect()
        })
    }
}

fn read(object: &Object) -> Class {
    let class = object.tree();
    Class {
        name: object.name().to_owned(),
        value: class
            .path(&["value"])
            .and_then(|at| class.i64(at))
            .unwrap_or(0),
        policy: class.text(class.root(), &["preemptionPolicy"]).into_owned(),
        is_default: is_default(&class),
    }
}

fn is_default(class: &Tree) -> bool {
    class.path(&["globalDefault"]).and_then(|at| class.bool(at)) == Some(true)
}

/// Returns the default class; if there are several, the lowest.
fn default_of(classes: &[Class]) -> Option<&Class> {
    classes
        .iter()
        .filter(|class| class.is_default)
        .min_by_key(|class| class.value)
}

fn resolve(classes: &[Class], pod: &mut Tree) -> std::result::Result<(), String> {
    let spec = pod.object_at(pod.root(), "spec");
    let class = match &*pod.text(spec, &["priorityClassName"]) {
        "" => default_of(classes),
        name => {
            let found = classes.iter().find(|class| class.name == name);
            Some(found.ok_or_else(|| format!("no PriorityClass with name {name} was found"))?)
        }
    };
    if let Some(class) = class {
        pod.set(spec, "priorityClassName", &*class.name);
    }
    let (value, policy) = class.map_or((0, "PreemptLowerPriority"), |class| {
        (class.value, &*class.policy)
    });
    let conflict = |what: &str, given: &str, computed: &str| {
        Err(format!(
            "the {what} ({given}) must not be provided in pod spec; priority admission controller \
             computed {computed} from the given PriorityClass name"
        ))
    };
    if let Some(given) = pod.get(spec, "priority").and_then(|at| pod.i64(at))
        && given != value
    {
        return conflict(
            "integer value of priority",
            &given.to_string(),
            &value.to_string(),
        );
    }
    pod.set(spec, "priority", value);
    if !policy.is_empty() {
        if let Some(given) = pod.field_str(spec, "preemptionPolicy")
            && given != policy
        {
            return conflict("string value of PreemptionPolicy", &given, policy);
        }
        pod.set(spec, "preemptionPolicy", policy);
    }
    Ok(())
}
