//! Finalizers: clean-up that must finish before an object is deleted.

use crate::{ApiError, Writer, kind::KnownKind, requests::metadata_in, target::Target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Error, ResourceExt};
use luthier_core::Next;
use luthier_macros::compiled_once;
use serde_json::json;
use std::sync::Arc;

/// Maximum number of patches for one change of the finalizers. The last conflict is returned.
const MAX_ATTEMPTS: u32 = 5;

impl Writer {
    /// Reconciles an object that needs clean-up before it is deleted, by keeping the finalizer
    /// `name` on it. [`Controller::with_finalizer`](crate::Controller::with_finalizer) does the
    /// same without a [`ControlLoop`](luthier_core::ControlLoop) of your own.
    ///
    /// ```
    /// use k8s_openapi::api::core::v1::ConfigMap;
    /// use luthier_core::Next;
    /// use luthier_kube::Writer;
    /// use std::sync::Arc;
    ///
    /// async fn reconcile(writer: &Writer, map: Arc<ConfigMap>) -> kube::Result<Next> {
    ///     let publish = async |_map| Ok(Next::Done);
    ///     let withdraw = async |_map| Ok(Next::Done);
    ///     writer.finalizer("example.com/published", map, publish, withdraw).await
    /// }
    /// ```
    ///
    /// # Expected flow
    /// 1. The first call adds the finalizer. That change wakes the loop again.
    /// 2. While the object lives, each call runs `apply`.
    /// 3. Once it is being deleted, each call runs `cleanup`. [`Next::Done`] removes the finalizer.
    ///    [`Next::After`] keeps it, for a clean-up that has not finished, and so does an error.
    ///
    /// # Guarantees
    /// If `apply` has started, the object stays until `cleanup` has returned [`Next::Done`].
    /// `object` may be stale: `cleanup` runs only after the API has confirmed that this object
    /// still has the finalizer, and neither other finalizers nor a new object of the same name are
    /// changed.
    ///
    /// # Assumptions
    /// No other controller uses `name`, which has the form `example.com/name`. Both functions are
    /// idempotent, and `cleanup` tolerates that `apply` never ran. The client may `get` and `patch`
    /// the kind.
    ///
    /// # Caveats
    /// A deletion waits while the controller is not running. So does that of an object which has
    /// stopped matching the selectors of the loop's cache.
    ///
    /// # Errors
    /// Returns the error of `apply`, `cleanup` or a request.
    pub async fn finalizer<K, E, A, C>(
        &self,
        name: &str,
        object: Arc<K>,
        apply: impl FnOnce(Arc<K>) -> A,
        cleanup: impl FnOnce(Arc<K>) -> C,
    ) -> Result<Next, E>
    where
        K: KnownKind,
        E: From<Error>,
        A: Future<Output = Result<Next, E>>,
        C: Future<Output = Result<Next, E>>,
    {
        if object.meta().deletion_timestamp.is_some() {
            return self.finalize(name, object, cleanup).await;
        }
        if self.ensure_finalizer(name, &*object).await? {
            return apply(object).await;
        }
        Ok(Next::Done)
    }

    /// Returns whether `object` has the finalizer. If not, adds it: a later event wakes the loop.
    pub(crate) async fn ensure_finalizer<K: KnownKind>(
        &self,
        name: &str,
        object: &K,
    ) -> Result<bool, Error> {
        if object.finalizers().iter().any(|f| f == name) {
            return Ok(true);
        }
        let target = self.target(object).await?;
        update(&target, object.meta().clone(), name, Change::Add).await?;
        Ok(false)
    }

    /// Cleans up after an object that is being deleted, and removes the finalizer when done.
    pub(crate) async fn finalize<K, E, C>(
        &self,
        name: &str,
        object: Arc<K>,
        cleanup: impl FnOnce(Arc<K>) -> C,
    ) -> Result<Next, E>
    where
        K: KnownKind,
        E: From<Error>,
        C: Future<Output = Result<Next, E>>,
    {
        let has_finalizer = |meta: &ObjectMeta| meta.finalizers.iter().flatten().any(|f| f == name);
        if !has_finalizer(object.meta()) {
            return Ok(Next::Done);
        }
        let target = self.target(&*object).await?;
        let Some(live) = reread(&target, object.meta()).await?.filter(has_finalizer) else {
            return Ok(Next::Done);
        };
        let next = cleanup(object.clone()).await?;
        if next == Next::Done {
            update(&target, live, name, Change::Remove).await?;
        }
        Ok(next)
    }
}

#[derive(Copy, Clone)]
enum Change {
    Add,
    Remove,
}

/// Changes the finalizers of the object that `meta` is from, unless it is gone.
///
/// A conflict is resolved here. The update that caused it may not wake a loop with predicates.
#[compiled_once]
async fn update(
    target: &Target<'_>,
    mut meta: ObjectMeta,
    name: &str,
    change: Change,
) -> Result<(), Error> {
    let mut attempt = 1;
    loop {
        let mut finalizers = meta.finalizers.take().unwrap_or_default();
        match (change, finalizers.iter().any(|f| f == name)) {
            (Change::Add, false) if meta.deletion_timestamp.is_none() => {
                tracing::debug!(finalizer = name, "adding the finalizer");
                finalizers.push(name.to_owned());
            }
            (Change::Remove, true) => {
                tracing::debug!(finalizer = name, "removing the finalizer: clean-up is done");
                finalizers.retain(|f| f != name);
            }
            _ => return Ok(()),
        }
        // The patch replaces the whole list, which the version makes safe.
        let mut metadata =
            json!({ "finalizers": finalizers, "resourceVersion": meta.resource_version });
        if let Some(uid) = &meta.uid {
            metadata["uid"] = json!(uid);
        }
        match target.merge(&json!({ "metadata": metadata })).await {
            Err(e) if e.is_conflict() && attempt < MAX_ATTEMPTS => attempt += 1,
            Err(e) if !e.is_not_found() => return Err(e),
            _ => return Ok(()),
        }
        match reread(target, &meta).await? {
            Some(live) => meta = live,
            None => return Ok(()),
        }
    }
}

/// Returns the current metadata of the object that `known` is from, or `None` if it is gone.
async fn reread(target: &Target<'_>, known: &ObjectMeta) -> Result<Option<ObjectMeta>, Error> {
    let text = match target.get().await {
        Err(e) if e.is_not_found() => return Ok(None),
        text => text?,
    };
    let live = metadata_in(&text)?;
    Ok((live.uid == known.uid).then_some(live))
}
