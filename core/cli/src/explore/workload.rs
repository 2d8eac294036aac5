//! Finds the operator's Deployment and container among the manifests.

use super::{document::file_name, object::Object, settings::Overrides};
use crate::Outcome;
use serde_json::{Value, json};
use std::path::Path;

const KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];
/// The value of `--deployment` with which the program stands for no Deployment.
const NO_DEPLOYMENT: &str = "none";
/// Programs whose arguments are another command line.
const WRAPPERS: [&str; 8] = [
    "ash",
    "bash",
    "catatonit",
    "dash",
    "dumb-init",
    "env",
    "sh",
    "tini",
];
const DEFAULT_CONTAINER: &str =
    "/spec/template/metadata/annotations/kubectl.kubernetes.io~1default-container";
const WEBHOOK_CERTIFICATES: &str = "/tmp/k8s-webhook-server/serving-certs";
const CONTAINERS: &str = "/spec/template/spec/containers";

/// The container that the program stands for.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    /// The kind, namespace and name of its Deployment, StatefulSet or DaemonSet.
    pub(super) reference: Object,
    pub(super) container: String,
    pub(super) account: String,
    /// The arguments as they are written, for the report.
    pub(super) args: Vec<String>,
    /// The pod's other containers, which are only simulated.
    pub(super) others: Vec<String>,
    /// The Secret that it needs in the folder of controller-runtime's webhook certificates.
    pub(super) webhook_secret: Option<String>,
    /// Its image, and the first word of its command.
    start: [Value; 2],
}

/// An object that a scenario installs or applies.
#[derive(Clone, Copy)]
pub(super) struct Written<'a> {
    pub(super) object: &'a Object,
    /// The namespace into which it goes, if it has one.
    pub(super) namespace: &'a str,
    pub(super) is_installed: bool,
}

/// Chooses the workload of `program` among `all` objects, if there is one.
pub(super) fn choose(
    all: &[Written<'_>],
    program: &str,
    overrides: &Overrides,
) -> Outcome<Option<Workload>> {
    let program = file_name(program.as_ref());
    let Some(chosen) = choose_object(all, &program, overrides.deployment.as_deref())? else {
        return match &overrides.container {
            Some(name) => Err(format!("there is no Deployment for the container {name:?}").into()),
            None => Ok(None),
        };
    };
    let object = chosen.object;
    let container = choose_container(object, &program, overrides.container.as_deref())?;

    let command = command_name(container);
    if WRAPPERS.contains(&&*command) && command != program && overrides.args.is_none() {
        return Err(format!(
            "{object} starts the operator through `{command}`, so its arguments are not the \
             program's; give those after PROGRAM, or as `operator.args` in luthier.yaml ([] for none)"
        )
        .into());
    }

    Ok(Some(workload(chosen, container)))
}

/// Returns the other installed workloads that start the same program as `chosen`, such as one that
/// serves its webhooks.
pub(super) fn companions(all: &[Written<'_>], chosen: &Workload) -> Vec<Workload> {
    let installed = all.iter().filter(|it| it.is_installed && it.is_workload());
    let others = installed.filter(|it| {
        let reference = &chosen.reference;
        (it.namespace, it.object.name()) != (reference.namespace_or(""), reference.name())
    });
    let companion = |other: &Written<'_>| {
        let mut containers = other.object.list(CONTAINERS).iter();
        let container = containers.find(|it| start_of(it) == chosen.start)?;
        Some(workload(*other, container))
    };
    others.filter_map(companion).collect()
}

fn start_of(container: &Value) -> [Value; 2] {
    [container["image"].clone(), container["command"][0].clone()]
}

fn workload(written: Written<'_>, container: &Value) -> Workload {
    let object = written.object;
    let containers = object.list("/spec/template/spec/initContainers").iter();
    let others = containers
        .chain(object.list(CONTAINERS))
        .filter(|it| *it != container);
    let [command, args] =
        ["command", "args"].map(|key| container[key].as_array().into_iter().flatten());
    let args = command.skip(1).chain(args).filter_map(Value::as_str);
    let metadata = json!({ "namespace": written.namespace, "name": object.name() });
    Workload {
        reference: Object::pattern(
            object.place.clone(),
            object.api_version(),
            object.kind(),
            metadata,
        ),
        container: name_of(container).to_owned(),
        account: account_of(object).to_owned(),
        args: args.map(str::to_owned).collect(),
        others: others.map(|it| name_of(it).to_owned()).collect(),
        webhook_secret: webhook_secret(object, container),
        start: start_of(container),
    }
}

fn webhook_secret(workload: &Object, container: &Value) -> Option<String> {
    let mut mounts = container["volumeMounts"].as_array()?.iter();
    let mount = mounts.find(|it| it["mountPath"] == WEBHOOK_CERTIFICATES)?;
    let mut volumes = workload.list("/spec/template/spec/volumes").iter();
    let secret = &volumes.find(|it| it["name"] == mount["name"])?["secret"];
    let name = secret["secretName"].as_str()?;
    (secret["optional"] != true).then(|| name.to_owned())
}

/// Returns the name of the ServiceAccount of a workload's pods.
pub(super) fn account_of(workload: &Object) -> &str {
    let spec = &workload.value["spec"]["template"]["spec"];
    let names = ["serviceAccountName", "serviceAccount"].map(|key| spec[key].as_str());
    names
        .into_iter()
        .flatten()
        .find(|name| !name.is_empty())
        .unwrap_or("default")
}

fn choose_object<'a>(
    all: &[Written<'a>],
    program: &str,
    wanted: Option<&str>,
) -> Outcome<Option<Written<'a>>> {
    let mut found: Vec<Written<'a>> = vec![];
    for it in all {
        // A later mention is a patch.
        if it.is_workload()
            && !it.object.list(CONTAINERS).is_empty()
            && found.iter().all(|earlier| earlier.path() != it.path())
        {
            found.push(*it);
        }
    }

    match wanted {
        Some(NO_DEPLOYMENT) => return Ok(None),
        Some(name) => {
            let known = listed(found.iter().map(Written::path));
            found.retain(|it| it.object.name() == name || it.path() == name);
            if found.is_empty() {
                return Err(
                    format!("there is no Deployment {name:?}; the manifests have {known}").into(),
                );
            }
        }
        None => {
            // A step may also apply a Deployment for the operator to work on.
            found.retain(|it| {
                it.is_installed
                    || it.runs(program)
                    || it.has_rights(all)
                    || account_of(it.object) != "default"
            });
            prefer(&mut found, |it| it.runs(program));
            prefer(&mut found, |it| it.has_rights(all));
            // Kubebuilder and the Operator SDK use this name, after the project's prefix.
            prefer(&mut found, |it| {
                it.object.name().ends_with("controller-manager")
            });
        }
    }
    if found.len() > 1 {
        let names = listed(found.iter().map(Written::path));
        return Err(format!(
            "several Deployments may be the operator's: {names}; choose one with --deployment, or \
             with `operator.deployment` in luthier.yaml"
        )
        .into());
    }
    Ok(found.pop())
}

