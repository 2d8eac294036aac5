//! Requests that a [`Handler`] serves. Those that can have an effect pass admission first.

use super::{Call, Reply, admission::mutate_and_admit, decode, metadata::deduplicate_owners};
use crate::{
    extend::{Handler, Input},
    request::{Info, Operation, check_write_options},
};
use luthier_object::{
    kinds::{Kind, subresource_kind},
    schema,
    status::Result,
};

impl Call {
    pub(super) async fn delegate(&self, handler: &dyn Handler, input: Input) -> Result<Reply> {
        let outcome = handler.call(&self.cx, &self.request, input).await;
        outcome.map(Reply::Outcome)
    }

    /// Handles the POST of an object of `kind`.
    pub(super) async fn act(
        &self,
        kind: &Kind,
        handler: &dyn Handler,
        mut input: Input,
    ) -> Result<Reply> {
        check_write_options(&self.request.query, "CreateOptions")?;
        let mut object = decode(&self.request, kind, handler.adapt_body(input.body.clone()))?;
        schema::fill(&kind.schema, kind.root, &mut object);
        self.match_namespace(&mut object)?;
        deduplicate_owners(&self.request, &mut object);
        let name = match self.name() {
            "" => object
                .text(object.root(), &["metadata", "name"])
                .into_owned(),
            name => name.to_owned(),
        };
        let mut review = self.review(Operation::Create, &name, None);
        review.object_kind = kind;
        mutate_and_admit(&self.cx, &review, Some(&mut object)).await?;
        input.object = Some(object);
        self.delegate(handler, input).await
    }

    pub(super) async fn connect(
        &self,
        verb: Option<&str>,
        handler: &dyn Handler,
        mut input: Input,
    ) -> Result<Reply> {
        if let Some(verb) = verb {
            self.require_verb(verb).await?;
        }
        let kind = subresource_kind(&self.kind, self.subresource());
        let mut review = self.review(Operation::Connect, self.name(), None);
        review.object_kind = kind.as_ref().unwrap_or(&self.kind);
        let mut options = handler.connect_options(&self.request)?;
        options.set(options.root(), "kind", &*review.object_kind.kind);
        options.set(
            options.root(),
            "apiVersion",
            &review.object_kind.api_version(),
        );
        mutate_and_admit(&self.cx, &review, Some(&mut options)).await?;
        input.object = Some(options);
        self.delegate(handler, input).await
    }

    /// Fails with 403 unless the client may also use `verb` on the request's target.
    pub(super) async fn require_verb(&self, verb: &str) -> Result<()> {
        let info = Info {
            verb: verb.into(),
            ..self.request.info.clone()
        };
        self.cx.require(&self.request.identity, &info).await
    }
}
