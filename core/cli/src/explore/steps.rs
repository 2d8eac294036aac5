//! Reads the steps of a scenario from a folder in kuttl's layout.
//!
//! Sources: kuttl's `internal/file/name.go`, `internal/step/step.go` and
//! `pkg/apis/testharness/v1beta1/test_types.go`.

use super::{
    chainsaw,
    command::{Command, Context},
    document::{self, Field, Problems, entries, file_name},
    matching::matches_wildcards,
    object::Object,
};
use crate::args::duration;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

const NO_EXPRESSIONS: &str = "not supported; write the expected fields as a partial object";
const ONE_CLUSTER: &str = "not supported, since a run has one cluster";
const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const KUTTL_GROUPS: [&str; 2] = ["kuttl.dev", "kudo.dev"];
const KUTTL_KINDS: [&str; 4] = ["TestStep", "TestAssert", "TestFile", "TestSuite"];

/// The files with one number. The fields take effect in the order in which they stand here.
#[derive(Clone, Debug, Default)]
pub(super) struct Step {
    pub(super) number: u64,
    pub(super) delete: Vec<Object>,
    pub(super) commands: Vec<Command>,
    pub(super) apply: Vec<Object>,
    pub(super) assert: Vec<Object>,
    pub(super) errors: Vec<Object>,
    pub(super) assert_commands: Vec<Command>,
    pub(super) timeout: Option<Duration>,
}

impl Step {
    pub(super) fn is_empty(&self) -> bool {
        [&self.delete, &self.apply, &self.assert, &self.errors]
            .into_iter()
            .all(Vec::is_empty)
            && self.all_commands().next().is_none()
    }

    pub(super) fn all_commands(&self) -> impl Iterator<Item = &Command> {
        self.commands.iter().chain(&self.assert_commands)
    }
}

/// The meaning of the objects in a file.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Apply,
    Assert,
    Errors,
}

/// Reads the steps in `folder`, except for files that match an `ignored` pattern. Also returns the
/// manifests there that no step uses.
pub(super) fn read(
    folder: &Path,
    ignored: &[String],
    context: &Context,
    problems: &Problems,
) -> (Vec<Step>, Vec<PathBuf>) {
    let mut numbered = BTreeMap::<u64, Vec<PathBuf>>::new();
    let mut unused = vec![];
    for path in entries(folder, problems) {
        let name = file_name(&path);
        if ignored.iter().any(|it| matches_wildcards(it, &name)) {
            continue;
        }
        match split_number(&name) {
            Some((number, _)) if path.is_dir() => {
                let files = entries(&path, problems);
                numbered.entry(number).or_default().extend(files);
            }
            Some((number, _)) => numbered.entry(number).or_default().push(path),
            None if is_manifest(&path) => unused.push(path),
            None => {}
        }
    }

    let mut steps = vec![];
    for (number, files) in numbered {
        let mut reader = Reader {
            folder,
            context,
            problems,
            step: Step {
                number,
                ..Step::default()
            },
            settings: BTreeMap::new(),
            included: vec![],
        };
        for file in files {
            match role_of(&file) {
                Ok(Some(role)) => reader.read_file(&file, role),
                Ok(None) => unused.push(file),
                Err(why) => problems.add(format!("{}:1", file.display()), why),
            }
        }
        unused.retain(|path| !reader.included.contains(path));
        steps.push(reader.step);
    }
    (steps, unused)
}

/// Splits a name such as `01-assert.yaml` after its number.
pub(super) fn split_number(name: &str) -> Option<(u64, &str)> {
    let (digits, rest) = name.split_once('-')?;
    Some((digits.parse().ok()?, rest))
}

pub(super) fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    !path.is_dir()
        && EXTENSIONS
            .iter()
            .any(|it| extension.eq_ignore_ascii_case(it))
}

/// Returns `None` for a file that is no step in spite of its number, such as an editor's backup.
fn role_of(file: &Path) -> Result<Option<Role>, &'static str> {
    let name = file_name(file).to_lowercase();
    let name = split_number(&name).map_or(&*name, |(_, rest)| rest);
    if name.contains(".gotmpl.") || name.ends_with(".j2") {
        return Err("templates are not supported; render the file first");
    }
    if name.contains('.') && !is_manifest(file) {
        return Ok(None);
    }
    Ok(Some(match name.split(['-', '.']).next() {
        Some("assert") => Role::Assert,
        Some("errors") => Role::Errors,
        _ => Role::Apply,
    }))
}

/// Checks the fields of one of kuttl's own objects. `refused` has fields with their reasons.
pub(super) fn check_fields(object: &Field<'_>, known: &[&str], refused: &[(&str, &str)]) {
    for (key, field) in object.entries() {
        match refused.iter().find(|(name, _)| *name == key) {
            Some((_, why)) if field.is_set() => field.refuse(why),
            Some(_) => {}
            None if known.contains(&key) || ["apiVersion", "kind", "metadata"].contains(&key) => {}
            None => field.refuse(format!("unknown field; expected {}", known.join(", "))),
        }
    }
}

/// Reads a timeout, in which 0 stands for the default.
pub(super) fn timeout(field: &Field<'_>) -> Option<Duration> {
    let time = field.parse(duration)?;
    if time > MAX_TIMEOUT {
        field.refuse("expected at most 24 hours; a plain number is in seconds");
    }
    (!time.is_zero()).then_some(time)
}

/// The state of reading one step.
struct Reader<'a> {
    folder: &'a Path,
    context: &'a Context,
    problems: &'a Problems,
    step: Step,
    /// The places of the step's TestStep and TestAssert, by kind.
    settings: BTreeMap<String, String>,
    included: Vec<PathBuf>,
}

