//! Untyped requests to the API with one user's credentials.

use crate::error::{Error, Result};
use bytes::Bytes;
use http::{Method, Request, header};
use kube::{Client, client::Body};
use luthier_env::Env;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const JSON: &str = "application/json";
const USER_AGENT: &str = "luthier-console";

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) env: Env,
    pub(crate) client: Client,
}

impl Api {
    pub(crate) async fn get(&self, url: &str) -> Result<Value> {
        parse(&self.read(url, JSON).await?)
    }

    pub(crate) async fn read(&self, url: &str, accept: &str) -> Result<Bytes> {
        self.collect(self.open(url, accept).await?).await
    }

    /// Starts a `GET` whose body has no time limit.
    pub(crate) async fn open(&self, url: &str, accept: &str) -> Result<Body> {
        let request = Request::get(url).header(header::ACCEPT, accept);
        Ok(self.send(request, Vec::new()).await?.into_body())
    }

    pub(crate) async fn post(&self, url: &str, body: &Value) -> Result<Value> {
        Ok(self.write(Method::POST, url, JSON, body).await?.0)
    }

    pub(crate) async fn patch(&self, url: &str, patch: &Value) -> Result {
        let media = "application/merge-patch+json";
        self.write(Method::PATCH, url, media, patch).await.map(drop)
    }

    /// Returns the response and its warnings.
    pub(crate) async fn write(
        &self,
        method: Method,
        url: &str,
        media: &str,
        body: &Value,
    ) -> Result<(Value, Vec<String>)> {
        let request = Request::builder().method(method).uri(url);
        let request = request
            .header(header::CONTENT_TYPE, media)
            .header(header::ACCEPT, JSON);
        let response = self.send(request, body.to_string().into_bytes()).await?;
        let mut warnings = Vec::new();
        for line in response.headers().get_all(header::WARNING) {
            let line = String::from_utf8_lossy(line.as_bytes());
            let unquoted = serde_json::from_str(line.trim_start_matches("299 - "));
            warnings.push(unquoted.unwrap_or_else(|_| line.to_string()));
        }
        Ok((parse(&self.collect(response.into_body()).await?)?, warnings))
    }

    /// Returns the name of the user. Fails with 401 if the API sees none.
    pub(crate) async fn user(&self) -> Result<String> {
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let kind = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview" });
        let rejected = || Error::new(401, "The API does not accept these credentials.");
        match self.post(path, &kind).await {
            Ok(review) => match review.text("/status/userInfo/username") {
                "" | "system:anonymous" => Err(rejected()),
                name => Ok(name.to_owned()),
            },
            Err(error) if matches!(error.code, 401 | 403) => Err(rejected()),
            Err(error) => Err(error),
        }
    }

    async fn send(
        &self,
        request: http::request::Builder,
        body: Vec<u8>,
    ) -> Result<http::Response<Body>> {
        let request = request
            .header(header::USER_AGENT, USER_AGENT)
            .body(Body::from(body));
        let request = request.map_err(|error| Error::invalid(error.to_string()))?;
        let response = self.env.timeout(REQUEST_TIMEOUT, self.client.send(request));
        let response = response.await.map_err(timed_out)??;
        if response.status().is_success() {
            return Ok(response);
        }
        let code = response.status().as_u16();
        let body = self.collect(response.into_body()).await?;
        let status: Value = parse(&body).unwrap_or_default();
        Err(match status.text("/message") {
            "" => Error::new(code, String::from_utf8_lossy(&body).trim()),
            message => Error::new(code, message),
        })
    }

    async fn collect(&self, body: Body) -> Result<Bytes> {
        let bytes = self.env.timeout(REQUEST_TIMEOUT, body.collect_bytes());
        Ok(bytes.await.map_err(timed_out)??)
    }
}

pub(crate) fn timed_out(_: luthier_env::Elapsed) -> Error {
    Error::new(
        504,
        format!("the API did not respond within {REQUEST_TIMEOUT:?}"),
    )
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let parsed = serde_json::from_slice(body);
    parsed.map_err(|error| Error::new(502, format!("cannot decode the API's response: {error}")))
}

/// Access by JSON pointer, in which an absent field reads as empty.
pub(crate) trait Fields {
    fn text(&self, pointer: &str) -> &str;
    fn items(&self, pointer: &str) -> &[Value];
}

impl Fields for Value {
    fn text(&self, pointer: &str) -> &str {
        self.pointer(pointer).and_then(Value::as_str).unwrap_or("")
    }

    fn items(&self, pointer: &str) -> &[Value] {
        self.pointer(pointer)
            .and_then(Value::as_array)
            .map_or(&[], Vec::as_slice)
    }
}
