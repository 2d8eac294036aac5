//! The list of kinds, plugins and tasks from which a server is built.

use super::{Admission, Authenticator, Authorizer, Catalog, Context, Position, Resource};
use crate::storage::Observer;
use futures::{FutureExt, future::BoxFuture};
use luthier_object::kinds::{Kind, Table};
use std::sync::Arc;

type Task = Box<dyn FnOnce(Arc<Context>) -> BoxFuture<'static, ()> + Send>;

/// The parts of a server. The built-in ones and those of an embedder are added by the same calls.
#[derive(Default)]
pub(crate) struct Extensions {
    /// The built-in kinds that this server is configured to serve.
    pub(crate) enabled: Table,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) authenticators: Vec<Arc<dyn Authenticator>>,
    pub(crate) authorizers: Vec<Arc<dyn Authorizer>>,
    pub(crate) admission: Vec<Arc<dyn Admission>>,
    pub(crate) observers: Vec<Arc<dyn Observer>>,
    /// Whether the feature gate `WatchList` is off.
    pub(crate) rejects_watch_lists: bool,
    pub(crate) object_clock: Option<Arc<dyn luthier_env::Clock>>,
    pub(crate) tasks: Vec<Task>,
}

impl Extensions {
    /// Serves a resource, in place of any at its path.
    pub(crate) fn add_resource(&mut self, resource: Resource) {
        let kind = resource.kind.clone();
        let mut versions = self.catalog.versions(&kind.group, &kind.plural);
        versions.retain(|other| other.kind.version != kind.version);
        versions.push(Arc::new(resource));
        self.catalog.replace(&kind.group, &kind.plural, versions);
    }

    /// Serves each enabled version of a built-in kind as the resource that `make` returns for it.
    pub(crate) fn add_builtin(
        &mut self,
        group: &str,
        plural: &str,
        make: &dyn Fn(Arc<Kind>) -> Resource,
    ) {
        for kind in Vec::from_iter(self.enabled.versions(group, plural).cloned()) {
            self.add_resource(Resource {
                is_builtin: true,
                ..make(kind)
            });
        }
    }

    /// Changes each served version of a resource, for example to add a subresource.
    pub(crate) fn amend(
        &mut self,
        group: &str,
        plural: &str,
        change: &dyn Fn(Resource) -> Resource,
    ) {
        for resource in self.catalog.versions(group, plural) {
            self.add_resource(change(Resource::clone(&resource)));
        }
    }

    pub(crate) fn add_authenticator(&mut self, authenticator: Arc<dyn Authenticator>) {
        self.authenticators.push(authenticator);
    }

    pub(crate) fn add_authorizer(&mut self, authorizer: Arc<dyn Authorizer>) {
        self.authorizers.push(authorizer);
    }

    pub(crate) fn add_admission(&mut self, plugin: Arc<dyn Admission>) {
        self.admission.push(plugin);
    }

    /// Adds a plugin beside another one. The error lists the names of those that exist.
    pub(crate) fn insert_admission(
        &mut self,
        position: Position,
        plugin: Arc<dyn Admission>,
    ) -> Result<(), String> {
        let (name, offset) = match position {
            Position::Before(name) => (name, 0),
            Position::After(name) => (name, 1),
        };
        let index = self.admission_index(name)?;
        self.admission.insert(index + offset, plugin);
        Ok(())
    }

    /// Removes a plugin. The error lists the names of those that exist.
    pub(crate) fn remove_admission(&mut self, name: &str) -> Result<(), String> {
        self.admission.remove(self.admission_index(name)?);
        Ok(())
    }

    fn admission_index(&self, name: &str) -> Result<usize, String> {
        let names = Vec::from_iter(self.admission.iter().map(|other| other.name()));
        let index = names.iter().position(|other| *other == name);
        index.ok_or_else(|| {
            let names = names.join(", ");
            format!("there is no plugin {name:?}; expected one of {names}")
        })
    }

    pub(crate) fn add_observer(&mut self, observer: Arc<dyn Observer>) {
        self.observers.push(observer);
    }

    /// Runs a task from when the cache is loaded until the server stops. The initial objects may not
    /// exist yet.
    pub(crate) fn add_task<F>(&mut self, task: impl FnOnce(Arc<Context>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks.push(Box::new(|cx| task(cx).boxed()));
    }
}
