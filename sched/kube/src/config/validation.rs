//! Validates a configuration by kube-scheduler's rules.
//!
//! Source: `pkg/scheduler/apis/config/validation`.

use super::errors::ValidationErrors;
use crate::config_file::{
    BalancedArgs, DeviceArgs, ExtenderFile, File, FitArgs, NodeAffinityArgs, PodAffinityArgs,
    Point, PreemptionArgs, ProfileFile, ResourceWeight, SpreadArgs, VolumeArgs, weights,
};
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm};
use luthier_apimachinery::{duration, name::qualified};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The supported `apiVersion`.
pub(super) const VERSION: &str = "kubescheduler.config.k8s.io/v1";
/// The plugins that were removed in this version.
const REMOVED_PLUGINS: [&str; 4] = [
    "AzureDiskLimits",
    "CinderLimits",
    "EBSLimits",
    "GCEPDLimits",
];

pub(super) fn validate(file: &File, errors: &mut ValidationErrors) {
    let election = |part: &str| file.leader_election.as_ref().and_then(|l| l.get(part));
    if let Some(lock) = election("resourceLock").and_then(Value::as_str)
        && !matches!(lock, "" | "leases")
    {
        let detail = "resourceLock value must be \"leases\"";
        errors.invalid("leaderElection.resourceLock", lock, detail);
    }
    if let Some(n) = file.parallelism.filter(|n| *n <= 0) {
        errors.invalid(
            "parallelism",
            n,
            "should be an integer value greater than zero",
        );
    }
    let mut names = BTreeMap::new();
    for (i, profile) in file.profiles.iter().enumerate() {
        let path = format!("profiles[{i}]");
        let name = profile.scheduler_name.as_deref().unwrap_or_default();
        // The name defaults to `default-scheduler` only if there is a single profile.
        if name.is_empty() && (file.profiles.len() > 1 || profile.scheduler_name.is_some()) {
            errors.required(&format!("{path}.schedulerName"), "");
        }
        percentage(profile.percentage_of_nodes_to_score, &path, errors);
        plugins(profile, &path, errors);
        if let Some(first) = names.insert(name, i) {
            let other = format!("profiles[{first}].schedulerName");
            errors.duplicate(&format!("{path}.schedulerName"), &other);
        }
        let sort = |p: &ProfileFile| p.plugins.queue_sort.clone();
        if sort(profile) != sort(&file.profiles[0]) {
            errors.push(format!(
                "{path}.plugins.queueSort: Invalid value: must be the same for all profiles"
            ));
        }
    }
    percentage(file.percentage_of_nodes_to_score, "", errors);
    let first = file.pod_initial_backoff_seconds.unwrap_or(1);
    if first <= 0 {
        errors.invalid("podInitialBackoffSeconds", first, "must be greater than 0");
    }
    let max = file.pod_max_backoff_seconds.unwrap_or(10);
    if max < first {
        let detail = "must be greater than or equal to PodInitialBackoffSeconds";
        errors.invalid("podMaxBackoffSeconds", max, detail);
    }
    extenders(&file.extenders, errors);
}

fn percentage(value: Option<i32>, of: &str, errors: &mut ValidationErrors) {
    if let Some(n) = value.filter(|n| !(0..=100).contains(n)) {
        let dot = if of.is_empty() { "" } else { "." };
        let path = format!("{of}{dot}percentageOfNodesToScore");
        errors.invalid(&path, n, "not in valid range [0-100]");
    }
}

fn plugins(profile: &ProfileFile, path: &str, errors: &mut ValidationErrors) {
    let removed = |name: &str| {
        let detail = format!(
            "was invalid in version \"{VERSION}\" (KubeSchedulerConfiguration is version \"{VERSION}\")"
        );
        REMOVED_PLUGINS.contains(&name).then_some(detail)
    };
    for (point, set) in profile.plugins.points() {
        for (i, plugin) in set.enabled.iter().enumerate() {
            if let Some(detail) = removed(&plugin.name) {
                let path = format!("{path}.plugins.{point}.enabled[{i}]");
                errors.invalid(&path, &*plugin.name, &detail);
            }
        }
    }
    let mut seen = BTreeSet::new();
    for (i, config) in profile.plugin_config.iter().enumerate() {
        let path = format!("{path}.pluginConfig[{i}]");
        if !seen.insert(&config.name) {
            errors.duplicate(&path, &config.name);
        }
        match removed(&config.name) {
            Some(detail) => errors.invalid(&path, &*config.name, &detail),
            None => args(&config.name, &config.args, &format!("{path}.args"), errors),
        }
    }
}

