//! Holds the crates to the layers of the architecture page.

use crate::{changes::published, process::root};
use serde_json::{Value, json};
use std::fs;

const PAGE: &str = "docs/internals/architecture.md";

/// The sections of the code map, from the lowest layer up.
struct Layers(Vec<String>);

impl Layers {
    fn read() -> Self {
        let page = fs::read_to_string(root().join(PAGE)).unwrap();
        let map = page.split("\n## ").find(|it| it.starts_with("Code map"));
        let sections = map.unwrap().split("\n### ").skip(1);
        Self(sections.map(str::to_owned).collect())
    }

    fn titled(&self, title: &str) -> usize {
        self.0.iter().position(|it| it.starts_with(title)).unwrap()
    }

    fn of(&self, name: &str) -> Option<usize> {
        let cell = format!("| `{name}` |");
        self.0.iter().position(|section| section.contains(&cell))
    }

    /// Returns the rules that a package of `cargo metadata` breaks.
    fn violations(&self, package: &Value) -> Vec<String> {
        let name = package["name"].as_str().unwrap();
        let Some(layer) = self.of(name) else {
            return vec![format!("{name} is in no layer")];
        };

        let mut found = Vec::new();
        let dependencies = package["dependencies"].as_array().unwrap();
        for dependency in dependencies.iter().filter(|it| it["kind"] != "dev") {
            let used = dependency["name"].as_str().unwrap();
            let needs_kubernetes =
                ["kube", "k8s-openapi"].contains(&used) && dependency["optional"] != true;

            if self.of(used) > Some(layer) {
                found.push(format!("{name} depends on {used} of a later layer"));
            } else if layer == self.titled("Traits") && self.of(used) == Some(layer) {
                found.push(format!("{name} depends on the trait crate {used}"));
            } else if needs_kubernetes && layer < self.titled("Kubernetes components") {
                found.push(format!("{name} needs {used}"));
            }
        }
        found
    }
}

#[test]
fn every_published_crate_keeps_to_its_layer() {
    let layers = Layers::read();
    let packages = published(&root()).unwrap();

    let found = Vec::from_iter(packages.iter().flat_map(|it| layers.violations(it)));

    assert!(found.is_empty(), "see {PAGE}: {found:#?}");
}

#[test]
fn dependency_against_the_layers_is_reported() {
    let layers = Layers::read();

    for (name, used) in [
        ("luthier-unlisted", "luthier-env"),
        ("luthier-store", "luthier-store-raft"),
        ("luthier-store", "luthier-net"),
        ("luthier-orchestrator", "luthier-kubelet"),
        ("luthier-containers", "k8s-openapi"),
    ] {
        let package = json!({ "name": name, "dependencies": [{ "name": used }] });
        assert_eq!(layers.violations(&package).len(), 1, "{name} on {used}");
    }
}
