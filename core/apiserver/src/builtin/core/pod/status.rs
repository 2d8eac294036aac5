//! The subresource `status` of a pod.
//!
//! Sources: `ValidatePodStatusUpdate` in `pkg/apis/core/validation/validation.go` and
//! `pkg/registry/core/pod/strategy.go`.

use super::{CONTAINER_LISTS, annotations, security, update::by_name};
use crate::{
    builtin::{Rules, gated::drop_gated},
    extend::{Context, Write},
    validation::{Errors, Field, Seen, address, name},
};
use luthier_object::{
    status::{FieldError, FieldErrorKind},
    tree::{Tree, Value},
};
use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

pub(super) const RULES: Rules = Rules::new(validate)
    .with_prepare(prepare)
    .with_warnings(warnings);

/// The statuses of each of [`CONTAINER_LISTS`].
const STATUS_LISTS: [&str; 3] = [
    "initContainerStatuses",
    "containerStatuses",
    "ephemeralContainerStatuses",
];
const GENERATION: &str = "observedGeneration";
const MAX_HEALTH_MESSAGE_BYTES: usize = 1024;

/// Makes `podIP` the first of `podIPs`. Where they disagree, the older field wins.
pub(super) fn pair_addresses(pod: &mut Tree) {
    let Some(status) = pod.path(&["status"]) else {
        return;
    };
    let first = pod.get(status, "podIPs").and_then(|all| pod.first(all));
    let (single, first) = (
        pod.text(status, &["podIP"]),
        first.map(|at| pod.text(at, &["ip"])).unwrap_or_default(),
    );
    if single == first {
        return;
    }
    let (single, first) = (single.into_owned(), first.into_owned());
    if single.is_empty() {
        pod.set(status, "podIP", &first);
    } else {
        let all = pod.set(status, "podIPs", Value::Array);
        let item = pod.push(all, Value::Object);
        pod.set(item, "ip", &single);
    }
}

/// Restores the fields that older clients drop, and drops those of features that are off.
fn prepare(_: &Context, write: &Write<'_>, new: &mut Tree) {
    let Some(old) = write.old else { return };
    let status = new.object_at(new.root(), "status");
    for field in ["qosClass", GENERATION] {
        if let (None, Some(was)) = (new.get(status, field), old.path(&["status", field])) {
            new.graft(status, field, old, was);
        }
    }
    keep_condition_generations(new, old);
    new.remove(status, "nodeAllocatableResourceClaimStatuses");
    for list in STATUS_LISTS {
        let statuses = Field::at(new, status, "").peek(list).each();
        let is_used = statuses
            .flat_map(|status| status.peek("volumeMounts").each())
            .any(|mount| mount.get("volumeStatus").exists());
        if is_used {
            drop_gated(
                new,
                Some(old),
                &format!("status.{list}.*.volumeMounts.*"),
                &["volumeStatus"],
            );
        }
    }
}

fn keep_condition_generations(new: &mut Tree, old: &Tree) {
    let (now, before) = (
        Field::root(new).peek("status.conditions"),
        Field::root(old).peek("status.conditions"),
    );
    let has_generation = |condition: Field<'_>| condition.get(GENERATION).exists();
    if now.each().all(has_generation) || !before.each().any(has_generation) {
        return;
    }
    let mut by_type: BTreeMap<String, VecDeque<Option<i64>>> = BTreeMap::new();
    for condition in before.each() {
        by_type
            .entry(condition.get("type").string())
            .or_default()
            .push_back(condition.get(GENERATION).number());
    }
    let missing = Vec::from_iter(now.each().filter_map(|condition| {
        let generation = by_type
            .get_mut(&*condition.get("type").text())?
            .pop_front()?;
        condition
            .position()
            .1
            .zip(generation)
            .filter(|_| !has_generation(condition))
    }));
    for (condition, generation) in missing {
        new.set(condition, GENERATION, generation);
    }
}

