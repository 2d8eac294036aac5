//! The resources of a whole pod, as its status reports them (`convertStatusToAPIStatus` and
//! `convertToAPIPodLevelResourcesStatus` in pkg/kubelet/kubelet_pods.go).

use crate::{agent::qos::total_limit, spec::quantity::ResourceList};
use k8s_openapi::{
    api::core::v1::{Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_apimachinery::quantity;
use luthier_kube::rules::{Side, Totals, pod_totals};

/// Returns the pod's `allocatedResources`.
pub(super) fn allocated(pod: &Pod) -> Option<ResourceList> {
    list(pod, Side::Requests, |_| true)
}

/// Returns the `resources` of a pod without `spec.resources`, given its [`allocated`] ones. While it
/// runs they describe its cgroup, which has a limit only if every container has.
pub(super) fn of_containers(
    pod: &Pod,
    mut allocated: Option<ResourceList>,
    is_running: bool,
) -> ResourceRequirements {
    let is_of_cgroup = |name: &str| matches!(name, "cpu" | "memory");
    let is_enforced = |name: &str| is_of_cgroup(name) && total_limit(pod, name).is_some();
    if let Some(requests) = &mut allocated {
        requests.retain(|name, _| !is_running || is_of_cgroup(name));
    }
    ResourceRequirements {
        requests: allocated.filter(|requests| !requests.is_empty()),
        limits: list(pod, Side::Limits, |name| !is_running || is_enforced(name)),
        claims: None,
    }
}

/// Returns the exact totals. As in Kubernetes, each has the notation of the amount that it equals,
/// or else of the first one that was added up.
fn list(pod: &Pod, side: Side, is_wanted: impl Fn(&str) -> bool) -> Option<ResourceList> {
    let mut list = ResourceList::new();
    for (name, total) in pod_totals(pod, Totals::SPEC, side) {
        if !is_wanted(name) {
            continue;
        }

        let notation = terms(pod, side)
            .filter_map(|amounts| quantity::parse(&amounts.get(name)?.0))
            .filter(|amount| amount.nano() != 0)
            .min_by_key(|amount| amount.nano() != total.to_nano());
        let text = notation.map_or_else(
            || total.to_whole().to_string(),
            |notation| notation.with_nano(total.to_nano()).to_string(),
        );
        list.insert(name.to_owned(), Quantity(text));
    }
    (!list.is_empty()).then_some(list)
}

/// Returns the lists that go into a total, in the order in which they are added.
fn terms(pod: &Pod, side: Side) -> impl Iterator<Item = &ResourceList> {
    pod.spec.iter().flat_map(move |spec| {
        let init = spec.init_containers.iter().flatten();
        let of_containers = spec.containers.iter().chain(init);
        let of_containers = of_containers.filter_map(|c| c.resources.as_ref());
        let declared = spec.resources.iter().chain(of_containers);
        let lists = declared.filter_map(move |resources| match side {
            Side::Requests => resources.requests.as_ref(),
            Side::Limits => resources.limits.as_ref(),
        });
        lists.chain(&spec.overhead)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn pod(first: Value, second: Value) -> Pod {
        let containers =
            json!([{"name": "a", "resources": first}, {"name": "b", "resources": second}]);
        from_value(json!({"spec": {"containers": containers}})).unwrap()
    }

    #[test]
    fn total_is_exact_and_keeps_the_notation_of_its_terms() {
        for (first, second, expected) in [
            ("10m", "0", "10m"),
            ("0", "0", "0"),
            ("512M", "512M", "1024M"),
            ("512Mi", "512Mi", "1Gi"),
            ("0", "1Ki", "1Ki"),
            ("1k", "1Ki", "2024"),
        ] {
            let requests = |memory| json!({"requests": {"memory": memory}});
            let total = allocated(&pod(requests(first), requests(second)));
            assert_eq!(json!(total), json!({"memory": expected}));
        }
        assert_eq!(allocated(&pod(json!({}), json!({}))), None);
    }

    #[test]
    fn running_pod_reports_only_the_requests_of_its_cgroup() {
        let storage = json!({"requests": {"ephemeral-storage": "1Gi"}});
        let requests = |other, is_running| {
            let pod = pod(storage.clone(), other);
            json!(of_containers(&pod, allocated(&pod), is_running).requests)
        };
        assert_eq!(
            requests(json!({"requests": {"cpu": "1"}}), true),
            json!({"cpu": "1"})
        );
        assert_eq!(requests(json!({}), true), Value::Null);
        assert_eq!(requests(json!({}), false), storage["requests"]);
    }

    #[test]
    fn running_pod_reports_only_the_limits_of_its_cgroup() {
        let pod = pod(
            json!({"limits": {"cpu": "1", "memory": "1Mi", "ephemeral-storage": "1Gi"}}),
            json!({"limits": {"cpu": "500m"}}),
        );
        assert_eq!(
            json!(of_containers(&pod, allocated(&pod), true)),
            json!({"limits": {"cpu": "1500m"}})
        );
        assert_eq!(
            json!(of_containers(&pod, allocated(&pod), false).limits),
            json!({"cpu": "1500m", "memory": "1Mi", "ephemeral-storage": "1Gi"})
        );
    }
}