fn args(plugin: &str, args: &Value, path: &str, errors: &mut ValidationErrors) {
    match plugin {
        "DefaultPreemption" => check(args, path, errors, preemption),
        "InterPodAffinity" => check(args, path, errors, pod_affinity),
        "NodeAffinity" => check(args, path, errors, node_affinity),
        "NodeResourcesBalancedAllocation" => check(args, path, errors, balanced),
        "NodeResourcesFit" => check(args, path, errors, fit),
        "PodTopologySpread" => check(args, path, errors, spread),
        "VolumeBinding" => check(args, path, errors, volumes),
        "DynamicResources" => check(args, path, errors, devices),
        _ => {} // An out-of-tree plugin validates its own arguments.
    }
}

/// Decodes a plugin's arguments and validates them with `rules`.
fn check<T: DeserializeOwned + serde::Serialize>(
    args: &Value,
    path: &str,
    errors: &mut ValidationErrors,
    rules: fn(&T, &str, &mut ValidationErrors),
) {
    match super::read::<T>(args, path, errors) {
        Ok(args) => rules(&args, path, errors),
        Err(detail) => errors.push(format!("{path}: {detail}")),
    }
}

fn preemption(args: &PreemptionArgs, path: &str, errors: &mut ValidationErrors) {
    let percent = args.min_candidate_nodes_percentage.unwrap_or(10);
    let absolute = args.min_candidate_nodes_absolute.unwrap_or(100);
    let percent_path = format!("{path}.minCandidateNodesPercentage");
    let absolute_path = format!("{path}.minCandidateNodesAbsolute");
    if !(0..=100).contains(&percent) {
        errors.invalid(&percent_path, percent, "not in valid range [0, 100]");
    }
    if absolute < 0 {
        errors.invalid(&absolute_path, absolute, "not in valid range [0, inf)");
    }
    if percent == 0 && absolute == 0 {
        let zero = "cannot be zero at the same time as";
        let detail = format!("{zero} minCandidateNodesAbsolute");
        errors.invalid(&percent_path, percent, &detail);
        let detail = format!("{zero} minCandidateNodesPercentage");
        errors.invalid(&absolute_path, absolute, &detail);
    }
}

fn pod_affinity(args: &PodAffinityArgs, path: &str, errors: &mut ValidationErrors) {
    let weight = args.hard_pod_affinity_weight.unwrap_or(1);
    if !(0..=100).contains(&weight) {
        let path = format!("{path}.hardPodAffinityWeight");
        errors.invalid(&path, weight, "not in valid range [0, 100]");
    }
}

fn node_affinity(args: &NodeAffinityArgs, path: &str, errors: &mut ValidationErrors) {
    let Some(added) = &args.added_affinity else {
        return;
    };
    let path = format!("{path}.addedAffinity");
    let required = added
        .required_during_scheduling_ignored_during_execution
        .as_ref();
    let terms = required.into_iter().flat_map(|r| &r.node_selector_terms);
    for (i, t) in terms.enumerate() {
        let point = "requiredDuringSchedulingIgnoredDuringExecution";
        term(t, &format!("{path}.{point}.nodeSelectorTerms[{i}]"), errors);
    }
    let preferred = added
        .preferred_during_scheduling_ignored_during_execution
        .iter();
    for (i, t) in preferred.flatten().enumerate() {
        let point = "preferredDuringSchedulingIgnoredDuringExecution";
        term(&t.preference, &format!("{path}.{point}[{i}]"), errors);
    }
}

fn term(term: &NodeSelectorTerm, path: &str, errors: &mut ValidationErrors) {
    let labels = term.match_expressions.iter().flatten().enumerate();
    for (i, r) in labels {
        requirement(r, &format!("{path}.matchExpressions[{i}]"), errors);
    }
    for (i, r) in term.match_fields.iter().flatten().enumerate() {
        let path = format!("{path}.matchFields[{i}]");
        let values = r.values.clone().unwrap_or_default();
        match &*r.operator {
            "In" | "NotIn" if values.len() == 1 => {}
            "In" | "NotIn" => {
                let path = format!("{path}.values");
                errors.invalid(&path, values, "must have one element");
            }
            other => errors.unsupported(&format!("{path}.operator"), other, &["In", "NotIn"]),
        }
    }
}

