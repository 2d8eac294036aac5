//! What kube-scheduler would not start with.

use super::{
    file::{
        BalancedArgs, DeviceArgs, ExtenderFile, File, FitArgs, NodeAffinityArgs, PodAffinityArgs,
        Point, PreemptionArgs, ProfileFile, ResourceWeight, SpreadArgs, VolumeArgs, weights,
    },
    mistakes::ValidationErrors,
};
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The version of the format.
pub(super) const VERSION: &str = "kubescheduler.config.k8s.io/v1";
/// Plugins that are gone since that version.
const GONE: [&str; 4] = [
    "AzureDiskLimits",
    "CinderLimits",
    "EBSLimits",
    "GCEPDLimits",
];

pub(super) fn validate(file: &File, wrong: &mut ValidationErrors) {
    let election = |part: &str| file.leader_election.as_ref().and_then(|l| l.get(part));
    if let Some(lock) = election("resourceLock").and_then(Value::as_str)
        && !matches!(lock, "" | "leases")
    {
        let why = "resourceLock value must be \"leases\"";
        wrong.invalid("leaderElection.resourceLock", lock, why);
    }
    if let Some(n) = file.parallelism.filter(|n| *n <= 0) {
        wrong.invalid(
            "parallelism",
            n,
            "should be an integer value greater than zero",
        );
    }
    let mut names = BTreeMap::new();
    for (i, profile) in file.profiles.iter().enumerate() {
        let path = format!("profiles[{i}]");
        let name = profile.scheduler_name.as_deref().unwrap_or_default();
        // Without a name it is the default scheduler, but only one can be that
        if name.is_empty() && (file.profiles.len() > 1 || profile.scheduler_name.is_some()) {
            wrong.required(&format!("{path}.schedulerName"), "");
        }
        percentage(profile.percentage_of_nodes_to_score, &path, wrong);
        plugins(profile, &path, wrong);
        if let Some(first) = names.insert(name, i) {
            let other = format!("profiles[{first}].schedulerName");
            wrong.duplicate(&format!("{path}.schedulerName"), &other);
        }
        let sort = |p: &ProfileFile| p.plugins.queue_sort.clone();
        if sort(profile) != sort(&file.profiles[0]) {
            wrong.say(format!(
                "{path}.plugins.queueSort: Invalid value: must be the same for all profiles"
            ));
        }
    }
    percentage(file.percentage_of_nodes_to_score, "", wrong);
    let first = file.pod_initial_backoff_seconds.unwrap_or(1);
    if first <= 0 {
        wrong.invalid("podInitialBackoffSeconds", first, "must be greater than 0");
    }
    let most = file.pod_max_backoff_seconds.unwrap_or(10);
    if most < first {
        let why = "must be greater than or equal to PodInitialBackoffSeconds";
        wrong.invalid("podMaxBackoffSeconds", most, why);
    }
    extenders(&file.extenders, wrong);
}

fn percentage(value: Option<i32>, of: &str, wrong: &mut ValidationErrors) {
    if let Some(n) = value.filter(|n| !(0..=100).contains(n)) {
        let dot = if of.is_empty() { "" } else { "." };
        let path = format!("{of}{dot}percentageOfNodesToScore");
        wrong.invalid(&path, n, "not in valid range [0-100]");
    }
}

fn plugins(profile: &ProfileFile, path: &str, wrong: &mut ValidationErrors) {
    let gone = |name: &str| {
        let why = format!(
            "was invalid in version \"{VERSION}\" (KubeSchedulerConfiguration is version \"{VERSION}\")"
        );
        GONE.contains(&name).then_some(why)
    };
    for (point, set) in profile.plugins.points() {
        for (i, plugin) in set.enabled.iter().enumerate() {
            if let Some(why) = gone(&plugin.name) {
                let path = format!("{path}.plugins.{point}.enabled[{i}]");
                wrong.invalid(&path, &*plugin.name, &why);
            }
        }
    }
    let mut seen = BTreeSet::new();
    for (i, config) in profile.plugin_config.iter().enumerate() {
        let path = format!("{path}.pluginConfig[{i}]");
        if !seen.insert(&config.name) {
            wrong.duplicate(&path, &config.name);
        }
        match gone(&config.name) {
            Some(why) => wrong.invalid(&path, &*config.name, &why),
            None => args(&config.name, &config.args, &format!("{path}.args"), wrong),
        }
    }
}

