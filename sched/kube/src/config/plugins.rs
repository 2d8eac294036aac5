//! Builds a scheduling framework from the plugin names and arguments of a profile.
//!
//! Source: `pkg/scheduler/apis/config/v1/default_plugins.go`.

use super::{Plugin, PluginFactory};
use crate::{
    affinity::default_spread,
    config_file::{
        BalancedArgs, FitArgs, NodeAffinityArgs, PluginRef, PluginSet, PodAffinityArgs, Point,
        PreemptionArgs, ProfileFile, ScoringStrategy, SpreadArgs, weights,
    },
    node::{node_selector, term},
};
use luthier_sched::{
    Event, FilterPlugin, Framework, NodeId, NodeSet, PodInfo, PodUid, PreFilterResult,
    PreferredNodeTerm, Rejection, Snapshot, plugins as p,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The extension points that a plugin implements.
type Points = &'static [&'static str];

const FILTER: Points = &["preFilter", "filter"];
const SCORE: Points = &["preScore", "score"];
const FILTER_AND_SCORE: Points = &["preFilter", "filter", "preScore", "score"];
const VOLUMES: Points = &[
    "preFilter",
    "filter",
    "reserve",
    "preBind",
    "preScore",
    "score",
];
const DEVICES: Points = &[
    "preEnqueue",
    "preFilter",
    "filter",
    "postFilter",
    "score",
    "reserve",
    "preBind",
];

/// The plugins of the default profile, in order, with their weights and extension points.
const DEFAULT_PLUGINS: &[(&str, i32, Points)] = &[
    ("SchedulingGates", 0, &["preEnqueue"]),
    ("PrioritySort", 0, &["queueSort"]),
    ("NodeUnschedulable", 0, &["filter"]),
    ("NodeName", 0, &["filter"]),
    ("TaintToleration", 3, &["filter", "preScore", "score"]),
    ("NodeAffinity", 2, FILTER_AND_SCORE),
    ("NodePorts", 0, FILTER),
    ("NodeResourcesFit", 1, FILTER_AND_SCORE),
    ("VolumeRestrictions", 0, FILTER),
    ("NodeVolumeLimits", 0, FILTER),
    ("VolumeBinding", 0, VOLUMES),
    ("VolumeZone", 0, FILTER),
    ("PodTopologySpread", 2, FILTER_AND_SCORE),
    ("InterPodAffinity", 2, FILTER_AND_SCORE),
    ("DynamicResources", 2, DEVICES),
    ("DefaultPreemption", 0, &["postFilter"]),
    ("NodeResourcesBalancedAllocation", 1, SCORE),
    ("ImageLocality", 1, &["score"]),
    ("DefaultBinder", 0, &["bind"]),
    ("NodeDeclaredFeatures", 0, FILTER),
];

/// Merges a profile's `multiPoint` set into the default plugins. An enabled plugin replaces the
/// default of the same name.
fn merged(own: &PluginSet) -> Vec<PluginRef> {
    let mut rest = own.enabled.clone();
    let mut all = vec![];
    for (name, weight, _) in DEFAULT_PLUGINS {
        if own.disables(name) {
            continue;
        }
        let replaced = rest.iter().position(|p| p.name == *name);
        all.push(match replaced {
            Some(at) => rest.remove(at),
            None => PluginRef {
                name: (*name).into(),
                weight: Some(*weight),
            },
        });
    }
    all.extend(rest);
    all
}

/// Returns the plugins of one extension point, in order: those enabled both there and by
/// `multiPoint`, then those enabled only by `multiPoint`, then the rest.
fn plugins_at(
    own: &PluginSet,
    all: &[PluginRef],
    implements: impl Fn(&str) -> bool,
) -> Vec<String> {
    let multi_point: Vec<_> = if own.disables("*") {
        vec![]
    } else {
        all.iter()
            .map(|p| &p.name)
            .filter(|name| implements(name) && !own.disabled.iter().any(|p| p.name == **name))
            .collect()
    };
    let named: Vec<_> = own.enabled.iter().map(|p| &p.name).collect();
    let (first, last): (Vec<_>, Vec<_>) = named.iter().partition(|name| multi_point.contains(name));
    let middle = multi_point.iter().filter(|name| !named.contains(name));
    first
        .into_iter()
        .chain(middle)
        .chain(last)
        .map(|name| (*name).clone())
        .collect()
}

