//! An admission plugin that has no state, made of functions.

use crate::{
    extend::{Admission, Context, Reinvocation, Review},
    request::{Operation, Write},
};
use futures::future::BoxFuture;
use luthier_macros::async_impl;
use luthier_object::{status::Result, tree::Tree};

type Mutation = fn(&Context, &Write<'_>, &mut Tree);
type Check = fn(&Context, &Write<'_>, &Tree) -> Result<()>;
type AsyncCheck = for<'a> fn(&'a Context, &'a Write<'a>, &'a Tree) -> BoxFuture<'a, Result<()>>;

/// A plugin for the creates and updates that `applies` selects.
pub(super) struct Plugin {
    name: &'static str,
    applies: fn(&Write<'_>) -> bool,
    mutation: Option<Mutation>,
    check: Option<Check>,
    async_check: Option<AsyncCheck>,
}

impl Plugin {
    pub(super) const fn new(name: &'static str, applies: fn(&Write<'_>) -> bool) -> Self {
        Self {
            name,
            applies,
            mutation: None,
            check: None,
            async_check: None,
        }
    }

    pub(super) const fn with_mutation(self, mutation: Mutation) -> Self {
        Self {
            mutation: Some(mutation),
            ..self
        }
    }

    pub(super) const fn with_check(self, check: Check) -> Self {
        Self {
            check: Some(check),
            ..self
        }
    }

    pub(super) const fn with_async_check(self, check: AsyncCheck) -> Self {
        Self {
            async_check: Some(check),
            ..self
        }
    }
}

#[async_impl]
impl Admission for Plugin {
    fn name(&self) -> &str {
        self.name
    }

    fn mutates(&self) -> bool {
        self.mutation.is_some()
    }

    fn validates(&self) -> bool {
        self.check.is_some() || self.async_check.is_some()
    }

    fn applies(&self, _: &Context, review: &Review<'_>) -> bool {
        matches!(review.operation, Operation::Create | Operation::Update) && (self.applies)(review)
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        new: Option<&mut Tree>,
        _: &mut Reinvocation,
    ) -> Result<()> {
        if let Some((mutation, new)) = self.mutation.zip(new) {
            mutation(cx, review, new);
        }
        Ok(())
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let Some(new) = new else { return Ok(()) };
        if let Some(check) = self.check {
            check(cx, review, new)?;
        }
        match self.async_check {
            Some(check) => check(cx, review, new).await,
            None => Ok(()),
        }
    }
}
