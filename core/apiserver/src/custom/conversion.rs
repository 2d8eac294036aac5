//! Conversion webhooks.
//!
//! Source: `k8s.io/apiextensions-apiserver/pkg/apiserver/conversion/webhook_converter.go`.

use super::{GROUP, json::Json};
use crate::{
    builtin::admissionregistration::REVIEW_VERSIONS,
    dial::{Dialer, Target, check_authorities},
    extend::{Context, Converter},
    offload,
    validation::{Errors, Field, metadata},
};
use luthier_macros::async_impl;
use luthier_object::{
    kinds::Kind,
    limits::{MAX_OBJECT_BYTES, out_of_range},
    schema::decode_base64,
    status::{self, Status, aggregate},
    tree::{Kind as Form, Tree, quote},
};
use std::{sync::Arc, time::Duration};

/// The time limit of one call, as in Kubernetes.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A response may have this many times the bytes of its request, and those of one more object.
const MAX_GROWTH_FACTOR: usize = 8;

/// The converter of a definition whose strategy is `Webhook`.
pub(super) struct Webhook {
    dialer: Arc<Dialer>,
    /// The address and the version of ConversionReview, or the reason that no call can be made.
    client: Result<(Target, String), String>,
}

pub(super) fn has_webhook(definition: &Tree) -> bool {
    Json::root(definition).text("spec.conversion.strategy") == "Webhook"
}

/// Returns the reason that a definition's `caBundle` cannot be used.
pub(super) fn bundle_fault(definition: &Tree) -> Option<String> {
    let bundle = Json::root(definition).text("spec.conversion.webhook.clientConfig.caBundle");
    check_authorities(&decode_base64(&bundle).filter(|pem| !pem.is_empty())?).err()
}

impl Webhook {
    pub(super) fn of(definition: &Tree, dialer: &Arc<Dialer>) -> Option<Arc<dyn Converter>> {
        let client = || -> Result<_, String> {
            let root = Json::root(definition);
            let config = root
                .get("spec.conversion.webhook.clientConfig")
                .ok_or("it has no clientConfig")?;
            let mut offered = root
                .texts("spec.conversion.webhook.conversionReviewVersions")
                .into_iter();
            let version = offered.find(|version| REVIEW_VERSIONS.contains(&&**version));
            let target = Target::from_client_config(definition, config.at)?;
            let target = target.with_query(&format!("timeout={}s", TIMEOUT.as_secs()));
            Ok((
                target,
                version.ok_or("no supported conversion review versions")?,
            ))
        };
        has_webhook(definition).then(|| {
            Arc::new(Self {
                dialer: dialer.clone(),
                client: client(),
            }) as _
        })
    }

    /// Returns the ConversionReview of a successful call.
    async fn call(
        &self,
        cx: &Context,
        desired: &str,
        objects: &[&mut Tree],
    ) -> Result<Tree, String> {
        let (target, version) = self.client.as_ref()?;
        let uid = cx.uid();
        let api_version = format!("{GROUP}/{version}");
        let body = request(&api_version, &uid, desired, objects);
        let max_bytes = body.len() * MAX_GROWTH_FACTOR + MAX_OBJECT_BYTES;
        let body = self
            .dialer
            .post(cx, target, body.into(), TIMEOUT, max_bytes)
            .await?;
        offload::shared_stage_of(body.len()).await;
        let review =
            Tree::parse(body).map_err(|error| format!("the response is not JSON: {error}"))?;
        let root = Json::root(&review);
        // A review of v1beta1 need not repeat its type and the UID.
        let is_strict = version == "v1";
        let kind = root.text("kind");
        let of = root.text("apiVersion");
        if is_strict && (kind != "ConversionReview" || of != api_version) {
            return Err(format!(
                "expected webhook response of {api_version}, Kind=ConversionReview, got {of}, Kind={kind}"
            ));
        }
        let response = root.get("response").ok_or("no response provided")?;
        if is_strict && response.text("uid") != uid {
            return Err(format!(
                "expected response.uid={uid:?}, got {:?}",
                response.text("uid")
            ));
        }
        match (
            &*response.text("result.status"),
            &*response.text("result.message"),
        ) {
            ("Success", _) => {}
            (status, "") => {
                return Err(format!(
                    "response.result.status was '{status}', not 'Success'"
                ));
            }
            (_, message) => return Err(message.to_owned()),
        }
        Ok(review)
    }
}