/// Builds the framework of a profile. `ignored` lists the resources that extenders manage, and
/// replaces the profile's `ignoredResources` unless it is empty.
pub(super) fn framework(
    profile: &ProfileFile,
    factories: &BTreeMap<String, PluginFactory>,
    ignored: &[&str],
) -> Result<Framework, String> {
    let mut fit = profile.args("NodeResourcesFit").clone();
    if !ignored.is_empty() {
        fit["ignoredResources"] = ignored.into();
    }
    let args = |name: &str| match name {
        "NodeResourcesFit" => &fit,
        name => profile.args(name),
    };
    let all = merged(&profile.plugins.multi_point);
    let mut instances = BTreeMap::<String, Plugin>::new();
    let named = profile.plugins.points().into_iter().skip(1);
    let named = named.flat_map(|(_, set)| set.enabled.iter().map(|p| &p.name));
    for name in all.iter().map(|p| &p.name).chain(named) {
        if instances.contains_key(name) {
            continue;
        }
        let plugin = match factories.get(name) {
            Some(create) => create(args(name)),
            None => create(name, args(name)),
        };
        let plugin = plugin.map_err(|e| format!("initializing plugin \"{name}\": {e}"))?;
        instances.insert(name.clone(), plugin);
    }
    let implements = |point: &str, name: &str| {
        let in_tree = DEFAULT_PLUGINS.iter().find(|(n, ..)| *n == name);
        match (in_tree, instances.get(name)) {
            (Some((.., points)), _) => points.contains(&point),
            (None, Some(plugin)) => match point {
                "preFilter" | "filter" | "reserve" => plugin.filter.is_some(),
                "preScore" | "score" => plugin.score.is_some(),
                _ => false,
            },
            (None, None) => false,
        }
    };
    let mut by_point = BTreeMap::new();
    for (point, set) in profile.plugins.points().into_iter().skip(1) {
        let mut seen = BTreeSet::new();
        let interface = format!("{}{}Plugin", point[..1].to_uppercase(), &point[1..]);
        for PluginRef { name, .. } in &set.enabled {
            if !implements(point, name) {
                return Err(format!(
                    "plugin \"{name}\" does not extend {interface} plugin"
                ));
            }
            if !seen.insert(name) {
                return Err(format!(
                    "plugin \"{name}\" already registered as \"{interface}\""
                ));
            }
        }
        let names = plugins_at(set, &all, |name| implements(point, name));
        let duplicate = names
            .iter()
            .enumerate()
            .find(|(i, n)| names[..*i].contains(n));
        if let Some((_, name)) = duplicate {
            return Err(format!(
                "plugin \"{name}\" already registered as \"{interface}\""
            ));
        }
        by_point.insert(point, names);
    }

    let weight = |name: &str| {
        let named = profile.plugins.score.enabled.iter().chain(&all);
        let mut weights = named.filter(|p| p.name == name).filter_map(|p| p.weight);
        i64::from(weights.find(|w| *w > 0).unwrap_or(1))
    };
    let mut framework = Framework::default();
    let filters = &by_point["filter"];
    for (name, filters) in merge_pre_filters(&by_point["preFilter"], filters) {
        if let Some(plugin) = instances.get_mut(name).and_then(|p| p.filter.take()) {
            framework = if filters {
                framework.filter(plugin)
            } else {
                framework.filter(PreFilterOnly(plugin))
            };
        }
    }
    for name in &by_point["score"] {
        if let Some(plugin) = instances.get_mut(name).and_then(|p| p.score.take()) {
            framework = framework.score(plugin, weight(name));
        }
    }
    if !by_point["postFilter"]
        .iter()
        .any(|n| n == "DefaultPreemption")
    {
        return Ok(framework.without_preemption());
    }
    let preemption = arguments::<PreemptionArgs>(args("DefaultPreemption"))?;
    let percentage = preemption.min_candidate_nodes_percentage.unwrap_or(10);
    let absolute = preemption.min_candidate_nodes_absolute.unwrap_or(100);
    Ok(framework.with_candidates(
        percentage.unsigned_abs() as usize,
        absolute.unsigned_abs() as usize,
    ))
}

/// Merges the preFilter-only plugins into the ordered filter plugins. The flag is true for a plugin
/// that also runs at filter.
fn merge_pre_filters<'a>(pre_filters: &'a [String], filters: &'a [String]) -> Vec<(&'a str, bool)> {
    let mut all: Vec<(&str, bool)> = filters.iter().map(|name| (&**name, true)).collect();
    for (i, name) in pre_filters.iter().enumerate() {
        if !filters.contains(name) {
            let before = pre_filters[..i].last();
            let after = before.and_then(|b| all.iter().position(|(n, _)| n == b));
            all.insert(after.map_or(0, |at| at + 1), (name, false));
        }
    }
    all
}

fn arguments<T: DeserializeOwned + Default>(args: &Value) -> Result<T, String> {
    match args {
        Value::Null => Ok(T::default()),
        args => T::deserialize(args).map_err(|e| e.to_string()),
    }
}

