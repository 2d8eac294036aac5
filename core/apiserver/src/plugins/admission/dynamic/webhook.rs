//! The plugins MutatingAdmissionWebhook and ValidatingAdmissionWebhook.
//!
//! Sources: `k8s.io/apiserver/pkg/admission/plugin/webhook/mutating/dispatcher.go` and
//! `k8s.io/apiserver/pkg/admission/plugin/webhook/validating/dispatcher.go`.

use super::{
    Compiled, GROUP,
    call::{Endpoint, Verdict},
    expression::{Compiler, Conditions, Inputs},
    is_hidden,
    matching::Criteria,
    reinvocation::{Owner, Repeats},
    subject::Subject,
};
use crate::{
    dial::Dialer,
    extend::{Admission, Context, Reinvocation, Review},
    offload,
    plugins::admission::items,
    storage::Object,
};
use futures::future::join_all;
use luthier_env::{Check, Impact};
use luthier_macros::async_impl;
use luthier_object::{
    body::Validation,
    patch,
    status::{Result, Status, go_quote},
    tree::Tree,
};
use serde_json::Value;
use std::sync::Arc;

const ANNOTATION_DOMAIN: &str = "webhook.admission.k8s.io";

pub(super) struct Webhooks {
    dialer: Arc<Dialer>,
    mutates: bool,
    configurations: Compiled<Vec<Webhook>>,
}

struct Webhook {
    configuration: String,
    name: String,
    criteria: Criteria,
    conditions: Conditions,
    endpoint: std::result::Result<Endpoint, String>,
    fails_open: bool,
    supports_dry_run: bool,
    is_reinvoked: bool,
    health: Check,
}

#[async_impl]
impl Admission for Webhooks {
    fn name(&self) -> &str {
        if self.mutates {
            "MutatingAdmissionWebhook"
        } else {
            "ValidatingAdmissionWebhook"
        }
    }

    fn mutates(&self) -> bool {
        self.mutates
    }

    fn validates(&self) -> bool {
        !self.mutates
    }

    /// The configurations are exempt, so that a broken webhook can always be removed.
    fn applies(&self, cx: &Context, review: &Review<'_>) -> bool {
        !self.configurations.is_empty(cx) && review.kind.group != GROUP && !is_hidden(cx, review)
    }

