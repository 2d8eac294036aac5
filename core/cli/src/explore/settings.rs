//! The settings of a scenario, from `kuttl-test.yaml`, `luthier.yaml` and the flags. A later source
//! replaces single values, and adds to lists.

use super::{
    command::{Command, Context},
    document::{self, Field, Problems},
    hosts::{self, Host},
    steps::{check_fields, timeout},
};
use crate::args::{
    explore::{self as args, Account, Explore, KindField},
    test_server::{ImageScript, image_script},
};
use luthier_testing::DisturbanceSet;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

pub(super) const FILE_NAMES: [&str; 2] = ["luthier.yaml", "luthier.yml"];
pub(super) const SUITE_FILE_NAME: &str = "kuttl-test.yaml";

const FIELDS: [&str; 13] = [
    "install",
    "namespace",
    "timeout",
    "settle",
    "replaceAll",
    "nodes",
    "images",
    "operator",
    "hosts",
    "ignore",
    "fixed",
    "accept",
    "disturbanceSet",
];
const SUITE_FIELDS: [&str; 8] = [
    "commands",
    "testDirs",
    "crdDir",
    "manifestDirs",
    "namespace",
    "timeout",
    "startControlPlane",
    "ignoreFiles",
];
/// Fields of a TestSuite about kuttl's own cluster, logs and reports, which change no verdict.
const HARMLESS_SUITE_FIELDS: [&str; 16] = [
    "artifactsDir",
    "attachControlPlaneOutput",
    "controlPlaneArgs",
    "delete",
    "kindConfig",
    "kindContainers",
    "kindContext",
    "kindNodeCache",
    "parallel",
    "reportFormat",
    "reportGranularity",
    "reportName",
    "skipClusterDelete",
    "skipDelete",
    "startKIND",
    "suppress",
];

#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    pub(super) install: Vec<Source>,
    namespace: Option<String>,
    pub(super) timeout: Option<Duration>,
    /// Whether a run waits for the cluster to come to rest between two steps.
    pub(super) settles: bool,
    /// Whether the program also runs for other Deployments with the operator's image and command.
    pub(super) replaces_all: bool,
    pub(super) nodes: Option<u16>,
    pub(super) images: Vec<ImageScript>,
    pub(super) operator: Overrides,
    pub(super) hosts: BTreeMap<String, Host>,
    pub(super) ignored_fields: Vec<KindField>,
    pub(super) fixed_fields: Vec<KindField>,
    pub(super) accepted: Vec<String>,
    pub(super) disturbance_set: Option<DisturbanceSet>,
    pub(super) ignored_files: Vec<String>,
    /// The commands of the TestSuite, which follow the installation in each run.
    pub(super) commands: Vec<Command>,
}

/// A file, folder, kustomization or chart to install.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    /// The line or flag that names it.
    pub(super) place: String,
    pub(super) path: PathBuf,
    pub(super) namespace: Option<String>,
    pub(super) release: Option<String>,
    pub(super) values: Vec<PathBuf>,
    /// A remedy to add to the error if it cannot be rendered.
    pub(super) advice: Option<String>,
}

/// The user's choices about the program, which take precedence over the manifests.
#[derive(Clone, Debug, Default)]
pub(super) struct Overrides {
    pub(super) deployment: Option<String>,
    pub(super) container: Option<String>,
    pub(super) account: Option<Account>,
    pub(super) args: Option<Vec<String>>,
    pub(super) env: BTreeMap<String, String>,
}

impl Settings {
    pub(super) fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    /// Adds the `luthier.yaml` of `folder`, if it has one.
    pub(super) fn add_folder(&mut self, folder: &Path, problems: &Problems) {
        let files = FILE_NAMES.map(|name| folder.join(name));
        for file in files.iter().filter(|file| file.symlink_metadata().is_ok()) {
            for document in document::read(file, problems) {
                self.add_document(&document.root(problems), folder);
            }
        }
    }

    /// Adds kuttl's TestSuite, and returns its folders of scenarios.
    pub(super) fn add_suite(
        &mut self,
        suite: &Field<'_>,
        folder: &Path,
        flags: &Explore,
    ) -> Vec<PathBuf> {
        let known = [&SUITE_FIELDS[..], &HARMLESS_SUITE_FIELDS].concat();
        check_fields(suite, &known, &[]);
        // kuttl gives these commands `default`, whatever namespace the suite has.
        let context = Context::new(folder, "default", &flags.env);
        self.commands = context.read_actions(&suite.get("commands"));

        // kuttl's paths start at the working directory, which is usually that of the file.
        let path_of = |item: &Field<'_>| {
            let is_beside = folder.join(item.text()?).exists();
            item.path(if is_beside { folder } else { Path::new("") })
        };
        let manifests = ["crdDir", "manifestDirs"].map(|key| suite.get(key).items());
        for item in manifests.iter().flatten().filter(|item| item.is_set()) {
            self.install.extend(path_of(item).map(|path| Source {
                namespace: Some("default".to_owned()),
                ..Source::new(item.place(), path)
            }));
        }