/// Creates an in-tree plugin from its arguments.
fn create(name: &str, args: &Value) -> Result<Plugin, String> {
    Ok(match name {
        "NodeUnschedulable" => Plugin::filter(p::NodeUnschedulable::new()),
        "NodeName" => Plugin::filter(p::NodeName),
        "NodePorts" => Plugin::filter(p::NodePorts),
        "VolumeRestrictions" => Plugin::filter(p::VolumeRestrictions),
        "NodeVolumeLimits" => Plugin::filter(p::NodeVolumeLimits::default()),
        "VolumeBinding" => Plugin::filter(p::VolumeBinding),
        "VolumeZone" => Plugin::filter(p::VolumeZone::default()),
        "NodeDeclaredFeatures" => Plugin::filter(p::NodeDeclaredFeatures),
        "DynamicResources" => Plugin::filter(p::DynamicResources).and_score(p::DynamicResources),
        "ImageLocality" => Plugin::score(p::ImageLocality),
        "TaintToleration" => {
            let plugin = Plugin::filter(p::TaintToleration::default());
            plugin.and_score(p::TaintToleration::default())
        }
        "NodeAffinity" => {
            let args: NodeAffinityArgs = arguments(args)?;
            let added = args.added_affinity.unwrap_or_default();
            let required = added.required_during_scheduling_ignored_during_execution;
            let required = required.as_ref().map(node_selector);
            let preferred = added
                .preferred_during_scheduling_ignored_during_execution
                .unwrap_or_default();
            let preferred = preferred
                .iter()
                .map(|t| PreferredNodeTerm::new(t.weight.into(), term(&t.preference)));
            let plugin = || p::NodeAffinity::default();
            Plugin::filter(plugin().with_added(required, []))
                .and_score(plugin().with_added(None, preferred))
        }
        "NodeResourcesFit" => {
            let args: FitArgs = arguments(args)?;
            let ignored = args.ignored_resources.iter();
            let ignored = ignored.chain(&args.ignored_resource_groups);
            let filter = p::NodeResourcesFit::default();
            Plugin::filter(filter.with_ignored(ignored.map(|name| (&**name).into())))
                .and_score(fit_scorer(args.scoring_strategy.unwrap_or_default()))
        }
        "NodeResourcesBalancedAllocation" => {
            let args: BalancedArgs = arguments(args)?;
            let names = weights(&args.resources).into_iter().map(|r| r.name.into());
            Plugin::score(p::BalancedAllocation::new(names))
        }
        "InterPodAffinity" => {
            let args: PodAffinityArgs = arguments(args)?;
            let hard_weight = args.hard_pod_affinity_weight.unwrap_or(1);
            let ignore_preferred = args.ignore_preferred_terms_of_existing_pods;
            Plugin::filter(p::InterPodAffinity::default())
                .and_score(p::InterPodAffinity::new(hard_weight, ignore_preferred))
        }
        "PodTopologySpread" => {
            let args: SpreadArgs = arguments(args)?;
            let plugin = || match &*args.defaulting_type {
                "List" => {
                    let own = args.default_constraints.iter().map(default_spread);
                    p::PodTopologySpread::new(own)
                }
                _ => p::PodTopologySpread::default(),
            };
            Plugin::filter(plugin()).and_score(plugin())
        }
        // The queue and the control loop implement these.
        "SchedulingGates" | "PrioritySort" | "DefaultBinder" | "DefaultPreemption" => {
            Plugin::default()
        }
        _ => return Err("the plugin is not registered".into()),
    })
}

fn fit_scorer(strategy: ScoringStrategy) -> p::NodeResourcesFit {
    let resources = weights(&strategy.resources).into_iter();
    let resources = resources.map(|r| (Arc::from(r.name), r.weight));
    let by = match &*strategy.kind {
        "MostAllocated" => p::ScoringStrategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            let shape = strategy.requested_to_capacity_ratio.unwrap_or_default();
            // The configuration scores from 0 to 10, the framework from 0 to 100.
            let point = |p: &Point| (p.utilization, p.score * 10);
            p::ScoringStrategy::RequestedToCapacityRatio(shape.shape.iter().map(point).collect())
        }
        _ => p::ScoringStrategy::LeastAllocated,
    };
    p::NodeResourcesFit::new(by, resources)
}

/// A wrapper for a plugin that is enabled at preFilter but disabled at filter.
#[derive(Debug)]
struct PreFilterOnly(Box<dyn FilterPlugin>);

impl FilterPlugin for PreFilterOnly {
    fn name(&self) -> &'static str {
        self.0.name()
    }
    fn reads_annotations(&self) -> bool {
        self.0.reads_annotations()
    }
    fn prepare(&mut self, pod: &PodInfo, cluster: &Snapshot) -> PreFilterResult {
        self.0.prepare(pod, cluster)
    }
    fn filter(&mut self, _: &PodInfo, _: &Snapshot, _: &mut NodeSet, _: &mut Rejection) {}
    fn reserve(&mut self, pod: &PodInfo, node: NodeId, cluster: &mut Snapshot) {
        self.0.reserve(pod, node, cluster);
    }
    fn release(&mut self, pod: &PodUid, node: NodeId, cluster: &mut Snapshot) {
        self.0.release(pod, node, cluster);
    }
    fn may_help(&self, pod: &PodInfo, event: &Event) -> bool {
        self.0.may_help(pod, event)
    }
}