fn validate(new: &Field<'_>, old: Option<&Field<'_>>, errors: &mut Errors) {
    let Some(old) = old else { return };
    let spec = new.get("spec");
    let status = new.get("status");
    let before = old.get("status");
    annotations::validate_update(new, old, errors);
    errors.ratchet(&status, Some(&before), &|status, errors| {
        content(status, &spec, errors);
    });
    let nominated = status.get("nominatedNodeName");
    if !nominated.is_empty() && !nominated.same(&before.get("nominatedNodeName")) {
        errors.format(&nominated, name::subdomain);
        if !spec.get("nodeName").is_empty() {
            errors.forbidden(&nominated, "the pod is already bound to a node");
        }
    }
    errors.unchanged(&status.get("qosClass"), &before.get("qosClass"));
    for (statuses, list) in STATUS_LISTS.into_iter().zip(CONTAINER_LISTS) {
        restarts(
            &status.get(statuses),
            &before.get(statuses),
            &spec,
            list,
            errors,
        );
    }
}

fn content(status: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    for condition in status.get("conditions").items() {
        errors.not_negative(&condition.get(GENERATION));
        errors.format(&condition.get_as("type", "Type"), name::qualified);
    }
    errors.not_negative(&status.get(GENERATION));
    claims(&status.get("resourceClaimStatuses"), spec, errors);
    if let Some(claim) = status.get("extendedResourceClaimStatus").present() {
        extended_claim(&claim, spec, errors);
    }
    let hosts = status.get("hostIPs");
    if let Some(first) = hosts
        .items()
        .next()
        .filter(|first| !first.get("ip").same(&status.get("hostIP")))
    {
        errors.invalid(&first.get("ip"), "must equal hostIP");
    }
    addresses(&status.get("podIPs"), errors);
    addresses(&hosts, errors);
    for (statuses, list) in STATUS_LISTS.into_iter().zip(CONTAINER_LISTS) {
        let containers = spec.get(list);
        let known = LazyCell::new(|| resource_names(&containers));
        for status in status.get(statuses).items() {
            user(&status.dig("user.linux"), spec, errors);
            let health = status.get("allocatedResourcesStatus");
            if list == "ephemeralContainers" {
                errors.forbid(&health, "an ephemeral container has no resources");
            } else if health.exists() {
                resource_health(&health, known.get(&*status.get("name").text()), errors);
            }
        }
    }
}

fn addresses(list: &Field<'_>, errors: &mut Errors) {
    let mut per_family = [0; 2];
    let mut is_readable = true;
    for item in list.items() {
        match address::address(&item.get("ip").reported_at(&item), errors) {
            Some(address) => per_family[usize::from(address.is_ipv6())] += 1,
            None => is_readable = false,
        }
    }
    if list.len() > 1 && !is_readable {
        errors.push(FieldError::new(
            FieldErrorKind::Internal,
            list.path(),
            None,
            "an address has no IP family",
        ));
    }
    if list.len() > 1 && (!is_readable || per_family != [1, 1]) {
        errors.invalid(list, "can have one address of each IP family");
    }
}

/// Rejects the return of a terminated container that its policy does not restart.
fn restarts(new: &Field<'_>, old: &Field<'_>, spec: &Field<'_>, list: &str, errors: &mut Errors) {
    let has_ended = |status: &Field<'_>| status.peek("state.terminated").exists();
    if !old.each().any(|status| has_ended(&status)) {
        return;
    }
    let is_ephemeral = list == "ephemeralContainers";
    let all = spec
        .get("containers")
        .each()
        .chain(spec.get("initContainers").each());
    let mut rules = all.flat_map(|container| container.peek("restartPolicyRules").each());
    if !is_ephemeral && rules.any(|rule| rule.get("action").is("RestartAllContainers")) {
        return;
    }
    let containers = spec.get(list);
    let containers = by_name(&containers);
    let live = BTreeSet::from_iter(
        new.each()
            .filter(|status| !has_ended(status))
            .map(|status| status.peek("name").text()),
    );
    for was in old.items().filter(has_ended) {
        let name = was.peek("name").text();
        let code = was.peek("state.terminated.exitCode").int();
        let container = containers.get(&*name).filter(|_| !is_ephemeral);
        if live.contains(&*name)
            && !container.is_some_and(|container| is_restarted(container, spec, code))
        {
            errors.forbidden(
                &was.get("state"),
                "must stay terminated, because the container is not restarted",
            );
        }
    }
}

