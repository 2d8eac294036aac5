//! One round of churn: a namespace and a CRD with new names, pods, and streams that are dropped.

use crate::{
    Outcome,
    api::{call, open},
    objects::STEP_TIMEOUT,
};
use http::StatusCode;
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, api::AttachParams};
use luthier::env::Env;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::AsyncReadExt;

pub(super) const IMAGE: &str = "lab.test/churn:1";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const POD: &str = "logger";
const CUSTOM_OBJECTS: usize = 3;
const JOB_COMPLETIONS: usize = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct Round<'a> {
    env: &'a Env,
    client: &'a Client,
    namespace: String,
    /// The API group of the CRD.
    group: String,
}

/// Runs a round, and waits until its objects are gone.
pub(super) async fn run(env: &Env, client: &Client, number: usize) -> Outcome {
    let round = Round {
        env,
        client,
        namespace: format!("churn-{number}"),
        group: format!("churn-{number}.example.test"),
    };
    round
        .step("the namespace", round.create_namespace())
        .await?;
    round.step("the CRD", round.create_custom_objects()).await?;
    round.step("the pods", round.run_pods()).await?;
    round.step("the streams", round.drop_streams()).await?;
    round.step("the deletion", round.delete()).await
}

impl Round<'_> {
    async fn step(&self, name: &str, work: impl Future<Output = Outcome>) -> Outcome {
        let result = self.env.timeout(STEP_TIMEOUT, work).await;
        result.map_err(|_| format!("still waiting for {name} after {STEP_TIMEOUT:?}"))?
    }

    async fn create_namespace(&self) -> Outcome {
        let namespace = json!({ "metadata": { "name": self.namespace } });
        self.create("/api/v1/namespaces", namespace).await?;
        self.until(&self.core("serviceaccounts/default"), Value::is_object)
            .await?;

        let map = json!({ "metadata": { "name": "map" }, "data": { "a": "x".repeat(4000) } });
        self.create(&self.core("configmaps"), map).await?;
        let spec = json!({ "selector": { "app": POD }, "ports": [{ "port": 80 }] });
        let service = json!({ "metadata": { "name": POD }, "spec": spec });
        self.create(&self.core("services"), service).await
    }

    async fn create_custom_objects(&self) -> Outcome {
        let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
        let definition = json!({
            "metadata": { "name": format!("things.{}", self.group) },
            "spec": {
                "group": self.group,
                "scope": "Namespaced",
                "names": { "plural": "things", "kind": "Thing" },
                "versions": [{
                    "name": "v1", "served": true, "storage": true,
                    "schema": { "openAPIV3Schema": schema },
                }],
            },
        });
        self.create(DEFINITIONS, definition).await?;
        self.until(&self.things(), Value::is_object).await?;

        for index in 0..CUSTOM_OBJECTS {
            let thing = json!({
                "apiVersion": format!("{}/v1", self.group),
                "kind": "Thing",
                "metadata": { "name": format!("thing-{index}") },
                "spec": { "a": "y".repeat(1000) },
            });
            self.create(&self.things(), thing).await?;
        }
        Ok(())
    }

    /// Starts a pod that keeps logging, and runs a Job to its end.
    async fn run_pods(&self) -> Outcome {
        let pod = json!({
            "metadata": { "name": POD, "labels": { "app": POD } },
            "spec": pod_spec("while echo line; do sleep 1; done"),
        });
        self.create(&self.core("pods"), pod).await?;

        let jobs = format!("/apis/batch/v1/namespaces/{}/jobs", self.namespace);
        let template = json!({ "spec": pod_spec("echo done") });
        let spec = json!({ "completions": JOB_COMPLETIONS, "template": template });
        let job = json!({ "metadata": { "name": "job" }, "spec": spec });
        self.create(&jobs, job).await?;

        let has_succeeded = |job: &Value| job["status"]["succeeded"] == JOB_COMPLETIONS;
        self.until(&format!("{jobs}/job"), has_succeeded).await?;
        let is_running = |pod: &Value| pod["status"]["phase"] == "Running";
        self.until(&self.core(&format!("pods/{POD}")), is_running)
            .await
    }

    /// Opens each kind of stream, and drops it after its first bytes without ending it.
    async fn drop_streams(&self) -> Outcome {
        for path in [
            "/api/v1/pods?watch=true".to_owned(),
            format!("{}?watch=true", self.things()),
            self.core(&format!("pods/{POD}/log?follow=true")),
        ] {
            let mut body = open(self.client, "GET", &path, String::new()).await?;
            body.frame()
                .await
                .ok_or(format!("{path} ended at once"))??;
        }

        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let command = ["sh", "-c", "echo started; exec cat"];
        let streams = AttachParams::default().stdin(true);
        let mut process = pods.exec(POD, command, &streams).await?;
        process
            .stdout()
            .ok_or("exec has no output")?
            .read_u8()
            .await?;
        Ok(())
    }

    async fn delete(&self) -> Outcome {
        let paths = [
            format!("/api/v1/namespaces/{}", self.namespace),
            format!("{DEFINITIONS}/things.{}", self.group),
        ];
        for path in &paths {
            call(self.client, "DELETE", path, String::new()).await?;
        }
        for path in &paths {
            self.until(path, Value::is_null).await?;
        }
        Ok(())
    }

    async fn create(&self, path: &str, object: Value) -> Outcome {
        call(self.client, "POST", path, object.to_string())
            .await
            .map(drop)
    }

    /// Reads an object until `holds` returns true. A missing object is null.
    async fn until(&self, path: &str, holds: impl Fn(&Value) -> bool) -> Outcome {
        loop {
            let request = http::Request::get(path).body(vec![])?;
            let object = match self.client.request(request).await {
                Err(kube::Error::Api(status)) if status.code == StatusCode::NOT_FOUND => {
                    Value::Null
                }
                result => result?,
            };
            if holds(&object) {
                return Ok(());
            }
            self.env.sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a path of the core group in the namespace.
    fn core(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    fn things(&self) -> String {
        format!(
            "/apis/{}/v1/namespaces/{}/things",
            self.group, self.namespace
        )
    }
}

fn pod_spec(script: &str) -> Value {
    json!({
        "containers": [{
            "name": "main", "image": IMAGE, "imagePullPolicy": "Never",
            "command": ["sh", "-c", script],
        }],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
    })
}
