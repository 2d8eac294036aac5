//! The scenarios of a kubebuilder project, which has none of its own.
//!
//! Sources: the chapter "Project Config" of kubebuilder's book, and the targets `deploy` and
//! `manifests` of the Makefile that it scaffolds.

use super::{
    document::{self, Problems},
    object::Object,
    scenario::{Installation, Scenario},
    settings::{Settings, Source},
    steps::Step,
};
use crate::Outcome;
use luthier_testing::{DisturbanceSet, Manifests, smallest_value};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub(super) const FILE_NAME: &str = "PROJECT";
/// A manager in Go runs in real time, where a whole search could take hours.
pub(super) const DEFAULT_BUDGET: Duration = Duration::from_secs(3 * 60);
/// The runs that a scenario makes under that budget, even if an earlier one has used it up.
pub(super) const MIN_RUNS: usize = 12;

pub(super) const ADVICE: &str = "If a sample is at fault, write the scenarios out with --write-scenarios, \
    and edit them. If the manager needs other definitions or objects, add them with --install.";

const OWN_INSTALLATION: &str = "If the project's Makefile writes that file, make it first. Otherwise \
    write a scenario whose `install` names the project's manifests.";
const INSTALLATION: &str = "config/default";
const SAMPLES: &str = "config/samples";
const UNDEFINED: &str = "`make manifests` generates the definitions";
const GENERATED: [&str; 3] = [
    "config/crd/bases",
    "config/rbac/role.yaml",
    "config/webhook/manifests.yaml",
];

/// The scenarios that a project gets.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Derived {
    Create,
    /// It deletes the custom objects again.
    Delete,
}

/// A folder with a `PROJECT` file.
pub(super) struct Project {
    folder: PathBuf,
    /// The kinds that it defines, each with its file and line.
    kinds: Vec<(String, String)>,
    samples: Vec<Object>,
}

impl Derived {
    pub(super) const ALL: [Self; 2] = [Self::Create, Self::Delete];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Delete => "delete",
        }
    }
}

impl Project {
    pub(super) fn read(folder: &Path, problems: &Problems) -> Self {
        let mut kinds = vec![];
        for document in document::read(&folder.join(FILE_NAME), problems) {
            let resources = document.root(problems).get("resources").items();
            let defined = resources.iter().filter(|it| it.get("api").is_set());
            kinds.extend(defined.filter_map(|it| Some((it.get("kind").text()?, it.place()))));
        }
        Self {
            folder: folder.to_owned(),
            kinds,
            samples: read_samples(&folder.join(SAMPLES), problems),
        }
    }

    /// Returns the settings of its scenarios, with those of its own `luthier.yaml`.
    pub(super) fn settings(&self, problems: &Problems) -> Settings {
        let mut source = Source::new(FILE_NAME.to_owned(), self.folder.join(INSTALLATION));
        let missing = GENERATED.iter().filter(|it| !self.folder.join(it).exists());
        let missing = Vec::from_iter(missing.copied());
        if !has_kustomization(&source.path) {
            source.advice = Some(format!(
                "{INSTALLATION} has no kustomization.yaml. {OWN_INSTALLATION}"
            ));
        } else if !missing.is_empty() {
            let missing = missing.join(", ");
            source.advice = Some(format!("`make manifests` generates {missing}"));
        }

        let mut settings = Settings::default();
        settings.install.push(source);
        settings.settles = true;
        settings.replaces_all = true;
        settings.disturbance_set = Some(DisturbanceSet::V2);
        settings.add_folder(&self.folder, problems);
        settings
    }

    /// Returns the steps of a scenario, and notes on the samples.
    pub(super) fn steps(
        &self,
        derived: Derived,
        install: &[Arc<Installation>],
        namespace: &str,
        problems: &Problems,
    ) -> (Vec<Step>, Vec<String>) {
        let installed = Vec::from_iter(install.iter().flat_map(|it| &it.objects));
        let definitions = Vec::from_iter(installed.iter().copied().filter(|it| it.is_definition()));
        let mut notes = vec![];
        for (kind, place) in &self.kinds {
            if !definitions
                .iter()
                .any(|it| it.text("/spec/names/kind") == kind)
            {
                notes.push(format!(
                    "{place}: {INSTALLATION} does not define {kind}; {UNDEFINED}"
                ));
            } else if !self.samples.iter().any(|it| it.kind() == kind) {
                notes.push(format!(
                    "{SAMPLES} has no {kind}, so that kind is not tested"
                ));
            }
        }

        let mut apply = missing_namespaces(&self.samples, &installed);
        let mut delete = vec![];
        let mut left_out = BTreeSet::new();
        for sample in &self.samples {
            if !is_chosen(sample, &self.samples, &definitions, namespace) {
                left_out.insert(sample.api_version());
                continue;
            }
            let mut sample = sample.clone();
            if let Some(version) = version_of(&sample, &definitions) {
                notes.extend(prepare(&mut sample, version));
                delete.push(reference_to(&sample));
            }
            apply.push(sample);
        }
        if !left_out.is_empty() {
            let versions = Vec::from_iter(left_out).join(", ");
            notes.push(format!(
                "samples that repeat an object are left out, in {versions}"
            ));
        }
        if delete.is_empty() {
            let place = self.folder.join(SAMPLES);
            problems.add(
                place.display(),
                format!("no sample has a kind that {INSTALLATION} defines; {UNDEFINED}"),
            );
        }

        let mut steps = vec![Step {
            apply,
            ..Step::default()
        }];
        if derived == Derived::Delete {
            // A later sample may refer to an earlier one.
            delete.reverse();
            steps.push(Step {
                number: 1,
                delete,
                ..Step::default()
            });
        }
        (steps, notes)
    }
}

