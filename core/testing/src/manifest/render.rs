//! Rendering by the kubectl and helm on `PATH`.

use super::{
    RenderOptions,
    error::ReadError,
    sources::{CHART_FILE, read_text},
};
use luthier_assembly::kit::{Manifest, parse};
use luthier_object::kinds::Table;
use serde_json::Value;
use std::{
    io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// The version that the API server reports.
const KUBE_VERSION: &str = "v1.36.2";
const HOOK_ANNOTATION: &str = "/metadata/annotations/helm.sh~1hook";

/// The part of `helm install` in which an object is created.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    PreInstall,
    Install,
    PostInstall,
}

/// Returns the output of `kubectl kustomize`, or without kubectl that of a kubebuilder project's own
/// kustomize. `reason` names what cannot be read without them.
pub(super) fn kustomization(file: &Path, reason: &str) -> Result<Vec<Manifest>, ReadError> {
    let mut folder = absolute(file)?;
    folder.pop();
    let mut kubectl = Command::new("kubectl");
    kubectl.args(["kustomize", "--enable-helm"]).arg(&folder);

    let mut origin = format!("`kubectl kustomize` of {}", file.display());
    let mut text = output(&mut kubectl, &origin, reason);
    let project = folder.ancestors().find(|it| it.join("PROJECT").is_file());
    if let (Err(ReadError::MissingProgram { .. }), Some(project)) = (&text, project) {
        let program = project.join("bin/kustomize");
        if !program.exists() {
            let fault = "kubectl is not on PATH; install it, or run `make kustomize`";
            return Err(ReadError::malformed(file.display(), fault));
        }
        let mut kustomize = Command::new(program);
        kustomize.args(["build", "--enable-helm"]).arg(&folder);
        origin = format!("`bin/kustomize build` of {}", file.display());
        text = output(&mut kustomize, &origin, reason);
    }
    parse(&origin, &text?).map_err(ReadError::InvalidObject)
}

/// Returns the objects that `helm install` would create, in its order.
pub(super) fn chart(chart: &Path, options: &RenderOptions) -> Result<Vec<Manifest>, ReadError> {
    let release = match &options.release {
        Some(name) => name.clone(),
        None => chart_name(chart)?,
    };
    let mut helm = Command::new("helm");
    helm.args(["template", "--include-crds"])
        .args(["--namespace", options.namespace()])
        .args(["--kube-version", KUBE_VERSION]);
    // Without a cluster, `.Capabilities.APIVersions` has no kinds.
    for kind in Table::builtin().iter() {
        helm.arg(format!(
            "--api-versions={0},{0}/{1}",
            kind.api_version(),
            kind.kind
        ));
    }
    for file in &options.values_files {
        helm.arg("--values").arg(absolute(file)?);
    }
    for (key, value) in &options.values {
        helm.arg(format!("--set={key}={value}"));
    }
    helm.args(["--", &release]).arg(absolute(chart)?);

    let origin = format!("`helm template` of {}", chart.display());
    let text = output(&mut helm, &origin, "a chart")?;
    let mut objects = parse(&origin, &text).map_err(ReadError::InvalidObject)?;
    objects.retain(|object| phase(object).is_some());
    objects.sort_by_key(phase);
    Ok(objects)
}

fn chart_name(chart: &Path) -> Result<String, ReadError> {
    let file = chart.join(CHART_FILE);
    let text = if chart.is_dir() {
        read_text(&file)?
    } else {
        let mut helm = Command::new("helm");
        helm.args(["show", "chart"]).arg(absolute(chart)?);
        let origin = format!("`helm show chart` of {}", chart.display());
        output(&mut helm, &origin, "a chart")?
    };

    let file = file.display();
    let fields: Value =
        luthier_yaml::from_str(&text).map_err(|error| ReadError::malformed(&file, error))?;
    let name = fields["name"].as_str();
    let name = name.ok_or_else(|| ReadError::malformed(&file, "the chart has no name"))?;
    // The name of a release is more restricted than that of a chart.
    Ok(name.to_lowercase().replace('_', "-"))
}

/// Returns `None` for the hooks of tests, upgrades, rollbacks and deletions.
fn phase(object: &Manifest) -> Option<Phase> {
    let hooks = object.text(HOOK_ANNOTATION);
    if hooks.is_empty() {
        return Some(Phase::Install);
    }
    let phases = hooks.split(',').filter_map(|hook| match hook.trim() {
        "pre-install" => Some(Phase::PreInstall),
        "post-install" => Some(Phase::PostInstall),
        _ => None,
    });
    phases.min()
}

/// Both programs would take some relative paths for flags, URLs or names in a repository.
fn absolute(path: &Path) -> Result<PathBuf, ReadError> {
    std::path::absolute(path).map_err(|error| ReadError::malformed(path.display(), error))
}

fn output(command: &mut Command, origin: &str, reason: &str) -> Result<String, ReadError> {
    // The user's own cluster must have no part in the result.
    command.env("KUBECONFIG", "/dev/null").stdin(Stdio::null());
    let output = command.output().map_err(|cause| {
        let origin = origin.to_owned();
        if cause.kind() != io::ErrorKind::NotFound {
            return ReadError::NotStarted { origin, cause };
        }
        ReadError::MissingProgram {
            origin,
            program: command.get_program().display().to_string(),
            needed_by: reason.to_owned(),
        }
    })?;

    if !output.status.success() {
        return Err(ReadError::ProgramFailed {
            origin: origin.to_owned(),
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        });
    }
    String::from_utf8(output.stdout).map_err(|error| ReadError::malformed(origin, error))
}