fn args(plugin: &str, args: &Value, path: &str, wrong: &mut ValidationErrors) {
    match plugin {
        "DefaultPreemption" => check(args, path, wrong, preemption),
        "InterPodAffinity" => check(args, path, wrong, pod_affinity),
        "NodeAffinity" => check(args, path, wrong, node_affinity),
        "NodeResourcesBalancedAllocation" => check(args, path, wrong, balanced),
        "NodeResourcesFit" => check(args, path, wrong, fit),
        "PodTopologySpread" => check(args, path, wrong, spread),
        "VolumeBinding" => check(args, path, wrong, volumes),
        "DynamicResources" => check(args, path, wrong, devices),
        _ => {} // of a plugin that is not ours
    }
}

/// Reads arguments and says what is wrong with them.
fn check<T: DeserializeOwned + serde::Serialize>(
    args: &Value,
    path: &str,
    wrong: &mut ValidationErrors,
    rules: fn(&T, &str, &mut ValidationErrors),
) {
    match super::read::<T>(args, path, wrong) {
        Ok(args) => rules(&args, path, wrong),
        Err(why) => wrong.say(format!("{path}: {why}")),
    }
}

fn preemption(args: &PreemptionArgs, path: &str, wrong: &mut ValidationErrors) {
    let share = args.min_candidate_nodes_percentage.unwrap_or(10);
    let least = args.min_candidate_nodes_absolute.unwrap_or(100);
    let share_path = format!("{path}.minCandidateNodesPercentage");
    let least_path = format!("{path}.minCandidateNodesAbsolute");
    if !(0..=100).contains(&share) {
        wrong.invalid(&share_path, share, "not in valid range [0, 100]");
    }
    if least < 0 {
        wrong.invalid(&least_path, least, "not in valid range [0, inf)");
    }
    if share == 0 && least == 0 {
        let zero = "cannot be zero at the same time as";
        let why = format!("{zero} minCandidateNodesAbsolute");
        wrong.invalid(&share_path, share, &why);
        let why = format!("{zero} minCandidateNodesPercentage");
        wrong.invalid(&least_path, least, &why);
    }
}

fn pod_affinity(args: &PodAffinityArgs, path: &str, wrong: &mut ValidationErrors) {
    let weight = args.hard_pod_affinity_weight.unwrap_or(1);
    if !(0..=100).contains(&weight) {
        let path = format!("{path}.hardPodAffinityWeight");
        wrong.invalid(&path, weight, "not in valid range [0, 100]");
    }
}

fn node_affinity(args: &NodeAffinityArgs, path: &str, wrong: &mut ValidationErrors) {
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
        term(t, &format!("{path}.{point}.nodeSelectorTerms[{i}]"), wrong);
    }
    let preferred = added
        .preferred_during_scheduling_ignored_during_execution
        .iter();
    for (i, t) in preferred.flatten().enumerate() {
        let point = "preferredDuringSchedulingIgnoredDuringExecution";
        term(&t.preference, &format!("{path}.{point}[{i}]"), wrong);
    }
}

fn term(term: &NodeSelectorTerm, path: &str, wrong: &mut ValidationErrors) {
    let labels = term.match_expressions.iter().flatten().enumerate();
    for (i, r) in labels {
        requirement(r, &format!("{path}.matchExpressions[{i}]"), wrong);
    }
    for (i, r) in term.match_fields.iter().flatten().enumerate() {
        let path = format!("{path}.matchFields[{i}]");
        let values = r.values.clone().unwrap_or_default();
        match &*r.operator {
            "In" | "NotIn" if values.len() == 1 => {}
            "In" | "NotIn" => {
                let path = format!("{path}.values");
                wrong.invalid(&path, values, "must have one element");
            }
            other => wrong.unsupported(&format!("{path}.operator"), other, &["In", "NotIn"]),
        }
    }
}

