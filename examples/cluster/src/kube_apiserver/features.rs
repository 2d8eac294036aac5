//! `--feature-gates` and `--runtime-config`, which must agree with what Luthier serves.
//!
//! Source: `k8s.io/component-base/featuregate` and `k8s.io/apiserver/pkg/server/resourceconfig`.

use crate::Outcome;
use luthier::apiserver::{ApiServer, extend::Kind};
use std::collections::BTreeMap;

const ENABLED_GATES: &str = include_str!("enabled_gates.txt");
const POD_GROUPS_GATE: &str = "GenericWorkload";

/// Returns whether the gates enable PodGroups. Rejects any other change of a default.
pub(super) fn has_pod_groups(gates: &[(String, bool)]) -> Outcome<bool> {
    let mut gates = last_values(gates);
    let has_pod_groups = gates.remove(POD_GROUPS_GATE).unwrap_or(false);
    for (name, is_on) in gates {
        let gate = name.strip_prefix("kube:").unwrap_or(name);
        // Some beta gates are on and some are off, so either value changes a default.
        if gate == "AllBeta" || is_on != ENABLED_GATES.lines().any(|line| line == gate) {
            return Err(format!(
                "--feature-gates: {name}={is_on} is not available: Luthier has the default gates \
                 of Kubernetes 1.36"
            )
            .into());
        }
    }
    Ok(has_pod_groups)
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
            tracing::warn!("--runtime-config: {key} is not served");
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
