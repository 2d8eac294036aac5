//! The requests and container mappings of the ResourceClaim for a pod's extended resources.
//!
//! Source: `pkg/scheduler/framework/plugins/dynamicresources/extendeddynamicresources.go`.

use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest;
use luthier_kube::{ParsedQuantity, TrimmedPodSpec};
use luthier_sched::devices::ExtendedRequest;
use std::collections::BTreeMap;

/// One container's amount of a resource.
struct Demand<'a> {
    container: &'a str,
    /// The name that a request for this container has.
    request: String,
    count: usize,
    /// False for an init container that ends before the next container starts.
    is_lasting: bool,
}

/// Returns the requests for all extended resources of a pod, sorted by name.
///
/// Each container and sidecar has its own. Other init containers use the devices of those that
/// start later, and share one request for what they still lack.
pub(crate) fn requests(spec: &TrimmedPodSpec) -> Vec<ExtendedRequest> {
    let mut requests = vec![];
    for (resource, demands) in demands(spec) {
        let lasting = demands.iter().filter(|d| d.is_lasting);
        let all = lasting.map(|d| (d, d.count)).chain(shortfall(&demands));
        requests.extend(all.map(|(d, count)| ExtendedRequest::new(&*d.request, resource, count)));
    }
    requests.sort_by(|a, b| a.name.cmp(&b.name));
    requests
}

/// Returns the requests whose devices each container gets, for the resources whose requests are
/// in the claim.
pub(crate) fn mappings(
    spec: &TrimmedPodSpec,
    is_in_claim: impl Fn(&str) -> bool,
) -> Vec<ContainerExtendedResourceRequest> {
    let mut mappings = vec![];
    for (resource, demands) in demands(spec) {
        let shared = shortfall(&demands).map(|(demand, _)| demand);
        let lasting: Vec<_> = demands.iter().filter(|d| d.is_lasting).collect();
        let first = lasting.first().copied().or(shared);
        if !first.is_some_and(|demand| is_in_claim(&demand.request)) {
            continue;
        }
        let mut add = |user: &Demand<'_>, owner: &Demand<'_>| {
            mappings.push(ContainerExtendedResourceRequest {
                container_name: user.container.into(),
                request_name: owner.request.clone(),
                resource_name: resource.into(),
            });
        };

        for demand in &lasting {
            add(demand, demand);
        }
        let mut started = 0;
        for demand in &demands {
            if demand.is_lasting {
                started += 1;
                continue;
            }
            let mut missing = demand.count;
            for owner in lasting[started..].iter().copied().chain(shared) {
                add(demand, owner);
                missing = missing.saturating_sub(owner.count);
                if missing == 0 {
                    break;
                }
            }
        }
    }
    mappings
}

/// Returns the demands for each extended resource, in the order in which the containers start.
fn demands(spec: &TrimmedPodSpec) -> BTreeMap<&str, Vec<Demand<'_>>> {
    let init = spec.init_containers.iter().flatten();
    let init = init.map(|container| (container, container.is_sidecar()));
    let containers = init.chain(spec.containers.iter().map(|container| (container, true)));

    let mut all = BTreeMap::<&str, Vec<Demand<'_>>>::new();
    for (index, (container, is_lasting)) in containers.enumerate() {
        let requests = container.resources.iter().flat_map(|r| &r.requests);
        for (position, (resource, amount)) in requests.flatten().enumerate() {
            let count = ParsedQuantity::of(amount).map_or(0, ParsedQuantity::to_whole);
            if resource.contains('/') && count > 0 {
                all.entry(resource.as_str()).or_default().push(Demand {
                    container: &container.name,
                    request: format!("container-{index}-request-{position}"),
                    count: usize::try_from(count).unwrap_or(usize::MAX),
                    is_lasting,
                });
            }
        }
    }
    all
}

/// Returns the first init container that needs the most devices beyond those of the containers
/// that start later, and that number. Returns `None` if none needs any.
fn shortfall<'d, 'a>(demands: &'d [Demand<'a>]) -> Option<(&'d Demand<'a>, usize)> {
    let mut largest = None;
    let mut most = 1;
    let mut later = 0_usize;
    for demand in demands.iter().rev() {
        if demand.is_lasting {
            later = later.saturating_add(demand.count);
        } else if demand.count.saturating_sub(later) >= most {
            most = demand.count - later;
            largest = Some((demand, most));
        }
    }
    largest
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Returns the requests and mappings of a pod with the container `main`, which needs one GPU.
    fn plan(init: &[(&str, usize)], claimed: bool) -> (Vec<String>, Vec<String>) {
        let container = |name: &str, count: usize| {
            let requests = json!({ "cpu": "1", "x.io/gpu": count.to_string() });
            let policy = (name == "sidecar").then_some("Always");
            json!({ "name": name, "restartPolicy": policy, "resources": { "requests": requests } })
        };
        let init: Value = init.iter().map(|(name, n)| container(name, *n)).collect();
        let spec = json!({ "initContainers": init, "containers": [container("main", 1)] });
        let pod = json!({ "metadata": {}, "spec": spec });
        let pod: luthier_kube::TrimmedPod = serde_json::from_value(pod).unwrap();
        let spec = pod.spec.unwrap();

        let requests = requests(&spec).into_iter();
        let mappings = mappings(&spec, |_| claimed).into_iter();
        (
            requests
                .map(|r| format!("{} {}", r.name, r.count))
                .collect(),
            mappings
                .map(|m| format!("{} {}", m.container_name, m.request_name))
                .collect(),
        )
    }

    #[test]
    fn init_containers_use_the_devices_of_containers_that_start_later() {
        let (requests, mappings) = plan(&[("a", 2), ("sidecar", 1), ("b", 1), ("c", 0)], true);
        assert_eq!(
            requests,
            ["container-1-request-1 1", "container-4-request-1 1"]
        );
        let expected = [
            "sidecar container-1-request-1",
            "main container-4-request-1",
            "a container-1-request-1",
            "a container-4-request-1",
            "b container-4-request-1",
        ];
        assert_eq!(mappings, expected);
    }

    #[test]
    fn init_containers_share_the_largest_request_for_what_they_lack() {
        let init = [("a", 2), ("b", 4), ("c", 4)];
        let (requests, mappings) = plan(&init, true);
        assert_eq!(
            requests,
            ["container-1-request-1 3", "container-3-request-1 1"]
        );
        for name in ["a", "b", "c"] {
            assert!(mappings.contains(&format!("{name} container-1-request-1")));
            assert!(mappings.contains(&format!("{name} container-3-request-1")));
        }
        assert_eq!(mappings.len(), 7);
        assert!(plan(&init, false).1.is_empty());
    }
}
