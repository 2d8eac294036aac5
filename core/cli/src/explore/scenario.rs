//! Finds and reads the scenarios that the command line names, with their manifests.

use super::{
    certificates, chainsaw,
    command::{Command, Context},
    document::{self, Problems, entries, file_name},
    hosts::Unanswered,
    object::{Object, group_of},
    project::{self, Derived, Project},
    settings::{FILE_NAMES, SUITE_FILE_NAME, Settings, Source},
    steps::{self, Step, is_manifest, split_number},
    workload::{self, Workload, Written},
};
use crate::{Outcome, args::explore::Explore};
use luthier_testing::{Manifests, RenderOptions};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

const EXPECTED: &str = "expected a folder with steps such as 00-create.yaml and 00-assert.yaml, a \
    folder of such folders, a TestSuite with testDirs, or a kubebuilder project with its PROJECT file";

/// The groups of cert-manager and of the Prometheus operator, for which kubebuilder scaffolds objects.
const ADD_ON_GROUPS: [&str; 2] = [certificates::GROUP, "monitoring.coreos.com"];

/// Everything that a run needs. It is read once for a search.
#[derive(Clone)]
pub(super) struct Scenario {
    /// For a derived scenario, its name in the folder of `project`. No such folder exists.
    pub(super) folder: PathBuf,
    pub(super) project: Option<PathBuf>,
    pub(super) settings: Settings,
    pub(super) install: Vec<Arc<Installation>>,
    pub(super) steps: Vec<Step>,
    pub(super) workload: Option<Workload>,
    /// The further containers in which the program runs.
    pub(super) companions: Vec<Workload>,
    /// The files in the folder that look like steps, and are none.
    pub(super) unused_files: Vec<PathBuf>,
    /// Remarks on the input, for the head of the report.
    pub(super) notes: Vec<String>,
    pub(super) unanswered: Unanswered,
}

/// The result of rendering a [`Source`].
pub(super) struct Installation {
    pub(super) manifests: Manifests,
    pub(super) objects: Vec<Object>,
}

/// The sources that were rendered so far. `None` marks a failure.
type Rendered = BTreeMap<Source, Option<Arc<Installation>>>;

/// Reads the scenarios. The error has a line for each problem.
pub(super) fn read_all(flags: &Explore) -> Outcome<Vec<Scenario>> {
    let problems = Problems::default();
    let mut scenarios = match project_folder(&flags.scenario, &problems) {
        Some(folder) => derive_all(&folder, flags, &problems),
        None => read_folders(flags, &problems),
    };

    // With a file missing, these would only report consequences. Writing needs no workload.
    if problems.is_empty() && flags.write_scenarios.is_none() {
        for scenario in &mut scenarios {
            let program = flags.program.first().map_or("manager", String::as_str);
            scenario.complete(program, &problems);
        }
        assign_fixed_fields(&mut scenarios, flags, &problems);
    }
    match &problems.into_lines()[..] {
        [] => Ok(scenarios),
        [line] => Err(line.clone().into()),
        lines => Err(format!(
            "the scenario has {} problems:\n{}",
            lines.len(),
            lines.join("\n")
        )
        .into()),
    }
}

/// Returns the folder of the project that `argument` names. Scenarios of its own take precedence,
/// unless the argument is the file `PROJECT` itself.
fn project_folder(argument: &Path, problems: &Problems) -> Option<PathBuf> {
    let path: PathBuf = argument.components().collect();
    if path.ends_with(project::FILE_NAME) && path.is_file() {
        return Some(folder_of(&path).to_owned());
    }
    if !path.join(project::FILE_NAME).is_file() || path.join(SUITE_FILE_NAME).exists() {
        return None;
    }

    // Numbered documents, as in `docs`, are no steps.
    let is_scenario = |folder: &PathBuf| {
        let is_step = |it: &PathBuf| {
            let has_objects = is_manifest(it)
                || it.is_dir() && entries(it, problems).iter().any(|it| is_manifest(it));
            split_number(&file_name(it)).is_some() && has_objects
        };
        folder.is_dir() && entries(folder, problems).iter().any(is_step)
    };
    let has_own = is_scenario(&path) || entries(&path, problems).iter().any(is_scenario);
    (!has_own).then_some(path)
}

