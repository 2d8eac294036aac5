//! Rights that the search grants to processes, without a change to the cluster's roles.

use super::Interceptor;
use crate::{Result, explore::rights, requests::Call};
use http::{Request, Response, StatusCode};
use kube::{Client, client::Body};
use serde_json::Value;

impl Interceptor {
    /// Sends a request of `process`. If RBAC refuses a right that this run grants, it sends the
    /// request again as an administrator.
    pub(crate) async fn send_for_process(
        &self,
        process: &str,
        call: &Call,
        client: Client,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let Some(withheld) = &self.withheld_rights else {
            return Ok(client.send(request).await?);
        };
        let (parts, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        let first = Request::from_parts(parts.clone(), body.clone().into());
        let response = client.send(first).await?;
        if response.status() != StatusCode::FORBIDDEN {
            return Ok(response);
        }

        let (head, refusal) = response.into_parts();
        let refusal = refusal.collect_bytes().await?;
        let status: Value = serde_json::from_slice(&refusal).unwrap_or_default();
        let message = status["message"].as_str().unwrap_or_default();
        let right = rights::from_refusal(process, &call.info, message);
        if right.is_none_or(|right| withheld.contains(&right.name)) {
            return Ok(Response::from_parts(head, refusal.into()));
        }
        Ok(self
            .client
            .send(Request::from_parts(parts, body.into()))
            .await?)
    }
}
