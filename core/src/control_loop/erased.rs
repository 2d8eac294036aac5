//! A [`ControlLoop`] without its own type and that of its error.
//!
//! A program has dozens of loops and few types of key. The runner is compiled once for each type
//! of key.

use crate::{ControlLoop, Ctx, Next, Retry, Sources};
use futures::future::BoxFuture;
use std::error::Error;

type AnyError = dyn Error + Send + Sync;

/// The methods of a [`ControlLoop`] whose key is `K`.
pub(crate) trait ErasedLoop<K>: Send + Sync {
    fn name(&self) -> &'static str;
    fn sources(&self, sources: &mut Sources<K>);
    fn reconcile<'a>(
        &'a self,
        cx: &'a Ctx,
        key: &'a K,
    ) -> BoxFuture<'a, Result<Next, Box<AnyError>>>;
    /// `error` must come from this loop's `reconcile`.
    fn on_error(&self, key: &K, error: &AnyError) -> Retry;
    fn priority(&self, key: &K) -> i32;
}

impl<L: ControlLoop> ErasedLoop<L::Key> for L {
    fn name(&self) -> &'static str {
        ControlLoop::name(self)
    }

    fn sources(&self, sources: &mut Sources<L::Key>) {
        ControlLoop::sources(self, sources);
    }

    fn reconcile<'a>(
        &'a self,
        cx: &'a Ctx,
        key: &'a L::Key,
    ) -> BoxFuture<'a, Result<Next, Box<AnyError>>> {
        Box::pin(async move {
            match ControlLoop::reconcile(self, cx, key).await {
                Ok(next) => Ok(next),
                Err(error) => Err(Box::new(error) as Box<AnyError>),
            }
        })
    }

    fn on_error(&self, key: &L::Key, error: &AnyError) -> Retry {
        let error = error
            .downcast_ref()
            .expect("the error should be that of the loop");
        ControlLoop::on_error(self, key, error)
    }

    fn priority(&self, key: &L::Key) -> i32 {
        ControlLoop::priority(self, key)
    }
}
