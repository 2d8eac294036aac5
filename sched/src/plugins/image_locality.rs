//! Source: `pkg/scheduler/framework/plugins/imagelocality/image_locality.go`.

use crate::{NodeId, PodInfo, Scope, ScorePlugin, Snapshot};

/// A score plugin that prefers nodes that already have the pod's images.
///
/// An image adds more to the score the larger it is and the more nodes have it.
#[derive(Debug, Default)]
pub struct ImageLocality;

const MIB: i64 = 1 << 20;
/// The total image size up to which a node scores 0, because so little is pulled quickly.
const MIN_THRESHOLD_BYTES: i64 = 23 * MIB;
/// The image size per container at which a node reaches the maximum score.
const MAX_BYTES_PER_CONTAINER: i64 = 1000 * MIB;

impl ScorePlugin for ImageLocality {
    fn name(&self) -> &'static str {
        "ImageLocality"
    }

    fn reads_annotations(&self) -> bool {
        false
    }

    fn scope(&self) -> Scope {
        Scope::Node
    }

    fn stands_alone(&self) -> bool {
        true
    }

    fn score(&mut self, pod: &PodInfo, cluster: &Snapshot, nodes: &[NodeId], out: &mut [i64]) {
        let mut known = pod
            .images
            .iter()
            .filter(|name| cluster.image(name).is_some());
        if known.next().is_none() {
            return; // No node has any of the images.
        }
        let node_count = cluster.nodes().len() as f64;
        for (size, nodes_with_image) in pod.images.iter().filter_map(|name| cluster.image(name)) {
            let scaled_size = (size as f64 * (nodes_with_image.len() as f64 / node_count)) as i64;
            // Both lists are sorted, so one pass finds their intersection.
            let mut nodes_with_image = nodes_with_image.iter().peekable();
            for (out, node) in out.iter_mut().zip(nodes) {
                while nodes_with_image.next_if(|n| *n < node).is_some() {}
                if nodes_with_image.peek() == Some(&node) {
                    *out += scaled_size;
                }
            }
        }
        let max_bytes =
            (MAX_BYTES_PER_CONTAINER * i64::from(pod.containers)).max(MIN_THRESHOLD_BYTES + 1);
        for out in out {
            *out = 100 * ((*out).clamp(MIN_THRESHOLD_BYTES, max_bytes) - MIN_THRESHOLD_BYTES)
                / (max_bytes - MIN_THRESHOLD_BYTES);
        }
    }
}