fn derive_all(folder: &Path, flags: &Explore, problems: &Problems) -> Vec<Scenario> {
    let project = Project::read(folder, problems);
    let mut settings = project.settings(problems);
    settings.add_flags(flags);
    let install = render_all(&settings, &mut Rendered::new(), problems);
    if !problems.is_empty() {
        return vec![];
    }

    let mut found = Vec::from_iter(Derived::ALL.map(|it| (folder.join(it.name()), it)));
    select(&mut found, &flags.test, problems);
    let scenarios = found.into_iter().map(|(name, derived)| {
        let (steps, notes) = project.steps(derived, &install, settings.namespace(), problems);
        Scenario {
            folder: name,
            project: Some(folder.to_owned()),
            settings: settings.clone(),
            install: install.clone(),
            steps,
            workload: None,
            companions: vec![],
            unused_files: vec![],
            notes,
            unanswered: Unanswered::default(),
        }
    });
    scenarios.collect()
}

fn read_folders(flags: &Explore, problems: &Problems) -> Vec<Scenario> {
    let mut found = find(flags, problems);
    if found.is_empty() && problems.is_empty() {
        problems.add(flags.scenario.display(), EXPECTED);
    }
    select(&mut found, &flags.test, problems);

    let project = flags.scenario.join(project::FILE_NAME);
    let unread_project = project.is_file().then(|| {
        let file = project.display();
        format!("the project has steps of its own; to search its samples instead, name {file}")
    });
    let mut rendered = Rendered::new();
    let mut scenarios = vec![];
    for (folder, mut settings) in found {
        if let Some(place) = chainsaw::find_below(&folder) {
            problems.add(place, chainsaw::REFUSAL);
            continue;
        }
        settings.add_folder(&folder, problems);
        settings.add_flags(flags);
        let mut scenario = Scenario::read(folder, settings, flags, &mut rendered, problems);
        scenario.notes.extend(unread_project.clone());
        scenarios.push(scenario);
    }
    if let Some(note) = unread_project.filter(|_| !problems.is_empty()) {
        problems.add(flags.scenario.display(), note);
    }
    scenarios
}

/// Returns the folder of each scenario, with the settings that it inherits. A test of Chainsaw
/// counts as one, so that it is refused and not left out.
fn find(flags: &Explore, problems: &Problems) -> Vec<(PathBuf, Settings)> {
    let path: PathBuf = flags.scenario.components().collect();
    let (folder, suite_file) = if path.is_file() {
        (folder_of(&path), path.clone())
    } else {
        (&*path, path.join(SUITE_FILE_NAME))
    };

    let mut settings = Settings::default();
    let mut parents = vec![];
    if suite_file.is_file() {
        for document in document::read(&suite_file, problems) {
            let suite = document.root(problems);
            if group_of(suite.value) == chainsaw::GROUP {
                suite.refuse(chainsaw::REFUSAL);
                return vec![];
            }
            if suite.value["kind"] != "TestSuite" {
                suite.refuse(EXPECTED);
                return vec![];
            }
            parents.extend(settings.add_suite(&suite, folder, flags));
        }
    }
    if parents.is_empty() {
        if has_steps(folder, problems) || chainsaw::find_in(folder).is_some() {
            return vec![(folder.to_owned(), settings)];
        }
        parents.push(folder.to_owned());
    }

    settings.add_folder(folder, problems);
    let mut found = vec![];
    for parent in parents {
        let mut settings = settings.clone();
        if parent != folder {
            settings.add_folder(&parent, problems);
        }
        if let Some(place) = chainsaw::find_in(&parent) {
            problems.add(place, chainsaw::REFUSAL);
        }
        let mut folders = entries(&parent, problems);
        folders.retain(|it| {
            it.is_dir() && (has_steps(it, problems) || chainsaw::find_below(it).is_some())
        });
        found.extend(folders.into_iter().map(|it| (it, settings.clone())));
    }
    found
}

