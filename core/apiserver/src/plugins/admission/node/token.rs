//! Service account tokens that a node may request.
//!
//! Source: `admitServiceAccount` in `plugin/pkg/admission/noderestriction/admission.go`.

use crate::{
    extend::Context,
    plugins::admission::{forbidden, items},
    request::{Info, Write},
    storage::View,
};
use luthier_object::{
    status::{Result, Status, go_quote},
    tree::{NodeId, Tree},
};

/// Requires a token that is bound to a pod of `node`, for an audience that the pod uses.
pub(super) async fn check(
    cx: &Context,
    write: &Write<'_>,
    request: &Tree,
    node: &str,
) -> Result<()> {
    let refuse = |why: &str| Err(forbidden(write, Some(request), why));
    let bound = |field| request.text(request.root(), &["spec", "boundObjectRef", field]);
    let (name, uid) = (bound("name"), bound("uid"));
    if bound("apiVersion") != "v1" || bound("kind") != "Pod" || name.is_empty() {
        return refuse("node requested token not bound to a pod");
    }
    if uid.is_empty() {
        return refuse("node requested token with a pod binding without a uid");
    }
    let pod = cx.find("", "pods", write.namespace, &name).await?;
    let pod = pod.ok_or_else(|| Status::not_found("", "pods", &name))?;
    if pod.text(pod.root(), &["metadata", "uid"]) != uid {
        return refuse(&format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The \
             object might have been deleted and then recreated"
        ));
    }
    if pod.text(pod.root(), &["spec", "nodeName"]) != node {
        return refuse("node requested token bound to a pod scheduled on a different node");
    }
    let audiences: Vec<NodeId> = items(request, request.root(), &["spec", "audiences"]).collect();
    let audience = match audiences[..] {
        [] => Default::default(),
        [one] => request.str(one).unwrap_or_default(),
        _ => return refuse("node may only request 0 or 1 audiences"),
    };
    let granted = Info {
        verb: "request-serviceaccounts-token-audience".into(),
        is_resource: true,
        version: "v1".into(),
        resource: audience.to_string(),
        namespace: write.namespace.into(),
        name: write.name.into(),
        ..Info::default()
    };
    let who = &write.request.identity;
    if uses_audience(&cx.view(), &pod, &audience) || cx.allows(who, &granted).await {
        return Ok(());
    }
    refuse(&format!(
        "audience {} not found in pod spec volume, {} is not authorized to request tokens for this \
         audience",
        go_quote(&audience),
        who.name
    ))
}

/// Returns whether a projected volume of the pod, or the CSI driver of a volume, names `audience`.
fn uses_audience(view: &View, pod: &Tree, audience: &str) -> bool {
    items(pod, pod.root(), &["spec", "volumes"]).any(|volume| {
        let projected = items(pod, volume, &["projected", "sources"])
            .filter_map(|source| pod.get(source, "serviceAccountToken"))
            .any(|token| pod.text(token, &["audience"]) == audience);
        projected
            || csi_driver(view, pod, volume).is_some_and(|driver| {
                items(&driver, driver.root(), &["spec", "tokenRequests"])
                    .any(|token| driver.text(token, &["audience"]) == audience)
            })
    })
}

fn csi_driver(view: &View, pod: &Tree, volume: NodeId) -> Option<Tree> {
    let field = |tree: &Tree, path: &[&str]| tree.text(tree.root(), path).into_owned();
    let mut driver = pod.text(volume, &["csi", "driver"]).into_owned();
    if driver.is_empty() {
        let claim = match pod.get(volume, "ephemeral") {
            Some(_) => format!(
                "{}-{}",
                field(pod, &["metadata", "name"]),
                pod.text(volume, &["name"])
            ),
            None => pod
                .text(volume, &["persistentVolumeClaim", "claimName"])
                .into_owned(),
        };
        let namespace = field(pod, &["metadata", "namespace"]);
        let claim = view
            .get("", "persistentvolumeclaims", &namespace, &claim)?
            .tree();
        let bound = view.get(
            "",
            "persistentvolumes",
            "",
            &field(&claim, &["spec", "volumeName"]),
        )?;
        driver = field(&bound.tree(), &["spec", "csi", "driver"]);
    }
    Some(
        view.get("storage.k8s.io", "csidrivers", "", &driver)?
            .tree(),
    )
}