        if suite.get("namespace").is_set() {
            self.namespace = suite.get("namespace").parse(args::namespace);
        }
        self.timeout = timeout(&suite.get("timeout"));
        self.nodes = suite.get("startControlPlane").flag().then_some(0);
        self.ignored_files = suite.get("ignoreFiles").parse_each(|pattern| {
            let is_supported = !pattern.contains(['?', '[', '\\']);
            is_supported
                .then(|| pattern.to_owned())
                .ok_or("only the wildcard `*` is supported")
        });
        suite
            .get("testDirs")
            .items()
            .iter()
            .filter_map(path_of)
            .collect()
    }

    pub(super) fn add_flags(&mut self, flags: &Explore) {
        let source = |path: &PathBuf| Source::new("--install".to_owned(), path.clone());
        self.install.extend(flags.install.iter().map(source));
        replace(&mut self.namespace, flags.namespace.clone());
        replace(&mut self.nodes, flags.nodes);
        self.ignored_fields.extend_from_slice(&flags.ignore);
        self.fixed_fields.extend_from_slice(&flags.fixed);
        self.accepted.extend_from_slice(&flags.accept);

        let operator = &mut self.operator;
        replace(&mut operator.deployment, flags.deployment.clone());
        replace(&mut operator.container, flags.container.clone());
        replace(&mut operator.account, flags.service_account.clone());
        operator.env.extend(flags.env.iter().cloned());
        if flags.program.len() > 1 {
            operator.args = Some(flags.program[1..].to_vec());
        }
    }

    fn add_document(&mut self, root: &Field<'_>, folder: &Path) {
        root.allow_only(&FIELDS);
        for item in root.get("install").items() {
            self.install.extend(Source::read(&item, folder));
        }
        replace(
            &mut self.namespace,
            root.get("namespace").parse(args::namespace),
        );
        replace(&mut self.timeout, timeout(&root.get("timeout")));
        replace(
            &mut self.nodes,
            root.get("nodes").number("a number of nodes"),
        );
        self.images
            .extend(root.get("images").parse_each(image_script));
        self.operator.add(&root.get("operator"));
        self.hosts.extend(hosts::read(&root.get("hosts"), folder));

        self.ignored_fields
            .extend(root.get("ignore").parse_each(args::ignored_field));
        self.fixed_fields
            .extend(root.get("fixed").parse_each(args::fixed_field));
        self.accepted.extend(root.get("accept").texts());
        if !root.get("settle").value.is_null() {
            self.settles = root.get("settle").flag();
        }
        if !root.get("replaceAll").value.is_null() {
            self.replaces_all = root.get("replaceAll").flag();
        }
        let set = root.get("disturbanceSet").parse(str::parse);
        replace(&mut self.disturbance_set, set);
    }
}

impl Source {
    pub(super) fn new(place: String, path: PathBuf) -> Self {
        Self {
            place,
            path,
            ..Self::default()
        }
    }

    fn read(item: &Field<'_>, folder: &Path) -> Option<Self> {
        if !item.value.is_object() {
            return Some(Self::new(item.place(), item.path(folder)?));
        }
        item.allow_only(&["path", "namespace", "release", "values"]);
        Some(Self {
            place: item.place(),
            namespace: item.get("namespace").parse(args::namespace),
            release: item.get("release").text(),
            values: item.get("values").paths(folder),
            path: item.get("path").required().path(folder)?,
            advice: None,
        })
    }
}

impl Overrides {
    fn add(&mut self, operator: &Field<'_>) {
        operator.allow_only(&["deployment", "container", "serviceAccount", "args", "env"]);
        replace(&mut self.deployment, operator.get("deployment").text());
        replace(&mut self.container, operator.get("container").text());
        replace(
            &mut self.account,
            operator.get("serviceAccount").parse(args::account),
        );

        let args = operator.get("args");
        if args.value.is_array() {
            self.args = Some(args.texts());
        } else if !args.value.is_null() {
            args.refuse("expected a list, such as [--verbose, --port=8080]");
        }
        for (name, value) in operator.get("env").entries() {
            self.env
                .insert(name.to_owned(), value.text().unwrap_or_default());
        }
    }
}

fn replace<T>(setting: &mut Option<T>, given: Option<T>) {
    if given.is_some() {
        *setting = given;
    }
}