fn choose_container<'a>(
    workload: &'a Object,
    program: &str,
    wanted: Option<&str>,
) -> Outcome<&'a Value> {
    let mut found = Vec::from_iter(workload.list(CONTAINERS));
    let names = listed(found.iter().map(|it| name_of(it).to_owned()));
    found.retain(|it| wanted.is_none_or(|name| name_of(it) == name));
    prefer(&mut found, |it| is_named_after(it, program));
    prefer(&mut found, |it| {
        name_of(it) == workload.text(DEFAULT_CONTAINER)
    });
    // Kubebuilder and the Operator SDK use these names.
    prefer(&mut found, |it| {
        ["manager", "operator"].contains(&name_of(it))
    });
    match found[..] {
        [container] => Ok(container),
        _ => Err(format!(
            "{workload} has the containers {names}; choose one of them with --container, or with \
             `operator.container` in luthier.yaml"
        )
        .into()),
    }
}

impl Written<'_> {
    fn path(&self) -> String {
        format!("{}/{}", self.namespace, self.object.name())
    }

    fn is_workload(&self) -> bool {
        self.object.group() == "apps" && KINDS.contains(&self.object.kind())
    }

    fn runs(&self, program: &str) -> bool {
        let mut containers = self.object.list(CONTAINERS).iter();
        self.object.name() == program || containers.any(|it| is_named_after(it, program))
    }

    /// Returns whether a binding among `all` names the workload's account.
    fn has_rights(&self, all: &[Written<'_>]) -> bool {
        let mut bindings = all
            .iter()
            .filter(|it| it.object.kind().ends_with("RoleBinding"));
        bindings.any(|binding| {
            binding.object.list("/subjects").iter().any(|subject| {
                subject["kind"] == "ServiceAccount"
                    && subject["name"] == account_of(self.object)
                    && subject["namespace"].as_str().unwrap_or(binding.namespace) == self.namespace
            })
        })
    }
}

fn is_named_after(container: &Value, program: &str) -> bool {
    let image = file_name(Path::new(container["image"].as_str().unwrap_or_default()));
    let image = image.split([':', '@']).next().unwrap_or_default();
    [name_of(container), image, &command_name(container)].contains(&program)
}

fn name_of(container: &Value) -> &str {
    container["name"].as_str().unwrap_or_default()
}

fn command_name(container: &Value) -> String {
    file_name(Path::new(
        container["command"][0].as_str().unwrap_or_default(),
    ))
}

/// Keeps only the preferred candidates, if there are any.
fn prefer<T>(candidates: &mut Vec<T>, is_preferred: impl Fn(&T) -> bool) {
    if candidates.iter().any(&is_preferred) {
        candidates.retain(is_preferred);
    }
}

fn listed(names: impl Iterator<Item = String>) -> String {
    let names = names.reduce(|list, name| format!("{list}, {name}"));
    names.unwrap_or_else(|| "none".to_owned())
}