    async fn mutate(
        &self,
        cx: &Context,
        review: &Review<'_>,
        mut new: Option<&mut Tree>,
        pass: &mut Reinvocation,
    ) -> Result<()> {
        let all = self.configurations.get(cx).await;
        let mut repeats = Repeats::resume(Owner::Webhooks, pass, new.as_deref());
        let hooks = Vec::from_iter(all.values().flat_map(|(_, hooks)| hooks.iter()));
        for (index, hook) in hooks.into_iter().enumerate() {
            let key = format!("{}/{}", hook.configuration, hook.name);
            let is_due = repeats.is_due(pass, &key);
            // Selection may call a conversion webhook. Conditions can still reject in the second pass.
            if !is_due && hook.conditions.is_empty() {
                continue;
            }
            let Some(subject) = hook.select(cx, review, new.as_deref()).await? else {
                continue;
            };
            if !is_due {
                continue;
            }
            let place = format!(
                "{ANNOTATION_DOMAIN}/round_{}_index_{index}",
                u8::from(pass.is_repeat)
            );
            let changed =
                Box::pin(self.call_mutating(cx, hook, &subject, new.as_deref(), &place)).await;
            let is_changed = matches!(changed, Ok(Some(_)));
            review.request.annotate(
                format!("mutation.{place}"),
                hook.annotation(&format!(r#""mutated":{is_changed}"#)),
            );
            if let (Some(changed), Some(new)) = (changed?, new.as_deref_mut()) {
                new.replace_with(new.root(), &changed, changed.root());
                repeats.changed(pass);
            }
            if hook.is_reinvoked {
                repeats.subscribe(&key);
            }
        }
        repeats.suspend(Owner::Webhooks, pass, new.as_deref());
        Ok(())
    }

    async fn validate(&self, cx: &Context, review: &Review<'_>, new: Option<&Tree>) -> Result<()> {
        let all = self.configurations.get(cx).await;
        let (hooks, mut calls) = (
            Vec::from_iter(all.values().flat_map(|(_, hooks)| hooks.iter())),
            Vec::new(),
        );
        for hook in hooks {
            if let Some(subject) = hook.select(cx, review, new).await? {
                let place = format!(
                    "validating.{ANNOTATION_DOMAIN}/round_0_index_{}",
                    calls.len()
                );
                calls.push(async move { self.call(cx, hook, &subject, &place).await.map(drop) });
            }
        }
        join_all(calls).await.into_iter().collect()
    }
}

impl Webhooks {
    pub(super) fn new(dialer: Arc<Dialer>, mutates: bool) -> Self {
        let plural = if mutates {
            "mutatingwebhookconfigurations"
        } else {
            "validatingwebhookconfigurations"
        };
        Self {
            dialer,
            mutates,
            configurations: Compiled::new(plural, Webhook::all),
        }
    }

    /// Calls a webhook under its failure policy, and returns its patch.
    async fn call(
        &self,
        cx: &Context,
        hook: &Webhook,
        subject: &Subject<'_>,
        place: &str,
    ) -> Result<Option<Tree>> {
        let name = go_quote(&hook.name);
        if subject.review.is_dry_run() && !hook.supports_dry_run {
            return Err(Status::bad_request(format!(
                "admission webhook {name} does not support dry run"
            )));
        }
        let verdict = match &hook.endpoint {
            Ok(endpoint) => {
                endpoint
                    .call(cx, &self.dialer, &hook.name, subject, self.mutates)
                    .await
            }
            Err(why) => Err(why.clone()),
        };
        match verdict
            .inspect(|_| hook.health.passed())
            .inspect_err(|why| hook.health.failed(why))
        {
            Ok(Verdict::Allowed(patch)) => Ok(patch),
            Ok(Verdict::Denied(status)) => Err(status),
            Err(_) if hook.fails_open => {
                subject
                    .review
                    .request
                    .annotate(format!("failed-open.{place}"), &hook.name);
                Ok(None)
            }
            Err(why) => Err(Status::internal(format!(
                "failed calling webhook {name}: {why}"
            ))),
        }
    }

    /// Returns the successor of `new`, if the webhook changes it. As in Kubernetes, a patch that does
    /// not apply fails the write under either failure policy.
    async fn call_mutating(
        &self,
        cx: &Context,
        hook: &Webhook,
        subject: &Subject<'_>,
        new: Option<&Tree>,
        place: &str,
    ) -> Result<Option<Tree>> {
        let Some(patch) = self
            .call(cx, hook, subject, &format!("mutation.{place}"))
            .await?
        else {
            return Ok(None);
        };
        offload::stage().await;
        let fail = |why: &str| {
            Status::internal(format!(
                "the patch of admission webhook {} {why}",
                go_quote(&hook.name)
            ))
        };
        let (mut object, new) = subject
            .object
            .as_deref()
            .cloned()
            .zip(new)
            .ok_or_else(|| fail("has no object to change"))?;
        patch::json(&mut object, &patch)
            .map_err(|why| fail(&format!("cannot be applied: {}", why.message)))?;
        let annotation = hook.annotation(&format!(r#""patch":{patch},"patchType":"JSONPatch""#));
        subject
            .review
            .request
            .annotate(format!("patch.{place}"), annotation);
        subject
            .accept(cx, object, new, Validation::Ignore)
            .await
            .map_err(|why| fail(&format!("makes the object invalid: {}", why.message)))
    }
}

impl Webhook {
    fn all(cx: &Context, configuration: &Object) -> Vec<Self> {
        let tree = configuration.tree();
        let read = |at| {
            let text = |field| tree.text(at, &[field]);
            Self {
                configuration: configuration.name().to_owned(),
                name: text("name").into_owned(),
                criteria: Criteria::of_webhook(&tree, at),
                conditions: Compiler::new(&tree, at).conditions(&tree, at),
                endpoint: Endpoint::read(&tree, at),
                fails_open: text("failurePolicy") == "Ignore",
                supports_dry_run: matches!(&*text("sideEffects"), "None" | "NoneOnDryRun"),
                is_reinvoked: text("reinvocationPolicy") == "IfNeeded",
                health: cx
                    .env
                    .check("admission-webhook", text("name"), Impact::Advisory),
            }
        };
        items(&tree, tree.root(), &["webhooks"]).map(read).collect()
    }

    /// Returns the write as this webhook sees it, if the webhook is to be called.
    async fn select<'a>(
        &self,
        cx: &Context,
        review: &'a Review<'a>,
        new: Option<&'a Tree>,
    ) -> Result<Option<Subject<'a>>> {
        let Some(resource) = self.criteria.select(cx, review, new).await? else {
            return Ok(None);
        };
        offload::stage().await;
        let subject = Subject::new(cx, review, resource, new).await?;
        match self.conditions.hold(&Inputs::new(cx, &subject, None)).await {
            Ok(true) => Ok(Some(subject)),
            Err(why) if !self.fails_open => Err(Status::forbidden(
                &review.kind.group,
                &review.kind.plural,
                review.name,
                why,
            )),
            _ => Ok(None),
        }
    }

    /// Returns the JSON of an audit annotation with these further fields.
    fn annotation(&self, fields: &str) -> String {
        let [configuration, name] = [&*self.configuration, &self.name].map(Value::from);
        format!(r#"{{"configuration":{configuration},"webhook":{name},{fields}}}"#)
    }
}