fn folder_of(file: &Path) -> &Path {
    let parent = file.parent().filter(|it| *it != Path::new(""));
    parent.unwrap_or(Path::new("."))
}

/// A numbered folder is a step, unless its files have numbers too: then it is a scenario.
fn has_steps(folder: &Path, problems: &Problems) -> bool {
    let is_numbered = |path: &PathBuf| split_number(&file_name(path)).is_some();
    let mut numbered = entries(folder, problems).into_iter().filter(is_numbered);
    numbered.any(|path| !path.is_dir() || !entries(&path, problems).iter().any(is_numbered))
}

/// Keeps the scenarios that `--test` names.
fn select<T>(found: &mut Vec<(PathBuf, T)>, names: &[String], problems: &Problems) {
    for name in names {
        if !found.is_empty() && !found.iter().any(|(folder, _)| folder.ends_with(name)) {
            let known = Vec::from_iter(found.iter().map(|(folder, _)| file_name(folder)));
            problems.add(
                format!("--test {name}"),
                format!("expected one of {}", known.join(", ")),
            );
        }
    }
    found.retain(|(folder, _)| names.is_empty() || names.iter().any(|it| folder.ends_with(it)));
}

/// Leaves each scenario the fixed fields of its own kinds, since several may share one list.
fn assign_fixed_fields(scenarios: &mut [Scenario], flags: &Explore, problems: &Problems) {
    for field in scenarios.iter().flat_map(|it| &it.settings.fixed_fields) {
        if flags.test.is_empty() && !scenarios.iter().any(|it| it.writes_kind(&field.kind)) {
            problems.add(
                format!("the fixed field {field}"),
                "no step creates an object of this kind",
            );
        }
    }
    for scenario in scenarios {
        let mut fields = std::mem::take(&mut scenario.settings.fixed_fields);
        fields.retain(|field| scenario.writes_kind(&field.kind));
        scenario.settings.fixed_fields = fields;
    }
}

