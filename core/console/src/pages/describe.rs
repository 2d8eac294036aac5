//! The parts of a summary that depend on the object's kind. They follow `kubectl describe`
//! (`staging/src/k8s.io/kubectl/pkg/describe/describe.go`).

mod access;
mod data;
mod fields;
mod namespace;
mod network;
mod node;
mod pod_spec;
mod references;
mod storage;
mod values;

pub(super) use data::decoded_text;
pub(super) use fields::facts;
pub(super) use references::missing;

use super::{list, object::Object};
use crate::{error::Result, table::Query, view};
use maud::Markup;

const MAX_JOBS: usize = 25;

/// Returns the sections that follow the facts of an object.
pub(super) async fn sections(object: &Object<'_>) -> Vec<Markup> {
    let value = &object.value;
    let namespace = object.namespace;
    let one = |title: &str, content: Markup| vec![view::section(title, Ok(content))];

    let mut sections = match &*object.kind.id {
        "configmaps" | "secrets" => one("Data", data::entries(object)),
        "roles.rbac.authorization.k8s.io" | "clusterroles.rbac.authorization.k8s.io" => {
            one("Rules", access::rules(value))
        }
        "rolebindings.rbac.authorization.k8s.io"
        | "clusterrolebindings.rbac.authorization.k8s.io" => access::binding(object).await,
        "services" => network::service(object).await,
        "endpointslices.discovery.k8s.io" => {
            one("Endpoints", network::endpoints(std::slice::from_ref(value)))
        }
        "ingresses.networking.k8s.io" => network::ingress(namespace, value),
        "networkpolicies.networking.k8s.io" => network::policy(namespace, value),
        "persistentvolumeclaims" => vec![view::section("Used by", storage::users(object).await)],
        "persistentvolumes" => one("Source", storage::source(value)),
        "nodes" => one("Resources", node::resources(object).await),
        "namespaces" => namespace::contents(object).await,
        "resourcequotas" => one("Quota", namespace::quotas(std::slice::from_ref(value))),
        "limitranges" => one("Limits", namespace::limits(std::slice::from_ref(value))),
        "cronjobs.batch" => vec![view::section("Jobs", jobs(object).await)],
        _ => Vec::new(),
    };
    if let Some(pod) = object.pod_template() {
        sections.extend(pod_spec::sections(namespace, &pod["spec"]));
    }
    sections
}

/// Renders the newest Jobs of a CronJob.
async fn jobs(cron_job: &Object<'_>) -> Result<Markup> {
    let cx = cron_job.cx;
    let kind = cx.kinds().await?.by_id("jobs.batch")?;
    let uid = cron_job.uid().to_owned();
    let query = Query {
        filter: Some(Box::new(move |row| {
            let mut owners = row.metadata().owner_references.iter();
            owners.any(|owner| owner.uid == uid)
        })),
        sort: "Age".into(),
        ..Query::first(MAX_JOBS)
    };

    let table = query.run(cx, &kind.collection(cron_job.namespace)).await?;
    if table.total == 0 {
        return Ok(view::empty("No Jobs."));
    }
    Ok(list::rows(cx, kind, &table, false, None))
}
