//! Reads what the API has about a bound pod, and formats the steps that the pod waits in.

use super::waits::{NodeView, Observed, Wait, waits};
use crate::output::remark;
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{Event, Node, Pod},
    },
    jiff::Timestamp,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use luthier_env::{Env, error_chain};

const LEASE_NAMESPACE: &str = "kube-node-lease";

/// Returns the text for a pod that is bound and not Ready, or terminating. It needs only the right
/// to get the pod; the node and the events add causes.
pub(super) async fn describe(
    env: &Env,
    client: &Client,
    namespace: &str,
    name: &str,
) -> Option<String> {
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let pod = or_remark("the pod", pods.get_opt(name).await)??;
    let node_name = pod.spec.as_ref()?.node_name.as_deref()?;

    let events = Api::<Event>::namespaced(client.clone(), namespace);
    let of_pod = ListParams::default().fields(&format!("involvedObject.uid={}", pod.uid()?));
    let events = or_remark("the pod's events", events.list(&of_pod).await);
    let observed = Observed {
        pod: &pod,
        node: read_node(client, node_name).await,
        events: events.map(|list| list.items).unwrap_or_default(),
        now: luthier_kube::time(env.wall()).0,
    };

    let waits = waits(&observed);
    if waits.is_empty() {
        return None;
    }
    let steps = String::from_iter(waits.iter().map(|wait| render(wait, observed.now)));
    Some(format!(
        "{namespace}/{name} is not ready on {node_name}.\n{steps}"
    ))
}

async fn read_node(client: &Client, name: &str) -> NodeView {
    let nodes = Api::<Node>::all(client.clone());
    let node = match or_remark("the pod's node", nodes.get_opt(name).await) {
        None => return NodeView::Unreadable,
        Some(None) => return NodeView::Missing,
        Some(Some(node)) => node,
    };

    let leases = Api::<Lease>::namespaced(client.clone(), LEASE_NAMESPACE);
    let lease = or_remark("the node's Lease", leases.get_opt(name).await).flatten();
    NodeView::Found {
        conditions: node.status.and_then(|s| s.conditions).unwrap_or_default(),
        lease: lease.and_then(|lease| lease.spec),
    }
}

fn or_remark<T>(subject: &str, read: kube::Result<T>) -> Option<T> {
    let cause = match read {
        Ok(value) => return Some(value),
        Err(kube::Error::Api(status)) => status.message,
        Err(error) => error_chain(&error),
    };
    remark(&format!("cannot read {subject}: {cause}"));
    None
}

pub(super) fn render(wait: &Wait, now: Timestamp) -> String {
    // A container writes some of these messages, so they must not control the terminal.
    let line = |label: &str, text: &str| {
        let text = text.trim().replace(char::is_control, " ");
        format!("  {label:7}{text}\n")
    };

    let mut text = line("step:", &wait.step);
    if let Some(since) = wait.since {
        let seconds = now.duration_since(since).as_secs().max(0);
        let age = match seconds {
            ..120 => format!("{seconds} s"),
            120..7200 => format!("{} min", seconds / 60),
            _ => format!("{} hours", seconds / 3600),
        };
        text += &line(
            "since:",
            &format!("{} ({age} ago)", since.strftime("%FT%TZ")),
        );
    }
    text.extend(wait.causes.iter().map(|cause| line("why:", cause)));
    text
}