fn requirement(r: &NodeSelectorRequirement, path: &str, errors: &mut ValidationErrors) {
    let values = r.values.clone().unwrap_or_default();
    let at = format!("{path}.values");
    match &*r.operator {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "for 'in', 'notin' operators, values set can't be empty";
            errors.invalid(&at, values, detail);
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "values set must be empty for exists and does not exist";
            errors.invalid(&at, values, detail);
        }
        "Gt" | "Lt" if values.len() != 1 => {
            let detail = "for 'Gt', 'Lt' operators, exactly one value is required";
            errors.invalid(&at, values, detail);
        }
        "Gt" | "Lt" if values[0].parse::<i64>().is_err() => {
            let detail = "for 'Gt', 'Lt' operators, the value must be an integer";
            errors.invalid(&format!("{at}[0]"), &*values[0], detail);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        other => {
            let known = ["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"];
            errors.unsupported(&format!("{path}.operator"), other, &known);
        }
    }
    qualified_name(&r.key, &format!("{path}.key"), errors);
}

fn balanced(args: &BalancedArgs, path: &str, errors: &mut ValidationErrors) {
    let mut seen = BTreeSet::new();
    for (i, r) in weights(&args.resources).iter().enumerate() {
        let path = format!("{path}.resources[{i}]");
        if !seen.insert(r.name.clone()) {
            errors.duplicate(&format!("{path}.name"), &r.name);
        }
        if r.weight != 1 {
            errors.invalid(&format!("{path}.weight"), r.weight, "must be 1");
        }
    }
}

fn fit(args: &FitArgs, path: &str, errors: &mut ValidationErrors) {
    for (i, name) in args.ignored_resources.iter().enumerate() {
        qualified_name(name, &format!("{path}.ignoredResources[{i}]"), errors);
    }
    for (i, group) in args.ignored_resource_groups.iter().enumerate() {
        let path = format!("{path}.ignoredResourceGroups[{i}]");
        if group.contains('/') {
            let detail = "resource group name can't contain '/'";
            errors.invalid(&path, &**group, detail);
        }
        qualified_name(group, &path, errors);
    }
    let Some(strategy) = &args.scoring_strategy else {
        return;
    };
    let path = format!("{path}.scoringStrategy");
    let known = [
        "LeastAllocated",
        "MostAllocated",
        "RequestedToCapacityRatio",
    ];
    if !known.contains(&&*strategy.kind) {
        errors.unsupported(&format!("{path}.type"), &strategy.kind, &known);
    }
    let all = weights(&strategy.resources);
    for (i, ResourceWeight { name, weight }) in all.iter().enumerate() {
        if !(1..=100).contains(weight) {
            let detail = format!("resource weight of {name} not in valid range (0, 100]");
            errors.invalid(&format!("{path}.resources[{i}].weight"), *weight, &detail);
        }
    }
    let path = format!("{path}.requestedToCapacityRatio");
    let is_ratio = strategy.kind == "RequestedToCapacityRatio";
    match &strategy.requested_to_capacity_ratio {
        Some(ratio) if is_ratio => validate_shape(&ratio.shape, &format!("{path}.shape"), errors),
        None if is_ratio => {
            let detail = "must be specified when type is RequestedToCapacityRatio";
            errors.required(&path, detail);
        }
        Some(_) => {
            let detail = "must be nil when type is not RequestedToCapacityRatio";
            errors.forbidden(&path, detail);
        }
        None => {}
    }
}

fn validate_shape(points: &[Point], path: &str, errors: &mut ValidationErrors) {
    if points.is_empty() {
        return errors.required(path, "at least one point must be specified");
    }
    let unsorted = points
        .windows(2)
        .position(|two| two[0].utilization >= two[1].utilization);
    if let Some(i) = unsorted {
        let path = format!("{path}[{}].utilization", i + 1);
        let detail = "values must be sorted in increasing order";
        errors.invalid(&path, points[i + 1].utilization, detail);
    }
    for (i, point) in points.iter().enumerate() {
        if !(0..=100).contains(&point.utilization) {
            let path = format!("{path}[{i}].utilization");
            errors.invalid(&path, point.utilization, "not in valid range [0, 100]");
        }
        if !(0..=10).contains(&point.score) {
            let path = format!("{path}[{i}].score");
            errors.invalid(&path, point.score, "not in valid range [0, 10]");
        }
    }
}

