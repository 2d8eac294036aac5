//! The kinds under test.

use crate::{
    aliases::NAME,
    json::{fields, items, read_data, text},
    servers::{BETA_POLICIES, POLICIES},
};
use luthier_lab::Outcome;
use serde_json::{Value, json};

const SUBRESOURCES: [&str; 9] = [
    "approval",
    "binding",
    "ephemeralcontainers",
    "eviction",
    "finalize",
    "resize",
    "scale",
    "status",
    "token",
];

/// One version of a kind.
#[derive(Clone)]
pub(crate) struct Subject {
    /// The name in `--kinds` and in reports.
    pub(crate) name: String,
    /// The path of the collection.
    pub(crate) path: String,
    pub(crate) namespace: Option<String>,
    pub(crate) schema: Value,
    pub(crate) subresources: Vec<&'static str>,
    /// Whether its objects are stored, unlike reviews.
    pub(crate) is_stored: bool,
    /// The objects from which the first cases start.
    pub(crate) corpus: Vec<Value>,
    /// The definition or policy that its objects depend on, for reports.
    pub(crate) fixture: Value,
    /// The seed from which the fixture was generated.
    pub(crate) fixture_seed: Option<u64>,
}

impl Subject {
    /// Returns every kind that the OpenAPI document allows to create.
    pub(crate) fn builtin(document: &Value) -> Outcome<Vec<Self>> {
        let seeds = read_data("seeds")?;
        let paths = &document["paths"];
        let mut all = Vec::new();
        for (path, operations) in fields(paths).filter(|(path, _)| !path.contains("{name}")) {
            let Some(create) = operations.get("post") else {
                continue;
            };
            let [group, version, kind] = ["group", "version", "kind"]
                .map(|key| text(&create["x-kubernetes-group-version-kind"][key]));
            let api_version = format!("{group}/{version}")
                .trim_start_matches('/')
                .replace(BETA_POLICIES, POLICIES);
            let own = seeds
                .get(format!("{api_version} {kind}"))
                .or(seeds.get(kind));
            let own = own.ok_or(format!("seeds.yaml has no {kind}"))?;
            // Quotas and limit ranges must not affect the objects of other kinds.
            let namespace = kind.to_lowercase();
            let has = |suffix: &str| paths.get(format!("{path}/{{name}}{suffix}")).is_some();
            all.push(Self {
                name: kind.into(),
                path: path
                    .replace("{namespace}", &namespace)
                    .replace(BETA_POLICIES, POLICIES),
                namespace: path.contains("{namespace}").then_some(namespace),
                schema: create["responses"]["200"]["schema"].clone(),
                subresources: SUBRESOURCES
                    .into_iter()
                    .filter(|name| has(&format!("/{name}")))
                    .collect(),
                is_stored: has(""),
                corpus: items(own)
                    .iter()
                    .map(|seed| identified(seed.clone(), &api_version, kind))
                    .collect(),
                fixture: Value::Null,
                fixture_seed: None,
            });
        }
        if all.is_empty() {
            return Err(format!("kube-apiserver lists no kinds: {document}").into());
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    /// Returns whether a controller inside a server writes the status, at a time of its own.
    pub(crate) fn is_reconciled(&self) -> bool {
        matches!(
            &*self.name,
            "APIService" | "CustomResourceDefinition" | "FlowSchema" | "ValidatingAdmissionPolicy"
        )
    }
}

/// Gives an object its type and, unless it has metadata, a name.
pub(crate) fn identified(mut object: Value, api_version: &str, kind: &str) -> Value {
    object["apiVersion"] = api_version.into();
    object["kind"] = kind.into();
    if object["metadata"].is_null() {
        object["metadata"] = json!({"name": NAME});
    }
    object
}
