//! The deprecated `componentstatuses`, which report the store and the elected components.

use super::Call;
use crate::{
    cache::{Object, encode},
    http::ApiResponse,
    status::{Result, Status},
    tree::Tree,
};
use jiff::Timestamp;
use serde_json::{Value, json};
use std::sync::Arc;

const NAMES: [&str; 3] = ["controller-manager", "etcd-0", "scheduler"];

impl Call {
    pub(super) async fn component_status(&self) -> Result<ApiResponse> {
        self.request
            .warn("v1 ComponentStatus is deprecated in v1.19+");
        match self.name() {
            "" => {}
            name if NAMES.contains(&name) => return self.answer(200, self.component(name).await?),
            // Only here does Kubernetes name the kind instead of the resource.
            name => return Err(Status::not_found("", "componentstatus", name)),
        }
        let selector = self.list_options(false)?.selector;
        let mut all = Vec::new();
        for name in NAMES {
            let text = encode(&self.component(name).await?);
            let text = text.ok_or_else(|| Status::internal("no metadata"))?;
            let object = Object::new(&self.resource, name, text, 0).map_err(Status::internal)?;
            all.extend(selector.matches(&object).then(|| Arc::new(object)));
        }
        self.answer_list(b"{}", &all).await
    }

    async fn component(&self, name: &str) -> Result<Tree> {
        let mut condition = match name {
            "etcd-0" => match self.server.fresh().await {
                Ok(_) => json!({"status": "True", "message": "ok"}),
                Err(status) => json!({"status": "False", "error": status.message}),
            },
            name => self.leadership(&format!("kube-{name}")),
        };
        condition["type"] = json!("Healthy");
        let status = json!({
            "kind": "ComponentStatus", "apiVersion": "v1",
            "metadata": {"name": name}, "conditions": [condition],
        });
        Tree::from_serialize(&status).map_err(Status::internal)
    }

    /// Returns the condition of a component, which is healthy while its Lease is held.
    fn leadership(&self, name: &str) -> Value {
        let view = self.server.view();
        let Some(lease) = view.get("coordination.k8s.io", "leases", "kube-system", name) else {
            let message = format!("there is no Lease kube-system/{name}");
            return json!({"status": "Unknown", "message": message});
        };
        let lease = lease.tree();
        let field = |name| lease.text(lease.root(), &["spec", name]);
        let seconds = lease.path(&["spec", "leaseDurationSeconds"]);
        let seconds = seconds.and_then(|at| lease.i64(at)).unwrap_or(0);
        let now = i128::from(self.server.env.wall().0);
        let current = field("renewTime").parse().is_ok_and(|renewed: Timestamp| {
            renewed.as_nanosecond() + i128::from(seconds) * 1_000_000_000 > now
        });
        match current && !field("holderIdentity").is_empty() {
            true => json!({"status": "True", "message": "ok"}),
            false => {
                let error = format!("no instance holds the Lease kube-system/{name}");
                json!({"status": "False", "error": error})
            }
        }
    }
}