fn spread(args: &SpreadArgs, path: &str, errors: &mut ValidationErrors) {
    let kind = format!("{path}.defaultingType");
    match &*args.defaulting_type {
        "" | "System" if !args.default_constraints.is_empty() => {
            errors.invalid(&kind, "System", "when .defaultConstraints are not empty");
        }
        "" | "System" | "List" => {}
        other => errors.unsupported(&kind, other, &["System", "List"]),
    }
    let mut seen = BTreeSet::new();
    for (i, c) in args.default_constraints.iter().enumerate() {
        let path = format!("{path}.defaultConstraints[{i}]");
        if c.max_skew <= 0 {
            let path = format!("{path}.maxSkew");
            errors.invalid(&path, c.max_skew, "not in valid range (0, inf)");
        }
        match &*c.topology_key {
            "" => errors.required(&format!("{path}.topologyKey"), "can not be empty"),
            key => qualified_name(key, &format!("{path}.topologyKey"), errors),
        }
        let at = format!("{path}.whenUnsatisfiable");
        match &*c.when_unsatisfiable {
            "" => errors.required(&at, "can not be empty"),
            "DoNotSchedule" | "ScheduleAnyway" => {}
            other => errors.unsupported(&at, other, &["DoNotSchedule", "ScheduleAnyway"]),
        }
        if c.label_selector.is_some() {
            let detail = "constraint must not define a selector, as they deduced for each pod";
            errors.forbidden(&format!("{path}.labelSelector"), detail);
        }
        if !seen.insert((&c.topology_key, &c.when_unsatisfiable)) {
            let twice = format!("{{{}, {}}}", c.topology_key, c.when_unsatisfiable);
            errors.duplicate(&path, &twice);
        }
    }
}

fn volumes(args: &VolumeArgs, path: &str, errors: &mut ValidationErrors) {
    if let Some(seconds) = args.bind_timeout_seconds.filter(|s| *s < 0) {
        let detail = "invalid BindTimeoutSeconds, should not be a negative value";
        errors.invalid(&format!("{path}.bindTimeoutSeconds"), seconds, detail);
    }
    if args.shape.is_some() {
        errors.push(format!(
            "{path}.shape: Invalid value: unexpected field `shape`, remove it or turn on the feature gate StorageCapacityScoring"
        ));
    }
}

fn devices(args: &DeviceArgs, path: &str, errors: &mut ValidationErrors) {
    let (filter, binding) = (&args.filter_timeout, &args.binding_timeout);
    for (field, text, min_seconds, rule) in [
        ("filterTimeout", filter, 0.0, "must be zero or positive"),
        ("bindingTimeout", binding, 1.0, "must be at least 1 second"),
    ] {
        let Some(text) = text.as_deref() else {
            continue;
        };
        let path = format!("{path}.{field}");
        match duration::parse(text) {
            Ok(timeout) if timeout.as_secs_f64() >= min_seconds => {}
            Ok(_) => errors.invalid(&path, text, rule),
            Err(e) => errors.invalid(&path, text, &e.to_string()),
        }
    }
}

fn extenders(extenders: &[ExtenderFile], errors: &mut ValidationErrors) {
    let mut managed = BTreeSet::new();
    for (i, extender) in extenders.iter().enumerate() {
        let path = format!("extenders[{i}]");
        if !extender.prioritize_verb.is_empty() && extender.weight <= 0 {
            let detail = "must have a positive weight applied to it";
            errors.invalid(&format!("{path}.weight"), extender.weight, detail);
        }
        for (j, resource) in extender.managed_resources.iter().enumerate() {
            let path = format!("{path}.managedResources[{j}].name");
            let name = &*resource.name;
            let before = errors.clone();
            qualified_name(name, &path, errors);
            let group = name.split_once('/').map(|(group, _)| group);
            let own = group.is_none_or(|g| g == "kubernetes.io" || g.ends_with(".kubernetes.io"));
            if *errors == before && (own || name.starts_with("requests.")) {
                errors.invalid(&path, name, "is an invalid extended resource name");
            }
            if !managed.insert(name) {
                let detail = "duplicate extender managed resource name";
                errors.invalid(&path, name, detail);
            }
        }
    }
    let binders = extenders.iter().filter(|e| !e.bind_verb.is_empty()).count();
    if binders > 1 {
        let found = format!("found {binders} extenders implementing bind");
        errors.invalid("extenders", found, "only one extender can implement bind");
    }
}

/// Validates a qualified name, such as `name` or `example.com/name`.
fn qualified_name(name: &str, path: &str, errors: &mut ValidationErrors) {
    for fault in qualified(name) {
        errors.invalid(path, name, &fault);
    }
}
