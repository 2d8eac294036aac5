//! The scenarios of a kubebuilder project, which has none of its own.
//!
//! Sources: the chapter "Project Config" of kubebuilder's book, and the targets `deploy` and
//! `manifests` of the Makefile that it scaffolds.

use super::{
    document::{self, Problems},
    object::Object,
    scenario::Installation,
    settings::{Settings, Source},
    steps::Step,
};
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

pub(super) const ADVICE: &str = "If a sample is at fault, write the scenarios out with --write-scenarios, \
    and edit them. If the manager needs other definitions or objects, add them with --install.";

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
        if !missing.is_empty() {
            let missing = missing.join(", ");
            source.advice = Some(format!("`make manifests` generates {missing}"));
        }

        let mut settings = Settings::default();
        settings.install.push(source);
        settings.settles = true;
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
        let mut seen = BTreeSet::new();
        for sample in &self.samples {
            let identity = [
                sample.group(),
                sample.kind(),
                sample.namespace_or(namespace),
                sample.name(),
            ];
            if !sample.name().is_empty() && !seen.insert(identity) {
                let version = sample.api_version();
                notes.push(format!("a second {sample}, in {version}, is left out"));
                continue;
            }
            let mut sample = sample.clone();
            if let Some(definition) = definitions.iter().find(|it| it.defines(&sample)) {
                notes.extend(fill_spec(&mut sample, definition));
                delete.push(reference_to(&sample));
            }
            apply.push(sample);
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

/// Gives a sample without a spec the fields that its schema requires. Returns a note if there are
/// any, since their values are made up.
fn fill_spec(sample: &mut Object, definition: &Object) -> Option<String> {
    let version = sample.api_version().rsplit('/').next();
    let mut versions = definition.list("/spec/versions").iter();
    let version = versions.find(|it| it["name"].as_str() == version)?;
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