#[async_impl]
impl Converter for Webhook {
    async fn convert(
        &self,
        cx: &Context,
        to: &Kind,
        objects: &mut [&mut Tree],
    ) -> status::Result<()> {
        let Some(from) = objects
            .first()
            .map(|first| Json::root(first).text("apiVersion").into_owned())
        else {
            return Ok(());
        };
        let failed = |why: String| {
            Status::new(
                500,
                "",
                format!("conversion webhook for {from}, Kind={} {why}", to.kind),
            )
        };
        let desired = to.api_version();
        let review = self
            .call(cx, &desired, objects)
            .await
            .map_err(|why| failed(format!("failed: {why}")))?;
        let returned = Vec::from_iter(Json::root(&review).children("response.convertedObjects"));
        if returned.len() != objects.len() {
            return Err(failed(format!(
                "returned {} objects, expected {}",
                returned.len(),
                objects.len()
            )));
        }
        for (index, (object, converted)) in objects.iter_mut().zip(returned).enumerate() {
            let accepted = accept(Json::root(object), converted, &desired);
            **object = accepted.map_err(|why| {
                failed(format!("returned invalid object at index {index}: {why}"))
            })?;
        }
        Ok(())
    }
}

fn request(api_version: &str, uid: &str, desired: &str, objects: &[&mut Tree]) -> Vec<u8> {
    let head = format!(
        r#"{{"kind":"ConversionReview","apiVersion":"{api_version}","request":{{"uid":"{uid}","desiredAPIVersion":"#
    );
    let mut body = head.into_bytes();
    quote(desired, &mut body);
    body.extend_from_slice(br#","objects":["#);
    for (index, object) in objects.iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        object.write(&mut body);
    }
    body.extend_from_slice(b"]}}");
    body
}

/// Checks a converted object, and returns it with the original's metadata. A webhook can change
/// only the labels and annotations in that.
fn accept(original: Json<'_>, converted: Json<'_>, desired: &str) -> Result<Tree, String> {
    for (what, field, wanted) in [
        ("groupVersion", "apiVersion", desired),
        ("kind", "kind", &original.text("kind")),
    ] {
        if converted.text(field) != wanted {
            return Err(format!(
                "invalid {what} (expected {wanted}, received {})",
                converted.text(field)
            ));
        }
    }
    for (what, field) in [
        ("name", "metadata.name"),
        ("namespace", "metadata.namespace"),
        ("UID", "metadata.uid"),
    ] {
        let (before, after) = (original.text(field), converted.text(field));
        if before != after {
            return Err(format!("must have the same {what}: {before} != {after}"));
        }
    }
    let returned = converted
        .object("metadata")
        .ok_or("missing metadata in converted object")?;
    let mut object = converted.to_tree();
    object
        .normalise_numbers()
        .map_err(|number| out_of_range(&number))?;
    let empty = Tree::object();
    let kept = original.object("metadata").unwrap_or(Json::root(&empty));
    let at = object.graft(object.root(), "metadata", kept.tree, kept.at);
    let mut errors = Errors::default();
    for (name, validate) in [
        ("labels", metadata::labels as fn(&Field<'_>, &mut Errors)),
        ("annotations", metadata::annotations),
    ] {
        let Some(Json { tree, at: map }) = returned.get(name) else {
            object.remove(at, name);
            continue;
        };
        if tree.kind(map) != Form::Object
            || tree
                .fields(map)
                .any(|(_, value)| tree.kind(value) != Form::String)
        {
            return Err(format!("metadata.{name} must be a map of strings"));
        }
        if !returned.is_same(name, kept, name) {
            validate(
                &Field::at(tree, map, &format!("metadata.{name}")),
                &mut errors,
            );
            object.graft(at, name, tree, map);
        }
    }
    if errors.0.is_empty() {
        Ok(object)
    } else {
        Err(aggregate(errors.0.iter().map(ToString::to_string)))
    }
}
