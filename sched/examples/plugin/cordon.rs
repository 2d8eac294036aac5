use luthier_sched::*;

/// A filter that rejects cordoned nodes, unless the pod tolerates the unschedulable taint.
#[derive(Debug)]
pub(crate) struct Cordon;

impl NodeFilter for Cordon {
    const REASONS: &'static [Reason] = &[Reason::fixed("node(s) were cordoned", Resolution::None)];
    const SCOPE: Scope = Scope::Node;
    type View<'a> = (bool, &'a NodeSet);

    fn name(&self) -> &'static str {
        "Cordon"
    }

    fn view<'a>(&self, pod: &'a PodInfo, cluster: &'a Snapshot) -> Self::View<'a> {
        let taint = Taint::new(
            "node.kubernetes.io/unschedulable",
            "",
            TaintEffect::NoSchedule,
        );
        (pod.tolerates(&taint), cluster.unschedulable())
    }

    fn fits((tolerated, cordoned): &Self::View<'_>, node: NodeId) -> Result<(), ReasonId> {
        if !tolerated && cordoned.contains(node) {
            Err(ReasonId(0))
        } else {
            Ok(())
        }
    }
}
