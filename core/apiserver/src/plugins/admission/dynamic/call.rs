//! One exchange of an AdmissionReview with a webhook.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/webhook/request/admissionreview.go`.

use super::subject::Subject;
use crate::{
    dial::{Dialer, Target},
    extend::Context,
    plugins::{access::strings, admission::items},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use luthier_object::{
    status::{Cause, Status, go_quote},
    tree::{Kind, NodeId, Tree},
};
use std::time::Duration;

/// Room for a patch of the size of an object, in base64.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const V1: &str = "admission.k8s.io/v1";
/// The reasons that clients know. Another one is passed on as a custom reason.
const REASONS: &str = "AlreadyExists BadRequest Conflict Expired Forbidden Gone InternalError \
    Invalid MethodNotAllowed NotAcceptable NotFound RequestEntityTooLarge ServerTimeout \
    ServiceUnavailable Timeout TooManyRequests Unauthorized UnsupportedMediaType";

/// The address and protocol of a webhook.
pub(super) struct Endpoint {
    target: Target,
    timeout: Duration,
    api_version: String,
}

/// The result of a call that did not fail.
pub(super) enum Verdict {
    /// With the JSON patch, if it has operations.
    Allowed(Option<Tree>),
    Denied(Status),
}

impl Endpoint {
    pub(super) fn read(tree: &Tree, at: NodeId) -> Result<Self, String> {
        let seconds = tree
            .get(at, "timeoutSeconds")
            .and_then(|at| tree.i64(at))
            .unwrap_or(10)
            .unsigned_abs();
        let target = Target::from_client_config(
            tree,
            tree.get(at, "clientConfig")
                .ok_or("it has no clientConfig")?,
        )?;
        let mut versions = strings(tree, at, "admissionReviewVersions").into_iter();
        let version = versions
            .find(|version| version == "v1" || version == "v1beta1")
            .ok_or("it accepts neither AdmissionReview v1 nor v1beta1")?;
        Ok(Self {
            target: target.with_query(&format!("timeout={seconds}s")),
            timeout: Duration::from_secs(seconds),
            api_version: format!("admission.k8s.io/{version}"),
        })
    }

    /// Calls the webhook `name`, and adds its warnings and audit annotations to the request.
    pub(super) async fn call(
        &self,
        cx: &Context,
        dialer: &Dialer,
        name: &str,
        subject: &Subject<'_>,
        mutates: bool,
    ) -> Result<Verdict, String> {
        let uid = cx.uid();
        let body = dialer
            .post(
                cx,
                &self.target,
                self.review(&uid, subject)?.into(),
                self.timeout,
                MAX_RESPONSE_BYTES,
            )
            .await;
        let body = body.map_err(|why| format!("failed to call webhook: {why}"))?;
        let invalid = |why: String| format!("received invalid webhook response: {why}");
        let review = Tree::parse(body).map_err(|why| invalid(why.to_string()))?;
        let (response, patch) = self.verify(&review, &uid, mutates).map_err(invalid)?;

        let request = subject.review.request;
        for (key, at) in review
            .get(response, "auditAnnotations")
            .into_iter()
            .flat_map(|at| review.fields(at))
        {
            request.annotate(format!("{name}/{key}"), review.str(at).unwrap_or_default());
        }
        strings(&review, response, "warnings")
            .into_iter()
            .filter(|text| !text.is_empty())
            .for_each(|text| request.warn(text));
        if !is_allowed(&review, response) {
            return Ok(Verdict::Denied(denial(name, &review, response)));
        }
        if patch.is_empty() || !mutates {
            return Ok(Verdict::Allowed(None));
        }
        let is_patch = |patch: &Tree| {
            matches!(patch.kind(patch.root()), Kind::Array | Kind::Null)
                && patch
                    .items(patch.root())
                    .all(|at| patch.kind(at) == Kind::Object)
        };
        let patch = Tree::parse(patch.into())
            .ok()
            .filter(is_patch)
            .ok_or_else(|| invalid("response.patch is not a JSON patch".into()))?;
        Ok(Verdict::Allowed(
            (!patch.is_empty(patch.root())).then_some(patch),
        ))
    }

    fn review(&self, uid: &str, subject: &Subject<'_>) -> Result<Vec<u8>, String> {
        let mut review = Tree::object();
        review.set(review.root(), "kind", "AdmissionReview");
        review.set(review.root(), "apiVersion", &*self.api_version);
        let request = review
            .set_json(
                review.root(),
                "request",
                subject.request().to_string().as_bytes(),
            )
            .map_err(|why| why.to_string())?;
        review.set(request, "uid", uid);
        for (field, object) in [("object", &subject.object), ("oldObject", &subject.old)] {
            if let Some(object) = object {
                review.graft(request, field, object, object.root());
            }
        }
        Ok(review.bytes())
    }

    /// Returns the response and the text of its patch.
    fn verify(&self, review: &Tree, uid: &str, mutates: bool) -> Result<(NodeId, Vec<u8>), String> {
        let response = review
            .path(&["response"])
            .filter(|at| review.kind(*at) == Kind::Object)
            .ok_or("webhook response was absent")?;
        let field = |name| review.get(response, name).filter(|at| !review.is_null(*at));
        for (name, kind) in [
            ("allowed", Kind::Bool),
            ("warnings", Kind::Array),
            ("auditAnnotations", Kind::Object),
            ("status", Kind::Object),
        ] {
            if field(name).is_some_and(|at| review.kind(at) != kind) {
                return Err(format!("response.{name} has the wrong type"));
            }
        }
        let patch = field("patch")
            .map_or(Some(Vec::new()), |at| bytes(review, at))
            .ok_or("response.patch is not base64")?;
        // v1beta1 requires none of the rest.
        if self.api_version != V1 {
            return Ok((response, patch));
        }
        for (path, expected) in [
            (&["response", "uid"][..], uid),
            (&["apiVersion"], V1),
            (&["kind"], "AdmissionReview"),
        ] {
            let got = review.text(review.root(), path);
            if got != expected {
                return Err(format!(
                    "expected {}={expected:?}, got {}",
                    path.join("."),
                    go_quote(&got)
                ));
            }
        }
        match (
            review.field_str(response, "patchType").as_deref(),
            patch.is_empty(),
        ) {
            (None, true) => Ok((response, patch)),
            _ if !mutates => {
                Err("validating webhook may not return response.patch or response.patchType".into())
            }
            (Some("JSONPatch"), false) => Ok((response, patch)),
            // The patch of a denial is not used, so its type must not make the call fail open.
            (Some(other), false) if !other.is_empty() && !is_allowed(review, response) => {
                Ok((response, patch))
            }
            _ => {
                Err("response.patch and the response.patchType JSONPatch must come together".into())
            }
        }
    }
}

fn is_allowed(review: &Tree, response: NodeId) -> bool {
    review
        .get(response, "allowed")
        .and_then(|at| review.bool(at))
        == Some(true)
}

/// Reads bytes as Go does: base64, or a list of numbers, which kube-rs sends.
fn bytes(tree: &Tree, at: NodeId) -> Option<Vec<u8>> {
    match tree.kind(at) {
        Kind::Array => tree
            .items(at)
            .map(|at| u8::try_from(tree.i64(at)?).ok())
            .collect(),
        _ => STANDARD
            .decode(tree.str(at)?.replace(['\r', '\n'], ""))
            .ok(),
    }
}

fn denial(name: &str, review: &Tree, response: NodeId) -> Status {
    let text = |at, field: &str| review.text(at, &[field]).into_owned();
    let number = |at, field| {
        review
            .get(at, field)
            .and_then(|at| review.i64(at))
            .unwrap_or(0)
    };
    let [message, reason] =
        ["message", "reason"].map(|field| review.text(response, &["status", field]));
    let cause = match (&*message, &*reason) {
        ("", "") => " without explanation".to_owned(),
        ("", cause) | (cause, _) => format!(": {cause}"),
    };
    let code = review
        .get(response, "status")
        .map(|at| number(at, "code"))
        .filter(|code| (400..600).contains(code));
    let known = REASONS
        .split(' ')
        .find(|known| *known == reason)
        .unwrap_or_default();
    let mut status = Status::new(
        code.unwrap_or(400) as u16,
        known,
        format!(
            "admission webhook {} denied the request{cause}",
            go_quote(name)
        ),
    )
    .with_custom_reason(&reason);
    if let Some(at) = review
        .path_from(response, &["status", "details"])
        .filter(|at| !review.is_null(*at))
    {
        let details = status.details.get_or_insert_default();
        [details.name, details.group, details.kind, details.uid] =
            ["name", "group", "kind", "uid"].map(|field| text(at, field));
        details.retry_after_seconds = number(at, "retryAfterSeconds").try_into().unwrap_or(0);
        details.causes = items(review, at, &["causes"])
            .map(|at| Cause::new(text(at, "reason"), text(at, "message"), text(at, "field")))
            .collect();
    }
    status
}