/// Takes the samples that the API has refused out of a derived scenario, and notes them.
///
/// # Errors
/// Fails if no sample of the project's own kinds is left.
pub(super) fn leave_out(scenario: &mut Scenario, refused: &[(Object, String)]) -> Outcome {
    let is_kept = |object: &Object| {
        let is_same = |other: &Object| reference_to(other).value == reference_to(object).value;
        !refused.iter().any(|(sample, _)| is_same(sample))
    };
    for step in &mut scenario.steps {
        step.apply.retain(is_kept);
        step.delete.retain(is_kept);
    }
    let reasons = refused.iter().map(|(_, why)| why);

    let installed = || scenario.install.iter().flat_map(|it| &it.objects);
    let mut samples = scenario.steps.iter().flat_map(|step| &step.apply);
    if !samples.any(|sample| installed().any(|it| it.defines(sample))) {
        let reasons = String::from_iter(reasons.map(|why| format!("{why}\n")));
        return Err(format!("the API refuses all samples:\n{reasons}{ADVICE}").into());
    }
    let notes = reasons.map(|why| format!("a refused sample is not tested: {why}"));
    scenario.notes.extend(notes);
    Ok(())
}

fn has_kustomization(folder: &Path) -> bool {
    let names = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
    names.iter().any(|name| folder.join(name).is_file())
}

fn read_samples(folder: &Path, problems: &Problems) -> Vec<Object> {
    let place = folder.display().to_string();
    let manifests = problems.check(&place, Manifests::read(folder));
    let mut samples = vec![];
    for value in manifests.iter().flat_map(Manifests::objects) {
        let mut value = value.clone();
        // A scaffolded sample has an empty `spec:`.
        if let Some(fields) = value.as_object_mut() {
            fields.retain(|_, field| !field.is_null());
        }
        let place = place.clone();
        samples.push(Object { place, value });
    }
    samples
}

/// Returns the namespaces that samples name, and that nothing creates.
fn missing_namespaces(samples: &[Object], installed: &[&Object]) -> Vec<Object> {
    let mut names = BTreeSet::from_iter(samples.iter().map(|it| it.namespace_or("default")));
    names.remove("default");
    for namespace in installed.iter().filter(|it| it.kind() == "Namespace") {
        names.remove(namespace.name());
    }
    let namespace = |name| {
        Object::pattern(
            SAMPLES.to_owned(),
            "v1",
            "Namespace",
            json!({ "name": name }),
        )
    };
    names.into_iter().map(namespace).collect()
}

/// Returns the entry of a custom sample's version in its definition.
fn version_of<'a>(sample: &Object, definitions: &[&'a Object]) -> Option<&'a Value> {
    let definition = definitions.iter().find(|it| it.defines(sample))?;
    let name = sample.api_version().rsplit('/').next();
    let mut versions = definition.list("/spec/versions").iter();
    versions.find(|it| it["name"].as_str() == name)
}

/// Of the samples of one object, that in the stored version is chosen, or else the first served one.
fn is_chosen(sample: &Object, all: &[Object], definitions: &[&Object], namespace: &str) -> bool {
    let is_same_object = |other: &&Object| {
        (other.group(), other.kind(), other.name())
            == (sample.group(), sample.kind(), sample.name())
            && other.namespace_or(namespace) == sample.namespace_or(namespace)
    };
    let rank = |other: &&Object| {
        let version = version_of(other, definitions).unwrap_or(&Value::Null);
        (version["served"] != true, version["storage"] != true)
    };
    let best = all.iter().filter(is_same_object).min_by_key(rank);
    sample.name().is_empty() || best.is_some_and(|best| std::ptr::eq(best, sample))
}

/// Drops what controllers have added to a sample that was saved from a cluster, and gives one without
/// a spec the fields that its schema requires. Returns a note if there are any, as they are made up.
fn prepare(sample: &mut Object, version: &Value) -> Option<String> {
    if let Some(Value::Object(metadata)) = sample.value.get_mut("metadata") {
        metadata.remove("finalizers");
        metadata.remove("ownerReferences");
    }
    if version["subresources"]["status"].is_object() {
        sample.value.as_object_mut()?.remove("status");
    }
    let schema = version.pointer("/schema/openAPIV3Schema/properties/spec")?;
    if !sample.value["spec"].is_null() || schema["type"] != "object" {
        return None;
    }
    let spec = smallest_value(schema);
    let note = (spec != json!({})).then(|| format!("{sample} has no spec, and gets {spec}"));
    sample.value["spec"] = spec;
    note
}

fn reference_to(sample: &Object) -> Object {
    let mut metadata = json!({});
    for field in ["name", "namespace"] {
        if let given @ Value::String(_) = &sample.value["metadata"][field] {
            metadata[field] = given.clone();
        }
    }
    Object::pattern(
        sample.place.clone(),
        sample.api_version(),
        sample.kind(),
        metadata,
    )
}
