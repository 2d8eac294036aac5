//! `--write-scenarios`: the scenarios of a project, as files to edit.

use super::{project, scenario::Scenario, settings::FILE_NAMES, steps::Step};
use crate::{Context, Outcome};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Component, Path, PathBuf},
};

/// Writes `scenarios` into `folder`, which must be new or empty.
pub(super) fn write(scenarios: &[Scenario], folder: &Path) -> Outcome {
    let Some(project) = scenarios.iter().find_map(|it| it.project.as_deref()) else {
        return Err(format!("expected a folder with a {} file", project::FILE_NAME).into());
    };
    if fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} is not empty", folder.display()).into());
    }
    if let Some(own) = FILE_NAMES
        .iter()
        .map(|it| project.join(it))
        .find(|it| it.exists())
    {
        super::report::note(&format!(
            "{} is not copied; move its settings",
            own.display()
        ));
    }

    fs::create_dir_all(folder).context(folder.display())?;
    let installation = &scenarios[0].settings.install[0].path;
    let settings = json!({
        "install": [relative(&installation.canonicalize()?, &folder.canonicalize()?)],
        "settle": true,
        "replaceAll": true,
        "disturbanceSet": "v2",
    });
    write_documents(&folder.join(FILE_NAMES[0]), [&settings])?;

    for scenario in scenarios {
        let own_folder = folder.join(scenario.folder.file_name().unwrap_or_default());
        fs::create_dir(&own_folder).context(own_folder.display())?;
        for step in &scenario.steps {
            write_step(step, &own_folder)?;
        }
    }
    Ok(())
}

/// A derived step either applies or deletes.
fn write_step(step: &Step, folder: &Path) -> Outcome {
    let file = |name: &str| folder.join(format!("{:02}-{name}.yaml", step.number));
    if step.delete.is_empty() {
        return write_documents(&file("create"), step.apply.iter().map(|it| &it.value));
    }
    let references = step.delete.iter().map(|object| {
        let mut reference = object.value["metadata"].clone();
        reference["apiVersion"] = json!(object.api_version());
        reference["kind"] = json!(object.kind());
        reference
    });
    let delete = Value::from_iter(references);
    let step = json!({ "apiVersion": "kuttl.dev/v1beta1", "kind": "TestStep", "delete": delete });
    write_documents(&file("delete"), [&step])
}

fn write_documents<'a>(file: &Path, documents: impl IntoIterator<Item = &'a Value>) -> Outcome {
    let texts = documents.into_iter().map(serde_saphyr::to_string);
    let texts = texts
        .collect::<Result<Vec<_>, _>>()
        .context(file.display())?;
    fs::write(file, texts.join("---\n")).context(file.display())
}

/// Returns the way from the folder `base` to `path`. Both are canonical.
fn relative(path: &Path, base: &Path) -> PathBuf {
    let pairs = path.components().zip(base.components());
    let shared = pairs.take_while(|(a, b)| a == b).count();
    let up = base.components().skip(shared).map(|_| Component::ParentDir);
    up.chain(path.components().skip(shared)).collect()
}
