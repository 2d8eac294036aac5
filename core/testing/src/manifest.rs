//! The objects in files, folders, kustomizations and charts.

mod cache;
mod error;
mod render;
mod sources;

pub(super) use cache::{Renderings, SharedRenderings};

use super::{Result, report::failure};
use error::ReadError;
use luthier_assembly::kit::{Manifest, parse};
use serde_json::Value;
use sources::Source;
use std::path::{Path, PathBuf};

/// The objects of a file, a folder, a kustomization or a Helm chart, to inspect or change before
/// [`TestCluster::apply_manifests`](crate::TestCluster::apply_manifests) applies them.
///
/// ```
/// use luthier::testing::{Manifests, TestCluster};
///
/// # let folder = tempfile::tempdir()?;
/// # let install = folder.path().join("install.yaml");
/// # std::fs::write(&install, "{ apiVersion: v1, kind: ServiceAccount, metadata: { name: op } }")?;
/// let mut manifests = Manifests::read(install)?;
/// manifests.retain(|object| object["kind"] != "Deployment");
/// TestCluster::builder().api_only().run(1, async move |c| c.apply_manifests(&manifests).await);
/// # luthier::testing::Result::<()>::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Manifests {
    namespace: String,
    pub(super) items: Vec<Manifest>,
}

/// The namespace for [`Manifests::render`], and the release and values of a chart.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub struct RenderOptions {
    namespace: Option<String>,
    release: Option<String>,
    values_files: Vec<PathBuf>,
    values: Vec<(String, String)>,
}

impl Manifests {
    /// Reads the objects that [`TestCluster::apply`](crate::TestCluster::apply) would apply. It
    /// blocks while kubectl or helm runs.
    ///
    /// # Errors
    /// Fails if a file cannot be read or parsed, or if kubectl or helm is needed and either fails
    /// or is not on `PATH`.
    pub fn read(path: impl AsRef<Path>) -> Result<Self> {
        Self::render(path, &RenderOptions::new())
    }

    /// Reads objects like [`read`](Self::read), with a namespace and the settings of a chart.
    ///
    /// # Errors
    /// As for [`read`](Self::read). Also fails if there is a release or a value, but no chart.
    pub fn render(path: impl AsRef<Path>, options: &RenderOptions) -> Result<Self> {
        Self::load(path.as_ref(), options, &Renderings::default())
    }

    /// Returns the namespace of the objects that name none.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the objects, in the order in which they were read.
    pub fn objects(&self) -> impl Iterator<Item = &Value> {
        self.items.iter().map(|item| &item.object)
    }

    /// Returns the objects, to change them.
    pub fn objects_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.items.iter_mut().map(|item| &mut item.object)
    }

    /// Removes the objects for which `keep` is false.
    pub fn retain(&mut self, mut keep: impl FnMut(&Value) -> bool) {
        self.items.retain(|item| keep(&item.object));
    }

    /// Returns whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn load(path: &Path, options: &RenderOptions, cache: &Renderings) -> Result<Self> {
        let sources = sources::find(path)?;
        let has_chart = sources
            .iter()
            .any(|source| matches!(source, Source::Chart(_)));
        if options.needs_chart() && !has_chart {
            return Err(failure(format!(
                "{}: a release and values need a chart, but there is no Chart.yaml",
                path.display()
            )));
        }

        let mut items = vec![];
        for source in sources {
            let objects = match &source {
                Source::File(file) => read_file(file),
                Source::Kustomization { file, reason } => {
                    cache.get_or_render(file, options, || render::kustomization(file, reason))
                }
                Source::Chart(chart) => {
                    cache.get_or_render(chart, options, || render::chart(chart, options))
                }
            };
            items.extend(objects?);
        }
        let namespace = options.namespace().to_owned();
        Ok(Self { namespace, items })
    }
}

impl RenderOptions {
    /// Returns the options for the namespace `default`, and a chart's own name and values.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the namespace of a chart's release, and of the objects that name none.
    pub fn with_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = Some(namespace.into());
        self
    }

    /// Sets the name of the release. The default is the chart's name.
    pub fn with_release(mut self, name: impl Into<String>) -> Self {
        self.release = Some(name.into());
        self
    }

    /// Adds a file of values, as `helm --values` does.
    pub fn with_values_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.values_files.push(path.into());
        self
    }

    /// Sets a value, with the syntax of `helm --set KEY=VALUE`. It overrides those of files.
    pub fn with_value(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.values.push((key.into(), value.into()));
        self
    }

    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    fn needs_chart(&self) -> bool {
        self.release.is_some() || !self.values_files.is_empty() || !self.values.is_empty()
    }
}

fn read_file(file: &Path) -> Result<Vec<Manifest>, ReadError> {
    parse(&file.display().to_string(), &sources::read_text(file)?).map_err(ReadError::InvalidObject)
}
