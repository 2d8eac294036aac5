//! The builder of a cache with namespaces, selectors and indexes.

use crate::{
    Informers, ObjectKey, Objects,
    collection::Collection,
    indexes::indexed,
    key_of,
    kind::{KnownKind, MayBeNamespaced},
    selectors::{self, SELECTOR_INDEX, Selects, selector_values},
    sink::CachedResource,
};
use kube::{core::DynamicObject, discovery::ApiResource};
use luthier_apimachinery::name::is_label;
use luthier_core::MemoryCache;
use std::{
    any::TypeId,
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

/// A builder for a cache, from [`Informers::of`] or [`Informers::dynamic`].
///
/// ```
/// use k8s_openapi::api::core::v1::Secret;
/// use kube::ResourceExt;
/// use luthier_kube::{Informers, Objects};
///
/// fn certificates(informers: &Informers) -> Objects<Secret> {
///     let secrets = informers.of::<Secret>().namespace("shop").labels("tls=true");
///     secrets.index("host", |s| s.annotations().get("host").cloned()).start()
/// }
/// ```
///
/// # Guarantees
/// The cache keeps its watch running, also after the [`Informers`] is dropped. Asking it for an
/// unknown index panics.
///
/// # Caveats
/// Caches of one type with the same selectors share a watch, unless they have indexes of their
/// own. To share such a cache, clone it.
#[derive(Debug)]
#[must_use = "nothing is watched before start()"]
pub struct InformerBuilder<K> {
    informers: Informers,
    resource: ApiResource,
    /// Empty for all namespaces.
    namespaces: BTreeSet<String>,
    fields: Vec<String>,
    labels: Vec<String>,
    /// The cache, once it has an index of its own.
    indexed: Option<MemoryCache<ObjectKey, K>>,
    is_optional: bool,
}

impl<K: CachedResource + KnownKind> InformerBuilder<K> {
    fn new(informers: Informers, resource: ApiResource) -> Self {
        Self {
            informers,
            resource,
            namespaces: BTreeSet::new(),
            fields: vec![],
            labels: vec![],
            indexed: None,
            is_optional: false,
        }
    }

    /// Watches one namespace only. A Role there is enough to read the objects. For several, use
    /// [`namespaces`](Self::namespaces).
    ///
    /// # Panics
    /// Panics if `namespace` is not a valid name, or another namespace is already set.
    #[track_caller]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self
    where
        K::Scope: MayBeNamespaced,
    {
        let namespace = namespace.into();
        self.add_namespace(&namespace);
        if let Some(other) = self.namespaces.iter().find(|other| **other != namespace) {
            panic!("namespace() cannot watch both {other:?} and {namespace:?}; call namespaces()");
        }
        self
    }

    #[track_caller]
    fn add_namespace(&mut self, namespace: &str) {
        assert!(
            is_label(namespace),
            "{namespace:?} is not the name of a namespace; to watch all, do not call namespace()"
        );
        self.namespaces.insert(namespace.to_owned());
    }

    /// Watches only these namespaces, each with a watch of its own, in one cache.
    ///
    /// # Caveats
    /// The cache has synced, or [`observed`](luthier_core::Cache::observed) a version, once all its
    /// watches have. A quiet namespace learns of a version only by a bookmark, after up to a minute.
    /// A [`Controller`](crate::Controller) waits only for the namespace that it wrote to.
    ///
    /// # Panics
    /// Panics if there is no namespace, or a name is not valid.
    #[track_caller]
    pub fn namespaces(mut self, namespaces: impl IntoIterator<Item = impl AsRef<str>>) -> Self
    where
        K::Scope: MayBeNamespaced,
    {
        for namespace in namespaces {
            self.add_namespace(namespace.as_ref());
        }
        assert!(
            !self.namespaces.is_empty(),
            "the list of namespaces is empty; to watch all, do not call namespaces()"
        );
        self
    }

    /// Adds a label selector, such as `app=web,tier!=test`. An object must match all selectors.
    pub fn labels(mut self, selector: impl ToString) -> Self {
        self.labels.push(selector.to_string());
        self
    }

    /// Adds a field selector, such as `spec.nodeName=node-1`. An object must match all selectors.
    pub fn fields(mut self, selector: impl ToString) -> Self {
        self.fields.push(selector.to_string());
        self
    }

    /// Adds the index `name`, for [`by_index`](luthier_core::Cache::by_index). `values` returns the
    /// values under which an object is found, and must depend on the object alone. An object for
    /// which it panics is left out of the index.
    ///
    /// # Panics
    /// Panics if the cache already has an index `name`. [`Objects`] lists the built-in ones.
    #[track_caller]
    pub fn index<I: IntoIterator<Item = String>>(
        mut self,
        name: &'static str,
        values: impl Fn(&K) -> I + Send + Sync + 'static,
    ) -> Self {
        let cache = self.indexed.take().unwrap_or_else(indexed);
        assert!(
            !cache.has_index(name),
            "the cache of {} already has an index {name:?}",
            self.resource.plural
        );
        // A panic would end the watch, and one object would stop its whole kind.
        self.indexed = Some(cache.with_index(name, move |object| {
            let values = AssertUnwindSafe(|| values(object).into_iter().collect());
            catch_unwind(values).unwrap_or_else(|_| {
                tracing::error!(index = name, key = %key_of(object), "the index function panicked");
                vec![]
            })
        }));
        self
    }

    /// Adds the index that [`selecting`](crate::SelectExt::selecting) reads. The built-in kinds
    /// have it already.
    #[track_caller]
    pub fn index_selectors(self) -> Self
    where
        K: Selects,
    {
        if selectors::is_built_in(TypeId::of::<K>()) {
            return self;
        }
        self.index(SELECTOR_INDEX, |object| {
            selector_values(object.meta(), object.selector())
        })
    }

    /// Allows a kind that the server may not serve. While it is not served, the cache is empty and
    /// counts as synced.
    pub fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Starts the watch, and returns the cache at once. It is empty until it has synced: a loop
    /// waits for that by itself, and other callers await [`ready`](luthier_core::Cache::ready).
    ///
    /// A watch that the server refuses, for a selector or a permission, is logged at `warn`, fails
    /// the health check `watch`, and is retried.
    pub fn start(self) -> Objects<K> {
        let kind = K::dynamic_type(&self.resource);
        let labels = join(self.labels.into_iter());
        let select = |namespace: Option<&String>| {
            let namespace = namespace.map(|name| format!("metadata.namespace={name}"));
            let fields = join(namespace.into_iter().chain(self.fields.clone()));
            let collection = Collection::of::<K>(&kind, &fields, &labels);
            (format!("{}?{fields}&{labels}", collection.path), collection)
        };
        let mut collections = Vec::from_iter(self.namespaces.iter().map(Some).map(select));
        if collections.is_empty() {
            collections.push(select(None));
        }

        let mut cache = match self.indexed {
            Some(objects) => self.informers.unshared(collections, objects),
            None => self.informers.shared(collections),
        };
        if self.is_optional {
            cache.set_optional();
        }
        cache.is_strict = true;
        Arc::new(cache)
    }
}

fn join(selectors: impl Iterator<Item = String>) -> String {
    let selectors: Vec<_> = selectors.filter(|s| !s.trim().is_empty()).collect();
    selectors.join(",")
}

impl Informers {
    /// Returns a builder for a cache with a namespace, selectors or indexes of its own.
    pub fn of<K: CachedResource<DynamicType = ()>>(&self) -> InformerBuilder<K> {
        InformerBuilder::new(self.clone(), ApiResource::erase::<K>(&()))
    }

    /// Returns a builder for a cache of a kind that is known only at run time.
    ///
    /// Each cached object has its `apiVersion` and `kind`, so a [`Controller`](crate::Controller)
    /// and its [`Writer`](crate::Writer) take it as they take a typed one.
    pub fn dynamic(&self, resource: &ApiResource) -> InformerBuilder<DynamicObject> {
        InformerBuilder::new(self.clone(), resource.clone())
    }
}