fn is_restarted(container: &Field<'_>, spec: &Field<'_>, exit_code: i64) -> bool {
    let matches = |rule: Field<'_>| {
        let is_listed = rule
            .peek("exitCodes.values")
            .each()
            .any(|value| value.int() == exit_code);
        is_listed == rule.peek("exitCodes.operator").is("In")
    };
    let policy = container
        .get("restartPolicy")
        .present()
        .unwrap_or(spec.get("restartPolicy"));
    policy.is("Always")
        || policy.is("OnFailure") && exit_code != 0
        || container.get("restartPolicyRules").each().any(matches)
}

fn claims(statuses: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let declared = Seen::of(spec.get("resourceClaims"), "name");
    let mut names = Seen::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !declared.contains(&name.text()) {
            errors.invalid(&name, "is not in spec.resourceClaims");
        }
        if !names.insert(status.peek("name").text()) {
            errors.duplicate(&name);
        }
        errors.optional_format(&status.get("resourceClaimName"), name::subdomain);
    }
}

/// Returns the names of the requested resources and claims of each container.
fn resource_names(containers: &Field<'_>) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = BTreeMap::new();
    for container in containers.each() {
        let mut names = BTreeSet::from_iter(
            container
                .peek("resources.requests")
                .entries()
                .map(|(name, _)| name.to_owned()),
        );
        for claim in container.peek("resources.claims").each() {
            let name = format!(
                "claim:{}/{}",
                claim.get("name").text(),
                claim.get("request").text()
            );
            names.insert(name.trim_end_matches('/').to_owned());
        }
        all.insert(container.get("name").string(), names);
    }
    all
}

fn extended_claim(claim: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    let mut known = resource_names(&spec.get("initContainers"));
    known.append(&mut resource_names(&spec.get("containers")));
    let mappings = claim.get("requestMappings");
    let mut seen = BTreeSet::new();
    errors.require(&mappings);
    for mapping in mappings.items() {
        let fields =
            ["containerName", "resourceName", "requestName"].map(|field| mapping.get(field));
        let [container, resource, request] = &fields;
        match known.get(&*container.text()) {
            None => errors.invalid(container, "the pod has no such container"),
            Some(names) if !names.contains(&*resource.text()) => {
                errors.invalid(resource, "the container does not request this");
            }
            Some(_) => {}
        }
        errors.format(&request.reported_at(&claim.get("requestName")), name::label);
        if !seen.insert(fields.map(|field| field.string())) {
            fields.iter().for_each(|field| errors.duplicate(field));
        }
    }
    errors.required_format(&claim.get("resourceClaimName"), name::subdomain);
}

fn user(user: &Field<'_>, spec: &Field<'_>, errors: &mut Errors) {
    if spec.peek("os.name").is("windows") {
        return errors.forbid(user, "cannot be set for a windows pod");
    }
    for id in [user.get("uid"), user.get("gid")]
        .into_iter()
        .chain(user.get("supplementalGroups").items())
    {
        security::id(&id, errors);
    }
}

fn resource_health(statuses: &Field<'_>, known: Option<&BTreeSet<String>>, errors: &mut Errors) {
    for status in statuses.items() {
        let name = status.get("name");
        let mut ids = BTreeSet::new();
        if known.is_some_and(|known| !known.contains(&*name.text())) {
            errors.invalid(
                &name,
                "must be a resource that the container requests, or claim:CLAIM[/REQUEST]",
            );
        }
        for device in status.get("resources").items() {
            errors.supported(&device.get("health"), &["Healthy", "Unhealthy", "Unknown"]);
            if let Some(message) = device.get("message").present() {
                errors.require(&message);
                errors.max_bytes(&message, MAX_HEALTH_MESSAGE_BYTES);
            }
            errors.unique(&device.get("resourceID"), &mut ids);
        }
    }
}

fn warnings(new: &Field<'_>, _: Option<&Field<'_>>, warnings: &mut Vec<String>) {
    for list in ["status.podIPs", "status.hostIPs"] {
        for item in new.dig(list).items() {
            address::address_warnings(&item.get("ip"), warnings);
        }
    }
}
