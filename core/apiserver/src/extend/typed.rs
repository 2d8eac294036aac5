//! Strategies, converters and handlers from closures over Rust types.

use super::{
    Backend, Context, Converter, Deletion, FieldMask, Handler, Input, Outcome, Resource, Strategy,
    Subresource,
};
use crate::{
    request::{DeleteOptions, Request, Write},
    storage::Claims,
};
use futures::{FutureExt, future::BoxFuture};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    status::{FieldError, Result, Status},
    tree::Tree,
};
use serde::{Serialize, de::DeserializeOwned};
use std::sync::Arc;

type Check = Arc<dyn Fn(&Tree, Option<&Tree>) -> Vec<FieldError> + Send + Sync>;

impl Resource {
    /// Adds a validation of the new object, given the old one, to every write of this resource and
    /// of the parts that it has. It runs once the earlier ones, such as the schema's, have passed.
    /// An object that `K` cannot hold is invalid.
    ///
    /// # Panics
    /// If the resource is computed.
    pub fn with_validation<K: DeserializeOwned>(
        self,
        check: impl Fn(&K, Option<&K>) -> std::result::Result<(), FieldError> + Send + Sync + 'static,
    ) -> Self {
        self.with_check(Arc::new(move |new, old| {
            let read =
                |tree| read::<K>(tree).map_err(|why| FieldError::forbidden("<root>", why.message));
            let checked =
                read(new).and_then(|new| check(&new, old.map(read).transpose()?.as_ref()));
            Vec::from_iter(checked.err())
        }))
    }

    /// Serves a subresource that updates only the fields in `mask`, under the strategy of the
    /// object itself. RBAC can then grant that part alone.
    ///
    /// # Panics
    /// If the resource is computed.
    pub fn with_masked_subresource(mut self, name: &str, mask: FieldMask) -> Self {
        let strategy = self.strategy_mut().clone();
        self.with_subresource(name, Subresource::Part(mask, strategy))
    }

    fn with_check(mut self, check: Check) -> Self {
        let add = |inner: &mut Arc<dyn Strategy>| {
            *inner = Arc::new(Checked(inner.clone(), check.clone()));
        };
        add(self.strategy_mut());
        for (_, subresource) in &mut self.subresources {
            if let Subresource::Part(_, strategy) = subresource {
                add(strategy);
            }
        }
        self
    }

    fn strategy_mut(&mut self) -> &mut Arc<dyn Strategy> {
        match &mut self.backend {
            Backend::Stored(strategy) => strategy,
            Backend::Computed(_) => {
                panic!("{} is computed, and has no strategy", self.kind.qualified())
            }
        }
    }
}

/// Returns a converter between the two versions of a kind. The metadata is kept.
pub fn converter<A, B>(forward: fn(A) -> B, back: fn(B) -> A) -> Arc<dyn Converter>
where
    A: Serialize + DeserializeOwned + 'static,
    B: kube::Resource<DynamicType = ()> + Serialize + DeserializeOwned + 'static,
{
    Arc::new(ConvertEach(Box::new(move |to, object| {
        if to.version == B::version(&()) {
            write(&forward(read(object)?))
        } else {
            write(&back(read(object)?))
        }
    })))
}

/// Returns a handler of creates that maps the posted object to the response, for
/// [`Subresource::Action`] or [`Resource::computed`]. `act` must honour [`Request::dry_run`].
pub fn action<I, O, F>(
    act: impl Fn(Arc<Context>, Request, I) -> F + Send + Sync + 'static,
) -> impl Handler
where
    I: DeserializeOwned,
    O: Serialize,
    F: Future<Output = Result<O>> + Send + 'static,
{
    Action(Box::new(move |cx, request, object| {
        let result = act(cx, request, read(object)?);
        Ok(async move { write(&result.await?) }.boxed())
    }))
}

fn read<K: DeserializeOwned>(tree: &Tree) -> Result<K> {
    let name = std::any::type_name::<K>();
    tree.to(tree.root())
        .map_err(|why| Status::bad_request(format!("the object is not a {name}: {why}")))
}

fn write(object: &impl Serialize) -> Result<Tree> {
    Tree::from_serialize(object).map_err(Status::internal)
}

/// A strategy with one more validation.
struct Checked(Arc<dyn Strategy>, Check);

impl Strategy for Checked {
    fn validate(&self, write: &Write<'_>, new: &Tree) -> Vec<FieldError> {
        let errors = self.0.validate(write, new);
        if errors.is_empty() {
            self.1(new, write.old)
        } else {
            errors
        }
    }

    fn set_defaults(&self, kind: &Kind, object: &mut Tree) {
        self.0.set_defaults(kind, object);
    }

    fn prepare(
        &self,
        cx: &Context,
        write: &Write<'_>,
        new: &mut Tree,
        claims: &mut Claims,
    ) -> Result<()> {
        self.0.prepare(cx, write, new, claims)
    }

    fn warnings(&self, write: &Write<'_>, new: &Tree) -> Vec<String> {
        self.0.warnings(write, new)
    }

    fn is_new_generation(&self, kind: &Kind, new: &Tree, old: &Tree) -> bool {
        self.0.is_new_generation(kind, new, old)
    }

    fn deletion(&self, old: &Tree, options: &DeleteOptions) -> Deletion {
        self.0.deletion(old, options)
    }

    fn is_held(&self, object: &Tree) -> bool {
        self.0.is_held(object)
    }

    fn release(&self, cx: &Context, old: &Tree, claims: &mut Claims) {
        self.0.release(cx, old, claims);
    }
}

struct ConvertEach(Box<dyn Fn(&Kind, &Tree) -> Result<Tree> + Send + Sync>);

#[async_impl]
impl Converter for ConvertEach {
    async fn convert(&self, _: &Context, to: &Kind, objects: &mut [&mut Tree]) -> Result<()> {
        for object in objects {
            let mut converted = self.0(to, object).map_err(|why| Status::internal(why.message))?;
            let root = converted.root();
            super::restore(&mut converted, root, object, object.root(), "metadata");
            **object = converted;
        }
        Ok(())
    }
}

type Pending = BoxFuture<'static, Result<Tree>>;
struct Action(Box<dyn Fn(Arc<Context>, Request, &Tree) -> Result<Pending> + Send + Sync>);

#[async_impl]
impl Handler for Action {
    async fn call(&self, cx: &Arc<Context>, request: &Request, input: Input) -> Result<Outcome> {
        let object = input.object.ok_or_else(Status::method_not_allowed)?;
        let pending = self.0(cx.clone(), request.retarget(request.info.clone()), &object)?;
        Ok(Outcome::Object(201, pending.await?))
    }
}
