//! Stand-ins for the values that each server chooses by itself.
//!
//! They are numbered in order of appearance, so a server that keeps a value which the other changes,
//! such as the resourceVersion in a write without effect, still differs.

use crate::json::{items, text};
use serde_json::Value;

/// The stand-in for the name of a case's object, which is new in each run.
pub(crate) const NAME: &str = "specimen";
const UID: &str = "00000000-0000-4000-8000-000000000000";
const TOKEN_VOLUME: &str = "kube-api-access-0";
/// The stand-in for the current time. Generated times are earlier.
const NOW: &str = "2021-01-01T00:00:00Z";
/// The only address and port in the servers' ranges that generated objects request.
const FIXED_ADDRESS: &str = "10.96.0.77";
const FIXED_PORT: u64 = 30_007;

/// The stand-ins of one server in one run of a case.
pub(crate) struct Aliases {
    /// Parts of strings: the actual one and its stand-in.
    parts: Vec<(String, &'static str)>,
    /// Whole values: the actual one and its stand-in.
    values: Vec<(Value, Value)>,
}

impl Aliases {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            parts: vec![(name.into(), NAME)],
            values: Vec::new(),
        }
    }

    /// Replaces the stand-ins in a request.
    pub(crate) fn resolve(&self, body: &mut Value) {
        visit("", body, &mut |_, value| {
            if let Some((actual, _)) = self.values.iter().find(|(_, alias)| alias == value) {
                *value = actual.clone();
            }
            for (actual, alias) in self.parts.iter().rev() {
                replace(value, alias, actual);
            }
        });
    }

    /// Replaces the server's choices in a response.
    pub(crate) fn disguise(&mut self, body: &mut Value) {
        let uid = text(&body["metadata"]["uid"]);
        if !uid.is_empty() && self.parts.iter().all(|(known, _)| known != uid) {
            self.parts.push((uid.into(), UID));
        }
        // A LimitRange without a name gets a UUID.
        if body["kind"] == "LimitRange" && text(&body["metadata"]["name"]).len() == UID.len() {
            body["metadata"]["name"] = UID.into();
        }
        for volume in items(&body["spec"]["volumes"]) {
            let name = text(&volume["name"]);
            if name.starts_with("kube-api-access-")
                && self.parts.iter().all(|(known, _)| known != name)
            {
                self.parts.push((name.into(), TOKEN_VOLUME));
            }
        }
        if let Some(version) = body.pointer_mut("/metadata/resourceVersion") {
            self.number(version, |index| (900_000_000 + index).to_string().into());
        }
        visit("", body, &mut |key, value| {
            let string = text(value);
            match key {
                "clusterIP" | "clusterIPs"
                    if string.starts_with("10.") && string != FIXED_ADDRESS =>
                {
                    self.number(value, |index| format!("10.111.255.{index}").into());
                }
                "nodePort" | "healthCheckNodePort" if *value != FIXED_PORT => {
                    self.number(value, |index| (32_000 + index).into());
                }
                "token" => *value = "token".into(),
                _ if string.len() == NOW.len() && string.ends_with('Z') && string > NOW => {
                    *value = NOW.into();
                }
                _ => {}
            }
            for (actual, alias) in &self.parts {
                replace(value, actual, alias);
            }
        });
        for pointer in ["/status/resourceRules", "/status/nonResourceRules"] {
            if let Some(rules) = body.pointer_mut(pointer) {
                *rules = items(rules)
                    .iter()
                    .flat_map(rights)
                    .map(|right| (right, true))
                    .collect();
            }
        }
        // The order of the entries depends on the second in which each was written.
        if let Some(Value::Array(entries)) = body.pointer_mut("/metadata/managedFields") {
            entries.sort_by_key(|entry| {
                ["manager", "operation", "subresource"].map(|key| entry[key].to_string())
            });
        }
    }

    fn number(&mut self, value: &mut Value, alias: fn(usize) -> Value) {
        let index = self.values.iter().position(|(actual, _)| actual == value);
        let index = index.unwrap_or(self.values.len());
        if index == self.values.len() {
            self.values.push((value.clone(), alias(index)));
        }
        *value = self.values[index].1.clone();
    }
}

/// Returns the single rights in a rule, such as `:get:apps:deployments`, so that each is compared.
fn rights(rule: &Value) -> Vec<String> {
    let mut all = vec![String::new()];
    for field in [
        "verbs",
        "apiGroups",
        "resources",
        "resourceNames",
        "nonResourceURLs",
    ] {
        if items(&rule[field]).is_empty() {
            continue;
        }
        for start in std::mem::take(&mut all) {
            all.extend(
                items(&rule[field])
                    .iter()
                    .map(|word| format!("{start}:{}", text(word))),
            );
        }
    }
    all
}

fn replace(value: &mut Value, from: &str, to: &str) {
    if let Value::String(string) = value
        && string.len() >= from.len()
        && string.contains(from)
    {
        *string = string.replace(from, to);
    } else if value.is_object() && [from, to].contains(&TOKEN_VOLUME) {
        let renamed = value.to_string().replace(from, to).parse();
        *value = renamed.expect("a name has no quotes");
    }
}

/// Calls `change` with each scalar or `fieldsV1`, and the name of its field.
fn visit(key: &str, value: &mut Value, change: &mut dyn FnMut(&str, &mut Value)) {
    match value {
        _ if key == "fieldsV1" => change(key, value),
        Value::Object(map) => map
            .iter_mut()
            .for_each(|(key, value)| visit(key, value, change)),
        Value::Array(list) => list.iter_mut().for_each(|value| visit(key, value, change)),
        scalar => change(key, scalar),
    }
}