impl Reader<'_> {
    fn read_file(&mut self, file: &Path, role: Role) {
        let mut included = vec![];
        for document in document::read(file, self.problems) {
            self.read_object(&document.root(self.problems), role, &mut included);
        }
        // There is no cycle, because a second TestStep is refused.
        for (file, role) in included {
            self.read_file(&file, role);
            self.included.push(file);
        }
    }

    fn read_object(&mut self, field: &Field<'_>, role: Role, included: &mut Vec<(PathBuf, Role)>) {
        let Some(object) = Object::read(field) else {
            return;
        };
        let kind = object.kind();
        if kind.ends_with("List") && object.name().is_empty() && field.value["items"].is_array() {
            for item in field.get("items").items() {
                self.read_object(&item, role, included);
            }
        } else if object.group() == chainsaw::GROUP {
            self.problems.add(field.place(), chainsaw::REFUSAL);
        } else if object.group() == KUTTL_GROUPS[0]
            || KUTTL_GROUPS.contains(&object.group()) && KUTTL_KINDS.contains(&kind)
        {
            self.read_settings(field, kind, included);
        } else {
            self.add(field, object, role);
        }
    }

    fn add(&mut self, field: &Field<'_>, object: Object, role: Role) {
        // In an assertion, an expression fails by itself. Here it would never match, and so pass.
        if role == Role::Errors {
            chainsaw::refuse_expressions(field);
        }
        match role {
            Role::Assert => self.step.assert.push(object),
            Role::Errors => self.step.errors.push(object),
            Role::Apply => {
                if object.name().is_empty() && object.text("/metadata/generateName").is_empty() {
                    field.refuse(
                        "an object to apply needs metadata.name; expected objects go into \
                         NN-assert.yaml or NN-errors.yaml",
                    );
                }
                self.step.apply.push(object);
            }
        }
    }

    fn read_settings(
        &mut self,
        field: &Field<'_>,
        kind: &str,
        included: &mut Vec<(PathBuf, Role)>,
    ) {
        if kind == "TestFile" {
            let why = "not supported; move the file into a scenario of its own";
            return check_fields(field, &[], &[("testRunSelector", why)]);
        }
        let earlier = self.settings.insert(kind.to_owned(), field.place());
        match (kind, earlier) {
            ("TestStep", None) => self.read_test_step(field, included),
            ("TestStep", Some(first)) => {
                field.refuse(format!("this step already has a TestStep, at {first}"));
            }
            ("TestAssert", _) => {
                let refused = ["resourceRefs", "assertAny", "assertAll"];
                // Collectors only add logs to a failure, and the report has its own.
                let known = ["timeout", "commands", "collectors"];
                check_fields(field, &known, &refused.map(|key| (key, NO_EXPRESSIONS)));
                let commands = self.context.read_assertions(&field.get("commands"));
                self.step.assert_commands.extend(commands);
                self.step.timeout = timeout(&field.get("timeout")).or(self.step.timeout);
            }
            _ => field.get("kind").refuse(format!(
                "{kind} is not supported in a step; expected TestStep or TestAssert"
            )),
        }
    }

    fn read_test_step(&mut self, field: &Field<'_>, included: &mut Vec<(PathBuf, Role)>) {
        let known = [
            "apply",
            "assert",
            "error",
            "delete",
            "commands",
            "index",
            "unitTest",
            "kubeconfigLoading",
        ];
        let refused = [("kubeconfig", ONE_CLUSTER), ("context", ONE_CLUSTER)];
        check_fields(field, &known, &refused);

        self.step.commands = self.context.read_actions(&field.get("commands"));
        let deleted = field.get("delete").items();
        self.step
            .delete
            .extend(deleted.iter().filter_map(reference));

        for (key, role) in [
            ("apply", Role::Apply),
            ("assert", Role::Assert),
            ("error", Role::Errors),
        ] {
            for item in field.get(key).items() {
                included.extend(self.files_of(&item).into_iter().map(|file| (file, role)));
            }
        }
    }

    /// Returns the file that a TestStep names, or the manifests directly in a folder.
    fn files_of(&self, item: &Field<'_>) -> Vec<PathBuf> {
        let path = item.path(self.folder);
        let Some(folder) = path.as_ref().filter(|path| path.is_dir()) else {
            return Vec::from_iter(path);
        };
        let mut files = entries(folder, self.problems);
        files.retain(|file| is_manifest(file));
        let has_file = |stem: &str| {
            files
                .iter()
                .any(|file| file.file_stem() == Some(stem.as_ref()))
        };
        if has_file("kustomization") || has_file("Chart") {
            item.refuse("list a kustomization or a chart under `install` in luthier.yaml");
            return vec![];
        }
        if files.is_empty() {
            item.refuse(format!("{} holds no manifests", folder.display()));
        }
        files
    }
}

/// Reads an item of `delete`. A misplaced name must be refused, since none stands for all objects.
fn reference(field: &Field<'_>) -> Option<Object> {
    field.allow_only(&["apiVersion", "kind", "name", "namespace", "labels"]);
    let labels = field.get("labels").entries();
    let labels = labels.iter().map(|(key, value)| (*key, value.text()));
    let metadata = json!({
        "name": field.get("name").text(),
        "namespace": field.get("namespace").text(),
        "labels": Value::from_iter(labels),
    });
    let [api_version, kind] = ["apiVersion", "kind"].map(|key| field.get(key).required().text());
    Some(Object::pattern(
        field.place(),
        &api_version?,
        &kind?,
        metadata,
    ))
}
