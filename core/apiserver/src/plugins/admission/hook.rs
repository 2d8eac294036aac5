//! [`AdmissionHook`]: admission rules that the embedding program writes in Rust.

mod request;
mod run;

pub use request::{AdmissionRequest, Denial};
pub(super) use run::plugins;

use crate::request::Operation;
use futures::{FutureExt, future::BoxFuture};
use kube::Resource;
use luthier_merge::{Edit, reencode};
use luthier_object::{kinds::Table, status::qualified};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::{fmt, future::ready, sync::Arc};

/// The object itself, and the subresources that change its spec.
const DEFAULT_SUBRESOURCES: [&str; 4] = ["", "ephemeralcontainers", "resize", "scale"];
/// The subresources whose request is not an object of the parent's kind.
const FOREIGN_SUBRESOURCES: [&str; 7] = [
    "attach",
    "binding",
    "eviction",
    "exec",
    "portforward",
    "proxy",
    "token",
];

/// A mutating or validating admission rule, like a webhook but in the server's process. It is
/// what [`admit`](crate::Builder::admit) and [`mutate`](crate::Builder::mutate) add. Adding one
/// directly is deprecated: implement [`Admission`](crate::extend::Admission) instead.
///
/// ```
/// # #![allow(deprecated)]
/// use k8s_openapi::api::core::v1::ConfigMap;
/// use kube::{Api, ResourceExt};
/// use luthier_apiserver::{AdmissionHook, ApiServer, Identity, Operation};
/// use luthier_env::Env;
/// use luthier_store::MemoryStore;
/// use std::sync::Arc;
///
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
/// let creator = AdmissionHook::mutating::<ConfigMap>(|request| {
///     let user = request.user.name.clone();
///     request.object.annotations_mut().insert("creator".into(), user);
///     Ok(())
/// });
/// let keep = AdmissionHook::validating::<ConfigMap>(|_| Err("ConfigMaps are kept".into()));
///
/// let env = Env::real();
/// let api = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)))
///     .with_admission(creator.with_operations([Operation::Create]))
///     .with_admission(keep.with_operations([Operation::Delete]))
///     .build()
///     .await?;
///
/// let maps = Api::<ConfigMap>::default_namespaced(api.client(Identity::admin()));
/// let mut map = ConfigMap::default();
/// map.metadata.name = Some("a".into());
/// let map = maps.create(&Default::default(), &map).await?;
/// assert_eq!(map.annotations()["creator"], "system:admin");
/// let error = maps.delete("a", &Default::default()).await.unwrap_err();
/// assert!(error.to_string().contains("ConfigMaps are kept"));
/// # Ok::<_, Box<dyn std::error::Error>>(()) }).unwrap();
/// ```
///
/// # Expected flow
/// As in Kubernetes, a write passes these stages. Hooks of one stage run in the order in which they
/// were added.
/// 1. Authorization, decoding and defaulting.
/// 2. The built-in mutating plugins.
/// 3. Mutating hooks. A change is followed by pruning and defaulting, and then by stage 2 again.
/// 4. Validation against the kind's rules or schema.
/// 5. The built-in validating plugins.
/// 6. Validating hooks.
/// 7. Resource quotas.
///
/// # Guarantees
/// - A hook sees every create and update, be it a POST, a PUT, a patch or an apply, also in a dry
///   run. That includes `scale`, `resize` and `ephemeralcontainers`, for which it gets the whole
///   object. See [`with_operations`](Self::with_operations) and
///   [`with_subresources`](Self::with_subresources) for deletions, `status` and the rest.
/// - A typed hook gets the object in the version of its Rust type, whichever the client used.
/// - A typed mutation writes only what it changed. Fields that the Rust type lacks are kept.
/// - A hook fails closed. The request gets 500 if the hook panics, takes more than 10 s or changes
///   the object's identity, or if the Rust type cannot hold the object or its old version.
///
/// # Caveats
/// - A hook runs again when a write is retried after a concurrent one, so it must be idempotent.
/// - The writes of controllers and nodes pass hooks too. Those of the API server itself, such as
///   its initial namespaces and roles, do not.
/// - Every server on one store needs the same hooks.
#[derive(Clone)]
#[must_use]
pub struct AdmissionHook {
    name: String,
    mutates: bool,
    /// The group and plural, or `None` for every resource.
    resource: Option<(String, String)>,
    /// The version of the Rust type, or `None` for a hook that takes JSON.
    version: Option<String>,
    operations: Option<Vec<Operation>>,
    subresources: Option<Vec<String>>,
    call: Arc<dyn Fn(AdmissionRequest<Value>) -> BoxFuture<'static, Verdict> + Send + Sync>,
}

