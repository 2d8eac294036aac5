//! Tests both controllers against an in-process cluster with a simulated node, in virtual time.

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
    runtime::{conditions::is_deleted, wait::await_condition},
};
use luthier::{
    ControlPlane,
    core::{Options, Runner},
    env::{Cancel, Env},
    kube::Informers,
    runtime::Simulated,
    sim,
};
use luthier_example_controller::{WebApp, WebAppSpec, WebApps, define, plain};
use serde_json::json;
use std::{error::Error, time::Duration};

type TestResult = Result<(), Box<dyn Error + Send + Sync>>;

#[test]
fn control_loop_reconciles_web_app() -> TestResult {
    check_controller(async |env, client, stop| {
        let mut runner = Runner::new(env.clone());
        runner.add(
            WebApps::new(&Informers::new(env, client)),
            Options::default(),
        );
        drop(runner.run(stop).await);
    })
}

#[test]
fn kube_rs_controller_reconciles_web_app() -> TestResult {
    check_controller(async |_, client, stop| plain::run(client, stop.cancelled()).await)
}

/// Checks that a controller creates, scales and deletes the pods of a `WebApp`.
fn check_controller<F: Future<Output = ()> + Send + 'static>(
    controller: impl FnOnce(Env, Client, Cancel) -> F + Send,
) -> TestResult {
    sim::run(1, async |simulation| {
        let env = simulation.env;
        let cluster = ControlPlane::builder(env.clone()).start().await?;
        let runtime = Simulated::new(env.clone());
        let node = cluster.worker("node-1", runtime).start().await?;
        let (client, stop) = (cluster.admin(), Cancel::new());
        define(&client).await?;
        let running = env.spawn(
            "controller",
            controller(env.clone(), client.clone(), stop.clone()),
        );

        let apps = Api::<WebApp>::namespaced(client.clone(), "default");
        let spec = WebAppSpec {
            image: "shop:1".into(),
            command: vec![],
            replicas: 2,
        };
        let shop = WebApp::new("shop", spec);
        apps.create(&PostParams::default(), &shop).await?;
        wait_until_serving(&env, &apps, 2).await?;

        let scale_up = Patch::Merge(json!({ "spec": { "replicas": 3 } }));
        apps.patch("shop", &PatchParams::default(), &scale_up)
            .await?;
        wait_until_serving(&env, &apps, 3).await?;

        let pods = Api::<Pod>::namespaced(client, "default");
        let serving = pods.list(&ListParams::default()).await?;
        assert_eq!(serving.iter().filter(|p| is_ready(p)).count(), 3);
        apps.delete("shop", &DeleteParams::default()).await?;
        for pod in serving {
            let (name, uid) = (pod.name_any(), pod.uid().unwrap_or_default());
            let gone = await_condition(pods.clone(), &name, is_deleted(&uid));
            env.timeout(TIMEOUT, gone).await??;
        }

        stop.cancel();
        running.await?;
        drop(node.stop().await);
        cluster.stop().await;
        Ok(())
    })
}

/// The virtual time allowed for each step.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn wait_until_serving(env: &Env, apps: &Api<WebApp>, count: i32) -> TestResult {
    let serving = move |app: Option<&WebApp>| {
        let status = app.and_then(|a| a.status.as_ref());
        status.is_some_and(|s| s.serving == count)
    };
    let done = env.timeout(TIMEOUT, await_condition(apps.clone(), "shop", serving));
    done.await??;
    Ok(())
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_ref());
    let mut all = conditions.into_iter().flatten();
    all.any(|c| c.type_ == "Ready" && c.status == "True")
}
