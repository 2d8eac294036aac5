//! Runs the chain of admission plugins.

use crate::{
    extend::{Context, Reinvocation, Review},
    offload,
};
use luthier_object::{status::Result, tree::Tree};

/// Runs mutating admission, and repeats it once if a plugin asks for that.
pub(crate) async fn mutate(
    cx: &Context,
    review: &Review<'_>,
    mut new: Option<&mut Tree>,
) -> Result<()> {
    let mut pass = Reinvocation::default();
    loop {
        for plugin in &cx.mutating {
            if plugin.applies(cx, review) {
                offload::stage().await;
                let verdict = plugin
                    .mutate(cx, review, new.as_deref_mut(), &mut pass)
                    .await;
                offload::check_cel_budget().and(verdict)?;
            }
        }
        if pass.is_repeat || !pass.is_requested {
            return Ok(());
        }
        pass.is_repeat = true;
    }
}

/// Runs validating admission.
pub(crate) async fn admit(cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
    for plugin in &cx.validating {
        if plugin.applies(cx, review) {
            offload::stage().await;
            let verdict = plugin.validate(cx, review, new).await;
            offload::check_cel_budget().and(verdict)?;
        }
    }
    Ok(())
}

/// Runs both phases for a request whose object is not stored.
pub(super) async fn mutate_and_admit(
    cx: &Context,
    review: &Review<'_>,
    mut new: Option<&mut Tree>,
) -> Result<()> {
    mutate(cx, review, new.as_deref_mut()).await?;
    admit(cx, review, new.as_deref()).await
}
