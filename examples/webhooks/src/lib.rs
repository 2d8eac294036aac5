//! A kube-rs operator with a validating webhook and a conversion webhook. It uses nothing of
//! Luthier.
//!
//! A Timer has `minutes` in v1 and `seconds` in v2, and lasts at most an hour. `timers.yaml`
//! installs it. `main.rs` runs this code in a pod, and `tests/in_process.rs` in a `TestCluster`.

use bytes::Bytes;
use futures::StreamExt;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch},
    core::{
        admission::{AdmissionRequest, AdmissionResponse, AdmissionReview},
        conversion::{ConversionRequest, ConversionResponse},
    },
    runtime::{WatchStreamExt, watcher},
};
use serde_json::json;
use std::pin::pin;

/// Any error.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

const MAX_SECONDS: i64 = 3600;

/// Returns the API of Timers in one version.
pub fn timers(client: Client, version: &str) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("example.com", version, "Timer");
    Api::all_with(client, &ApiResource::from_gvk(&kind))
}

/// Reports each Timer's duration in its status.
///
/// # Errors
/// If a status cannot be written.
pub async fn run(client: Client) -> Result<(), Error> {
    let api = timers(client, "v2");
    let mut changes = pin!(
        watcher(api.clone(), Default::default())
            .default_backoff()
            .applied_objects()
    );
    while let Some(change) = changes.next().await {
        // The watcher retries after an error.
        let Ok(timer) = change else { continue };
        let status = Patch::Merge(json!({"status": {"armed": timer.data["spec"]["seconds"]}}));
        match api
            .patch_status(&timer.name_any(), &Default::default(), &status)
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            done => drop(done?),
        }
    }
    Ok(())
}

/// Serves `/validate` and `/convert`.
///
/// # Errors
/// If the path is unknown, or the body is no review.
pub async fn webhooks<B>(request: Request<B>) -> Result<Response<Full<Bytes>>, Error>
where
    B: hyper::body::Body<Error: Into<Error>>,
{
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(Into::into)?.to_bytes();
    let review = match head.uri.path() {
        "/validate" => validate(&body)?,
        "/convert" => convert(&body)?,
        other => return Err(format!("no webhook at {other}").into()),
    };
    Ok(Response::builder()
        .header("content-type", "application/json")
        .body(review.into())?)
}

fn validate(body: &[u8]) -> Result<Vec<u8>, Error> {
    let review: AdmissionReview<DynamicObject> = serde_json::from_slice(body)?;
    let request: AdmissionRequest<_> = review.try_into()?;
    let mut response = AdmissionResponse::from(&request);
    // The rule names v2, so the API server converts a Timer of v1 first.
    if request
        .object
        .and_then(|timer| timer.data["spec"]["seconds"].as_i64())
        > Some(MAX_SECONDS)
    {
        response = response.deny("a timer lasts at most an hour");
    }
    Ok(serde_json::to_vec(&response.into_review())?)
}

fn convert(body: &[u8]) -> Result<Vec<u8>, Error> {
    let mut request = ConversionRequest::from_review(serde_json::from_slice(body)?)?;
    let mut timers = std::mem::take(&mut request.objects);
    for timer in &mut timers {
        let number = |name| timer["spec"][name].as_i64().unwrap_or(0);
        timer["spec"] = match &*request.desired_api_version {
            "example.com/v1" => json!({"minutes": number("seconds") / 60}),
            _ => json!({"seconds": number("minutes").saturating_mul(60)}),
        };
        timer["apiVersion"] = request.desired_api_version.clone().into();
    }
    let response = ConversionResponse::for_request(request).success(timers);
    Ok(serde_json::to_vec(&response.into_review())?)
}