/// The result of a hook: the new object, if it has changed.
type Verdict = Result<Option<Value>, Failure>;

enum Failure {
    Denied(Denial),
    /// The hook reached no decision.
    Broken(String),
}

impl fmt::Debug for AdmissionHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdmissionHook")
            .field("name", &self.name)
            .field("mutates", &self.mutates)
            .field("operations", &self.operations)
            .field("subresources", &self.subresources)
            .finish_non_exhaustive()
    }
}

impl AdmissionHook {
    /// Creates a hook that accepts or denies writes of the built-in or custom kind `K`.
    pub fn validating<K>(
        check: impl Fn(&AdmissionRequest<K>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
    {
        Self::validating_async(move |request| ready(check(&request)))
    }

    /// Creates a hook that may change [`AdmissionRequest::object`], or deny the write.
    ///
    /// Only the changes reach the object, so fields that `K` does not read stay. If it is unclear
    /// which list item they now belong to, the write is denied, by
    /// [the rule](luthier_merge#the-rule) for unknown fields.
    pub fn mutating<K>(
        change: impl Fn(&mut AdmissionRequest<K>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Serialize + Send + 'static,
    {
        Self::mutating_async(move |mut request| {
            ready(change(&mut request).map(|()| request.object))
        })
    }

    /// Creates a [`validating`](Self::validating) hook that can wait, for example to read other
    /// objects through [`AdmissionRequest::client`].
    pub fn validating_async<K, F>(
        check: impl Fn(AdmissionRequest<K>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Send + 'static,
        F: Future<Output = Result<(), Denial>> + Send + 'static,
    {
        Self::typed::<K, _>(false, move |request| {
            let checked = request.decode().map(&check);
            async move { checked?.await.map(|()| None).map_err(Failure::Denied) }
        })
    }

    /// Creates a [`mutating`](Self::mutating) hook that can wait. It returns the object to write.
    pub fn mutating_async<K, F>(
        change: impl Fn(AdmissionRequest<K>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + Serialize + Send + 'static,
        F: Future<Output = Result<K, Denial>> + Send + 'static,
    {
        let encode = |object: &K| {
            // A `Value` would add digits to an `f32`.
            let json = serde_json::to_string(object);
            json.map_err(|e| Failure::Broken(format!("cannot encode the object: {e}")))
        };
        Self::typed::<K, _>(true, move |request| {
            let started = request
                .decode()
                .and_then(|typed: AdmissionRequest<K>| Ok((encode(&typed.object)?, change(typed))));
            async move {
                let (before, changed) = started?;
                let after = encode(&changed.await.map_err(Failure::Denied)?)?;
                if after == before {
                    return Ok(None);
                }
                let sent = request.object.to_string();
                patched(Edit::new(&sent, &before, &after, &reencode::<K>)).map(Some)
            }
        })
    }

    /// Creates a validating hook that takes JSON, in the version that the client used. `resource`
    /// is a plural with its group, such as `pods` or `deployments.apps`, or `*` for all.
    ///
    /// It can also [select](Self::with_subresources) the subresources that have a kind of their
    /// own: `binding`, `eviction` and `token`. For `exec`, `attach`, `portforward` and `proxy` the
    /// object holds the query's parameters as strings, and `command` as a list.
    pub fn validating_json(
        resource: &str,
        check: impl Fn(&AdmissionRequest<Value>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self {
        Self::new(false, parse_resource(resource), move |request| {
            ready(check(&request).map(|()| None).map_err(Failure::Denied))
        })
    }

    /// Creates a mutating hook that takes JSON. See [`validating_json`](Self::validating_json).
    pub fn mutating_json(
        resource: &str,
        change: impl Fn(&mut AdmissionRequest<Value>) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Self {
        Self::new(true, parse_resource(resource), move |mut request| {
            let before = request.object.clone();
            let changed = change(&mut request).map_err(Failure::Denied);
            ready(changed.map(|()| Some(request.object).filter(|after| *after != before)))
        })
    }

    /// Sets the name in error messages. The default is the resource's.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Selects the operations, in place of all but [`Operation::Delete`]. Calls add up. Only a
    /// validating hook can select a deletion or a connection.
    pub fn with_operations(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.operations.get_or_insert_default().extend(operations);
        self
    }

    /// Selects the subresources, in place of the object and those that change its spec. `""` is the
    /// object itself, and `*` is the object and all its subresources. Calls add up.
    ///
    /// A mutation can change only what the subresource can: through `status`, not the spec.
    pub fn with_subresources(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let names = names.into_iter().map(Into::into);
        self.subresources.get_or_insert_default().extend(names);
        self
    }

    fn typed<K: Resource<DynamicType = ()>, F: Future<Output = Verdict> + Send + 'static>(
        mutates: bool,
        call: impl Fn(AdmissionRequest<Value>) -> F + Send + Sync + 'static,
    ) -> Self {
        let resource = (K::group(&()).into_owned(), K::plural(&()).into_owned());
        Self {
            version: Some(K::version(&()).into_owned()),
            ..Self::new(mutates, Some(resource), call)
        }
    }

    fn new<F: Future<Output = Verdict> + Send + 'static>(
        mutates: bool,
        resource: Option<(String, String)>,
        call: impl Fn(AdmissionRequest<Value>) -> F + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: match &resource {
                Some((group, plural)) => qualified(group, plural),
                None => "*".to_owned(),
            },
            mutates,
            resource,
            version: None,
            operations: None,
            subresources: None,
            call: Arc::new(move |request| call(request).boxed()),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the reason if the hook selects something that would never reach it.
    pub(crate) fn check(&self, kinds: &Table) -> Result<(), String> {
        let typed = self.version.is_some();
        let none = self.operations.as_ref().is_some_and(Vec::is_empty)
            || self.subresources.as_ref().is_some_and(Vec::is_empty);
        if none {
            return Err("it selects no operation or no subresource".to_owned());
        }
        for operation in self.operations.iter().flatten() {
            match operation {
                Operation::Delete | Operation::Connect if self.mutates => {
                    return Err(format!("{operation:?} has no object to mutate"));
                }
                Operation::Connect if typed => {
                    return Err("Connect has no typed object; use validating_json".to_owned());
                }
                _ => {}
            }
        }
        let known = self.known_subresources(kinds)?;
        for name in self.subresources.iter().flatten() {
            if !matches!(&**name, "" | "*") && !known.contains(&&**name) {
                return Err(format!("the subresource {name:?} is not one of {known:?}"));
            }
            if typed && FOREIGN_SUBRESOURCES.contains(&&**name) {
                return Err(format!(
                    "the subresource {name:?} has another kind; use a hook that takes JSON"
                ));
            }
        }
        Ok(())
    }

    fn known_subresources<'k>(&self, kinds: &'k Table) -> Result<Vec<&'k str>, String> {
        let selected: Vec<_> = match &self.resource {
            None => kinds.iter().collect(),
            // A custom kind, which may be defined later.
            Some((group, _)) if group.contains('.') && kinds.iter().all(|k| k.group != **group) => {
                return Ok(vec!["scale", "status"]);
            }
            Some((group, plural)) => kinds.versions(group, plural).collect(),
        };
        if selected.iter().all(|kind| kind.storage_hash.is_empty()) {
            return Err(
                "the server stores no such resource; expected a plural with its group, \
                        such as deployments.apps"
                    .to_owned(),
            );
        }
        let all = selected.into_iter().flat_map(|kind| &kind.subresources);
        let mut names: Vec<&str> = all.map(|sub| &*sub.name).collect();
        names.retain(|name| *name != "log"); // a read
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }
}

/// Returns the object with the changes that a hook has made to its own view of it.
fn patched(edit: Edit) -> Result<Value, Failure> {
    let json = edit.patch().map_err(|cause| {
        let message = format!("{cause}, or use `AdmissionHook::mutating_json`");
        Failure::Denied(Denial::new(message))
    })?;
    serde_json::from_str(&json)
        .map_err(|e| Failure::Broken(format!("cannot decode the object: {e}")))
}

fn parse_resource(resource: &str) -> Option<(String, String)> {
    let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
    (resource != "*").then(|| (group.to_owned(), plural.to_owned()))
}
