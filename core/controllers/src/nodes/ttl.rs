//! The TTL controller: annotates nodes with the time for which kubelets may cache ConfigMaps and
//! Secrets.
//!
//! Source: `pkg/controller/ttl/ttl_controller.go`.

use crate::{
    error::{Error, Result},
    live::concurrently,
    writer::{Writer, patch_params},
};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::{Api, ResourceExt, api::Patch};
use luthier_core::{ControlLoop, Ctx, Delta, Next, Sources};
use luthier_kube::{ApiError, Objects, version_of};
use luthier_macros::async_impl;
use serde_json::json;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";
/// The minimum and maximum cluster size for each TTL in seconds. The ranges overlap, so that a
/// cluster at a boundary does not rewrite all its nodes whenever one joins or leaves.
const STEPS: [(usize, usize, &str); 5] = [
    (0, 100, "0"),
    (90, 500, "15"),
    (450, 1000, "30"),
    (900, 2000, "60"),
    (1800, usize::MAX, "300"),
];

#[derive(Debug)]
pub(crate) struct TtlController {
    pub(crate) nodes: Objects<Node>,
    pub(crate) writer: Writer,
    /// The current index into [`STEPS`].
    pub(crate) step: AtomicUsize,
}

fn step_for(nodes: usize, mut step: usize) -> usize {
    while nodes > STEPS[step].1 {
        step += 1;
    }
    while nodes < STEPS[step].0 {
        step -= 1;
    }
    step
}

fn ttl(node: &Node) -> Option<&str> {
    node.annotations().get(ANNOTATION).map(String::as_str)
}

#[async_impl]
impl ControlLoop for TtlController {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "ttl-controller"
    }

    fn sources(&self, s: &mut Sources<()>) {
        s.stream(self.nodes.subscribe().map(|delta| match delta {
            Delta::Upsert {
                old: Some(old),
                new,
            } if old.uid() == new.uid() && ttl(&old) == ttl(&new) => vec![],
            _ => vec![()],
        }));
    }

    async fn reconcile(&self, _: &Ctx, (): &()) -> Result<Next> {
        self.nodes.ready().await;
        let mut nodes = self.nodes.list();
        let step = step_for(nodes.len(), self.step.load(Relaxed));
        self.step.store(step, Relaxed);
        let seconds = STEPS[step].2;
        nodes.retain(|node| ttl(node) != Some(seconds));

        let names = Vec::from_iter(nodes.iter().map(|node| node.name_any()));
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { ANNOTATION: seconds } } }));
        let api = Api::<Node>::all(self.writer.client().clone());
        let params = patch_params();
        let writes = Vec::from_iter(names.iter().map(|name| {
            tracing::debug!(
                node = name,
                seconds,
                reason = "it follows the number of nodes",
                "setting a TTL"
            );
            api.patch(name, &params, &patch)
        }));
        let mut written = 0;
        for (name, result) in names.iter().zip(concurrently(writes).await) {
            match result {
                Ok(node) => written = written.max(version_of(&node)),
                Err(e) if e.is_not_found() => {}
                Err(e) => return Err(Error::api("annotate the node", name, e)),
            }
        }
        self.nodes.observed(written).await;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_step_changes_only_outside_the_overlap() {
        let cases = [
            (100, 0, 0),
            (101, 0, 1),
            (90, 1, 1),
            (89, 1, 0),
            (5000, 0, 4),
            (0, 4, 0),
        ];
        for (nodes, old, new) in cases {
            assert_eq!(step_for(nodes, old), new, "{nodes} nodes");
        }
    }
}
