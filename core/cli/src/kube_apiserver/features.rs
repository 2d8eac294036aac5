//! `--feature-gates` and `--runtime-config`, which must agree with what Luthier serves.
//!
//! Source: `k8s.io/component-base/featuregate` and `k8s.io/apiserver/pkg/server/resourceconfig`.

use crate::Outcome;
use luthier_apiserver::{ApiServer, extend::Kind};
use std::collections::BTreeMap;

const GATES: &str = include_str!("gates.txt");

/// The feature gates that Luthier honours.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gates {
    pub(super) has_pod_groups: bool,
    pub(super) has_watch_list: bool,
}

/// Returns the honoured gates. Rejects any other that would change the API.
pub(super) fn gates(given: &[(String, bool)]) -> Outcome<Gates> {
    let given = Vec::from_iter(
        given
            .iter()
            .map(|(name, is_on)| (name.trim_start_matches("kube:").to_owned(), *is_on)),
    );
    let given = last_values(&given);
    for (name, is_on) in &given {
        if let Some(why) = refusal(name, *is_on) {
            return Err(format!("--feature-gates: {name}={is_on} is not available: {why}").into());
        }
    }
    Ok(Gates {
        has_pod_groups: given.get("GenericWorkload") == Some(&true),
        has_watch_list: given.get("WatchList") != Some(&false),
    })
}

/// Returns the reason why a gate cannot have this value, if there is one.
pub(crate) fn refusal(gate: &str, is_on: bool) -> Option<&'static str> {
    const ONLY_DEFAULT: &str = "Luthier has only the default behaviour of Kubernetes 1.36";
    // Some beta gates are on and some are off, so either value changes a default.
    if gate == "AllBeta" {
        return Some(ONLY_DEFAULT);
    }
    let mut entries = GATES
        .lines()
        .map(|line| line.split_once(' ').unwrap_or((line, "")));
    match entries.find(|(name, _)| *name == gate) {
        None => is_on.then_some("Kubernetes 1.36 has no such gate"),
        Some((_, "")) => None,
        Some((_, only)) => (only.parse() != Ok(is_on)).then_some(ONLY_DEFAULT),
    }
}

/// Rejects entries that disable a kind which `api` serves, and warns of those that enable nothing.
pub(super) fn check_runtime_config(entries: &[(String, bool)], api: &ApiServer) -> Outcome {
    let entries = last_values(entries);
    let kinds = api.server().kinds();
    let kinds = Vec::from_iter(
        kinds
            .iter()
            .filter(|kind| !kind.custom)
            .map(|kind| keys(kind)),
    );
    for keys in &kinds {
        let entry = keys
            .iter()
            .find_map(|key| entries.get_key_value(key.as_str()));
        if let Some((key, false)) = entry {
            let resource = &keys[0];
            return Err(
                format!("--runtime-config: {key}=false: {resource} is always served").into(),
            );
        }
    }

    for (key, is_on) in entries {
        if is_on && !kinds.iter().flatten().any(|known| known == key) {
            warn!("--runtime-config: {key} is not served");
        }
    }
    Ok(())
}

/// Returns the keys of `--runtime-config` that apply to a kind, the most specific one first.
fn keys(kind: &Kind) -> Vec<String> {
    let version = kind.api_version();
    let mut keys = vec![format!("{version}/{}", kind.plural), version];
    if kind.group.is_empty() {
        keys.extend(["api/v1".to_owned(), "/v1".to_owned()]);
    }
    let stage = ["alpha", "beta"]
        .into_iter()
        .find(|stage| kind.version.contains(stage));
    keys.push(format!("api/{}", stage.unwrap_or("ga")));
    keys.push("api/all".to_owned());
    keys
}

fn last_values(entries: &[(String, bool)]) -> BTreeMap<&str, bool> {
    let named = entries.iter().filter(|(name, _)| !name.is_empty());
    named.map(|(name, is_on)| (name.as_str(), *is_on)).collect()
}
