//! Admission that sets a pod's default tolerations and topology labels.
//!
//! Sources: `plugin/pkg/admission/defaulttolerationseconds/admission.go` and
//! `plugin/pkg/admission/podtopologylabels/admission.go`.

use super::{Plugin, creates_pod, is_core, is_pod_part};
use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    request::Write,
};
use luthier_macros::async_impl;
use luthier_object::{
    status::Result,
    tree::{NodeId, Tree, Value},
};

pub(super) const TOPOLOGY_LABELS: Plugin = Plugin::new("PodTopologyLabels", |write| {
    creates_pod(write) || is_pod_part(write, "binding")
})
.with_mutation(copy_topology_labels);

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const COPIED_LABELS: [&str; 2] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// The `tolerationSeconds` given to pods that do not set their own for an unavailable node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DefaultTolerations {
    /// Seconds that a pod stays on a node that is not ready.
    pub not_ready: i64,
    /// Seconds that a pod stays on a node that is unreachable.
    pub unreachable: i64,
}

impl Default for DefaultTolerations {
    fn default() -> Self {
        Self {
            not_ready: 300,
            unreachable: 300,
        }
    }
}

#[async_impl]
impl Admission for DefaultTolerations {
    fn name(&self) -> &str {
        "DefaultTolerationSeconds"
    }

    fn validates(&self) -> bool {
        false
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        is_core(review, "pods")
    }

    async fn mutate(
        &self,
        _: &Context,
        _: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        if let Some(pod) = new {
            let spec = pod.object_at(pod.root(), "spec");
            tolerations(*self, pod, spec);
        }
        Ok(())
    }
}

/// Copies the node's topology labels to a pod or its Binding.
fn copy_topology_labels(cx: &Context, write: &Write<'_>, new: &mut Tree) {
    let name = match write.subresource {
        "" => new.text(new.root(), &["spec", "nodeName"]),
        _ if new.text(new.root(), &["target", "kind"]) == "Node" => {
            new.text(new.root(), &["target", "name"])
        }
        _ => return,
    };
    let Some(node) = cx.view().collection("/nodes").get_key(&name).cloned() else {
        return;
    };
    for name in COPIED_LABELS {
        if let Some(value) = node.label(name) {
            let root = new.root();
            let metadata = new.object_at(root, "metadata");
            let labels = new.object_at(metadata, "labels");
            new.set(labels, name, value);
        }
    }
}

fn tolerations(default: DefaultTolerations, pod: &mut Tree, spec: NodeId) {
    let tolerates = |pod: &Tree, taint: &str| {
        let list = pod.get(spec, "tolerations").into_iter();
        let mut all = list.flat_map(|l| pod.items(l));
        all.any(|t| {
            let (key, effect) = (pod.text(t, &["key"]), pod.text(t, &["effect"]));
            (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
        })
    };
    let defaults = [
        (NOT_READY, default.not_ready),
        (UNREACHABLE, default.unreachable),
    ];
    // Both taints are checked before a toleration is added.
    let missing =
        defaults.map(|(taint, seconds)| (!tolerates(pod, taint)).then_some((taint, seconds)));
    for (taint, seconds) in missing.into_iter().flatten() {
        let list = pod.array_at(spec, "tolerations");
        let toleration = pod.push(list, Value::Object);
        pod.set(toleration, "key", taint);
        pod.set(toleration, "operator", "Exists");
        pod.set(toleration, "effect", "NoExecute");
        pod.set(toleration, "tolerationSeconds", seconds);
    }
}
