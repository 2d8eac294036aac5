//! The plugin NodeRevocation, which Kubernetes lacks. It guards the records of revoked nodes, and
//! the writes that must not miss a revocation on another server.

use super::{forbidden, is_core, is_create, is_to, reserved::UPDATE_SERVERS};
use crate::{
    builtin::core::servers_without_revocation,
    extend::{Admission, Context, Reinvocation, Review},
    request::Write,
    revocation::{NAMESPACE, NodeCertificate},
};
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};
use luthier_pki::Revocation;

pub(super) struct NodeRevocation;

#[async_impl]
impl Admission for NodeRevocation {
    fn name(&self) -> &str {
        "NodeRevocation"
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        is_system_map(review) || creates_request(review) || creates_node(review)
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        if creates_request(review) {
            // The strategy takes the request's generation from the cache.
            cx.storage.fresh().await?;
        }
        if let Some(record) = new
            && is_record(review, record)
        {
            // The version shows a client that this server enforces the record.
            let data = record.object_at(record.root(), "data");
            record.set(data, "version", Revocation::RECORD_VERSION);
        }
        Ok(())
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let user = &review.request.identity;
        // A Node would bring the machine back into the pod network.
        if creates_node(review)
            && let Some(certificate) = NodeCertificate::of(user)
        {
            return certificate.check_store(&cx.storage).await;
        }

        if !review.old.or(new).is_some_and(|map| is_record(review, map)) {
            return Ok(());
        }
        if !cx.allows(user, &UPDATE_SERVERS.info()).await {
            let why = format!("changing a node's revocation needs the right to {UPDATE_SERVERS}");
            return Err(forbidden(review, new, why));
        }

        let older = servers_without_revocation(&cx.storage.fresh().await?);
        if new.is_some() && !older.is_empty() {
            let why = format!(
                "these servers run a release that ignores revocations: {}. Upgrade them first",
                older.join(", ")
            );
            return Err(forbidden(review, new, why));
        }
        Ok(())
    }
}

fn creates_request(write: &Write<'_>) -> bool {
    is_create(write)
        && is_to(
            write,
            "certificates.k8s.io",
            "certificatesigningrequests",
            "",
        )
}

fn creates_node(write: &Write<'_>) -> bool {
    is_create(write) && is_core(write, "nodes")
}

fn is_system_map(write: &Write<'_>) -> bool {
    write.namespace == NAMESPACE && is_core(write, "configmaps")
}

fn is_record(write: &Write<'_>, object: &Tree) -> bool {
    let name = object.text(object.root(), &["metadata", "name"]);
    is_system_map(write) && name.starts_with(Revocation::RECORD_PREFIX)
}