fn requirement(r: &NodeSelectorRequirement, path: &str, wrong: &mut ValidationErrors) {
    let values = r.values.clone().unwrap_or_default();
    let at = format!("{path}.values");
    match &*r.operator {
        "In" | "NotIn" if values.is_empty() => {
            let why = "for 'in', 'notin' operators, values set can't be empty";
            wrong.invalid(&at, values, why);
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let why = "values set must be empty for exists and does not exist";
            wrong.invalid(&at, values, why);
        }
        "Gt" | "Lt" if values.len() != 1 => {
            let why = "for 'Gt', 'Lt' operators, exactly one value is required";
            wrong.invalid(&at, values, why);
        }
        "Gt" | "Lt" if values[0].parse::<i64>().is_err() => {
            let why = "for 'Gt', 'Lt' operators, the value must be an integer";
            wrong.invalid(&format!("{at}[0]"), &*values[0], why);
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        other => {
            let known = ["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"];
            wrong.unsupported(&format!("{path}.operator"), other, &known);
        }
    }
    label_name(&r.key, &format!("{path}.key"), wrong);
}

fn balanced(args: &BalancedArgs, path: &str, wrong: &mut ValidationErrors) {
    let mut seen = BTreeSet::new();
    for (i, r) in weights(&args.resources).iter().enumerate() {
        let path = format!("{path}.resources[{i}]");
        if !seen.insert(r.name.clone()) {
            wrong.duplicate(&format!("{path}.name"), &r.name);
        }
        if r.weight != 1 {
            wrong.invalid(&format!("{path}.weight"), r.weight, "must be 1");
        }
    }
}

fn fit(args: &FitArgs, path: &str, wrong: &mut ValidationErrors) {
    for (i, name) in args.ignored_resources.iter().enumerate() {
        label_name(name, &format!("{path}.ignoredResources[{i}]"), wrong);
    }
    for (i, group) in args.ignored_resource_groups.iter().enumerate() {
        let path = format!("{path}.ignoredResourceGroups[{i}]");
        if group.contains('/') {
            let why = "resource group name can't contain '/'";
            wrong.invalid(&path, &**group, why);
        }
        label_name(group, &path, wrong);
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
        wrong.unsupported(&format!("{path}.type"), &strategy.kind, &known);
    }
    let all = weights(&strategy.resources);
    for (i, ResourceWeight { name, weight }) in all.iter().enumerate() {
        if !(1..=100).contains(weight) {
            let why = format!("resource weight of {name} not in valid range (0, 100]");
            wrong.invalid(&format!("{path}.resources[{i}].weight"), *weight, &why);
        }
    }
    let path = format!("{path}.requestedToCapacityRatio");
    let is_ratio = strategy.kind == "RequestedToCapacityRatio";
    match &strategy.requested_to_capacity_ratio {
        Some(ratio) if is_ratio => line(&ratio.shape, &format!("{path}.shape"), wrong),
        None if is_ratio => {
            let why = "must be specified when type is RequestedToCapacityRatio";
            wrong.required(&path, why);
        }
        Some(_) => {
            let why = "must be nil when type is not RequestedToCapacityRatio";
            wrong.forbidden(&path, why);
        }
        None => {}
    }
}

fn line(points: &[Point], path: &str, wrong: &mut ValidationErrors) {
    if points.is_empty() {
        return wrong.required(path, "at least one point must be specified");
    }
    let falls = points
        .windows(2)
        .position(|two| two[0].utilization >= two[1].utilization);
    if let Some(i) = falls {
        let path = format!("{path}[{}].utilization", i + 1);
        let why = "values must be sorted in increasing order";
        wrong.invalid(&path, points[i + 1].utilization, why);
    }
    for (i, point) in points.iter().enumerate() {
        if !(0..=100).contains(&point.utilization) {
            let path = format!("{path}[{i}].utilization");
            wrong.invalid(&path, point.utilization, "not in valid range [0, 100]");
        }
        if !(0..=10).contains(&point.score) {
            let path = format!("{path}[{i}].score");
            wrong.invalid(&path, point.score, "not in valid range [0, 10]");
        }
    }
}

fn spread(args: &SpreadArgs, path: &str, wrong: &mut ValidationErrors) {
    let kind = format!("{path}.defaultingType");
    match &*args.defaulting_type {
        "" | "System" if !args.default_constraints.is_empty() => {
            wrong.invalid(&kind, "System", "when .defaultConstraints are not empty");
        }
        "" | "System" | "List" => {}
        other => wrong.unsupported(&kind, other, &["System", "List"]),
    }
    let mut seen = BTreeSet::new();
    for (i, c) in args.default_constraints.iter().enumerate() {
        let path = format!("{path}.defaultConstraints[{i}]");
        if c.max_skew <= 0 {
            let path = format!("{path}.maxSkew");
            wrong.invalid(&path, c.max_skew, "not in valid range (0, inf)");
        }
        match &*c.topology_key {
            "" => wrong.required(&format!("{path}.topologyKey"), "can not be empty"),
            key => label_name(key, &format!("{path}.topologyKey"), wrong),
        }
        let at = format!("{path}.whenUnsatisfiable");
        match &*c.when_unsatisfiable {
            "" => wrong.required(&at, "can not be empty"),
            "DoNotSchedule" | "ScheduleAnyway" => {}
            other => wrong.unsupported(&at, other, &["DoNotSchedule", "ScheduleAnyway"]),
        }
        if c.label_selector.is_some() {
            let why = "constraint must not define a selector, as they deduced for each pod";
            wrong.forbidden(&format!("{path}.labelSelector"), why);
        }
        if !seen.insert((&c.topology_key, &c.when_unsatisfiable)) {
            let twice = format!("{{{}, {}}}", c.topology_key, c.when_unsatisfiable);
            wrong.duplicate(&path, &twice);
        }
    }
}

fn volumes(args: &VolumeArgs, path: &str, wrong: &mut ValidationErrors) {
    if let Some(seconds) = args.bind_timeout_seconds.filter(|s| *s < 0) {
        let why = "invalid BindTimeoutSeconds, should not be a negative value";
        wrong.invalid(&format!("{path}.bindTimeoutSeconds"), seconds, why);
    }
    if args.shape.is_some() {
        wrong.say(format!(
            "{path}.shape: Invalid value: unexpected field `shape`, remove it or turn on the feature gate StorageCapacityScoring"
        ));
    }
}

fn devices(_: &DeviceArgs, _: &str, _: &mut ValidationErrors) {}

fn extenders(extenders: &[ExtenderFile], wrong: &mut ValidationErrors) {
    let mut managed = BTreeSet::new();
    for (i, extender) in extenders.iter().enumerate() {
        let path = format!("extenders[{i}]");
        if !extender.prioritize_verb.is_empty() && extender.weight <= 0 {
            let why = "must have a positive weight applied to it";
            wrong.invalid(&format!("{path}.weight"), extender.weight, why);
        }
        for (j, resource) in extender.managed_resources.iter().enumerate() {
            let path = format!("{path}.managedResources[{j}].name");
            let name = &*resource.name;
            let before = wrong.clone();
            label_name(name, &path, wrong);
            let group = name.split_once('/').map(|(group, _)| group);
            let own = group.is_none_or(|g| g == "kubernetes.io" || g.ends_with(".kubernetes.io"));
            if *wrong == before && (own || name.starts_with("requests.")) {
                wrong.invalid(&path, name, "is an invalid extended resource name");
            }
            if !managed.insert(name) {
                let why = "duplicate extender managed resource name";
                wrong.invalid(&path, name, why);
            }
        }
    }
    let binders = extenders.iter().filter(|e| !e.bind_verb.is_empty()).count();
    if binders > 1 {
        let found = format!("found {binders} extenders implementing bind");
        wrong.invalid("extenders", found, "only one extender can implement bind");
    }
}

/// A name as labels have it: `name` or `example.com/name`.
fn label_name(name: &str, path: &str, wrong: &mut ValidationErrors) {
    let (prefix, rest) = match name.split_once('/') {
        Some((prefix, rest)) => (Some(prefix), rest),
        None => (None, name),
    };
    let edge = |c: char| c.is_ascii_alphanumeric();
    let inner = |c: char| edge(c) || matches!(c, '-' | '_' | '.');
    let lower = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let part = |label: &str| {
        !label.is_empty()
            && label.starts_with(lower)
            && label.ends_with(lower)
            && label.chars().all(|c| lower(c) || c == '-')
    };
    if prefix.is_some_and(str::is_empty) {
        wrong.invalid(path, name, "prefix part must be non-empty");
    } else if prefix.is_some_and(|p| !p.split('.').all(part)) {
        wrong.invalid(
            path,
            name,
            "prefix part a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')",
        );
    }
    if rest.is_empty() {
        wrong.invalid(path, name, "name part must be non-empty");
    } else if rest.len() > 63 {
        wrong.invalid(path, name, "name part must be no more than 63 bytes");
    }
    if !(rest.starts_with(edge) && rest.ends_with(edge) && rest.chars().all(inner)) {
        wrong.invalid(
            path,
            name,
            "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')",
        );
    }
}