impl Scenario {
    /// Returns the objects that the scenario installs, and then those that its steps apply.
    pub(super) fn written(&self) -> impl Iterator<Item = Written<'_>> {
        let installed = self.install.iter().flat_map(|source| {
            source.objects.iter().map(|object| Written {
                object,
                namespace: object.namespace_or(source.manifests.namespace()),
                is_installed: true,
            })
        });
        let applied = self.steps.iter().flat_map(|step| &step.apply);
        installed.chain(applied.map(|object| Written {
            object,
            namespace: object.namespace_or(self.settings.namespace()),
            is_installed: false,
        }))
    }

    /// Returns whether `object` is for an add-on whose definitions the scenario lacks.
    pub(super) fn leaves_out(&self, object: &Value) -> bool {
        let group = group_of(object);
        let is_definition = |it: &Object| it.is_definition() && it.text("/spec/group") == group;
        ADD_ON_GROUPS.contains(&group) && !self.written().any(|it| is_definition(it.object))
    }

    /// Returns the kind and name of each object that sets up the operator, and is no input of it.
    pub(super) fn installed_names(&self) -> Vec<(&str, &str)> {
        let mut names = vec![];
        for written in self.written() {
            let object = written.object;
            if object.group() == certificates::GROUP {
                names.push(("Secret", object.text("/spec/secretName")));
            } else if written.is_installed {
                names.push((object.kind(), object.name()));
            }
        }
        let secret = self
            .workload
            .as_ref()
            .and_then(|it| it.webhook_secret.as_deref());
        names.extend(secret.map(|name| ("Secret", name)));
        names
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = &Command> {
        let of_steps = self.steps.iter().flat_map(Step::all_commands);
        self.settings.commands.iter().chain(of_steps)
    }

    /// A command may write any kind. The search refuses a fixed field that fits no object.
    fn writes_kind(&self, kind: &str) -> bool {
        let has_actions = self.steps.iter().any(|step| !step.commands.is_empty());
        has_actions || self.written().any(|it| it.object.kind() == kind)
    }

    fn read(
        folder: PathBuf,
        settings: Settings,
        flags: &Explore,
        rendered: &mut Rendered,
        problems: &Problems,
    ) -> Self {
        let install = render_all(&settings, rendered, problems);
        let context = Context::new(&folder, settings.namespace(), &flags.env);
        let (steps, mut unused_files) =
            steps::read(&folder, &settings.ignored_files, &context, problems);
        let sources = settings
            .install
            .iter()
            .flat_map(|it| it.values.iter().chain([&it.path]));
        let mut used = Vec::from_iter(sources.map(|path| file_name(path)));
        used.extend(
            FILE_NAMES
                .into_iter()
                .chain([SUITE_FILE_NAME])
                .map(str::to_owned),
        );
        unused_files.retain(|file| !used.contains(&file_name(file)));
        let commands = Vec::from_iter(steps.iter().flat_map(Step::all_commands));
        unused_files.retain(|file| !commands.iter().any(|it| it.mentions(&file_name(file))));
        // A JSON file without a number is likelier the body of a reply than a misnamed step.
        unused_files.retain(|file| !is_manifest(file) || file.extension() != Some("json".as_ref()));
        Self {
            folder,
            project: None,
            settings,
            install,
            steps,
            workload: None,
            companions: vec![],
            unused_files,
            notes: vec![],
            unanswered: Unanswered::default(),
        }
    }

    /// Chooses the workload, and checks what no single file shows.
    fn complete(&mut self, program: &str, problems: &Problems) {
        let place = self.folder.display();
        if self.steps.iter().all(Step::is_empty) {
            problems.add(&place, "its steps hold no objects and no commands");
        }
        if self.settings.nodes == Some(0) && !self.settings.images.is_empty() {
            problems.add(&place, "`images` needs a node, and `nodes` is 0");
        }
        let written = Vec::from_iter(self.written());
        let chosen = workload::choose(&written, program, &self.settings.operator);
        let chosen = problems.check(place, chosen).flatten();
        if let Some(chosen) = chosen.as_ref().filter(|_| self.settings.replaces_all) {
            self.companions = workload::companions(&written, chosen);
        }
        self.workload = chosen;
    }
}

fn render_all(
    settings: &Settings,
    rendered: &mut Rendered,
    problems: &Problems,
) -> Vec<Arc<Installation>> {
    let mut install = vec![];
    for mut source in settings.install.iter().cloned() {
        source
            .namespace
            .get_or_insert_with(|| settings.namespace().to_owned());
        let entry = rendered.entry(source);
        install.extend(entry.or_insert_with_key(|it| render(it, problems)).clone());
    }
    install
}

fn render(source: &Source, problems: &Problems) -> Option<Arc<Installation>> {
    let mut options = RenderOptions::new();
    if let Some(namespace) = &source.namespace {
        options = options.with_namespace(namespace);
    }
    if let Some(release) = &source.release {
        options = options.with_release(release);
    }
    for file in &source.values {
        options = options.with_values_file(file);
    }
    let manifests = Manifests::render(&source.path, &options).map_err(|why| match &source.advice {
        Some(advice) => format!("{why}\n{advice}"),
        None => why.to_string(),
    });
    let manifests = problems.check(&source.place, manifests)?;

    let place = source.path.display().to_string();
    if manifests.is_empty() {
        problems.add(&source.place, format!("{place} holds no objects"));
    }
    let objects = manifests.objects().map(|value| Object {
        place: place.clone(),
        value: value.clone(),
    });
    let objects = objects.collect();
    Some(Arc::new(Installation { manifests, objects }))
}
