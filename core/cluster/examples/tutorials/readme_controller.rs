use k8s_openapi::api::core::v1::{ConfigMap, ServiceAccount};
use luthier::operator::testing::{Identity, TestCluster};
use luthier::operator::{Controller, Next, Operator, Parts, ReconcileResult, Writer};
use std::sync::Arc;

async fn greet(account: Arc<ServiceAccount>, writer: Writer) -> ReconcileResult {
    let map = serde_json::json!({ "data": { "hello": account.metadata.name } });
    writer.apply_owned::<ConfigMap>(&*account, map).await?;
    Ok(Next::Done)
}

fn greeter(parts: &Parts) -> Controller<ServiceAccount> {
    Controller::new("greet", parts, &parts.informers.all(), greet)
        .owns(&parts.informers.all::<ConfigMap>())
}

fn main() {
    TestCluster::builder().api_only().run(1, async |c| {
        let _op = c.process_with_env("greeter", Identity::admin(), |env, client| {
            Operator::new(env, client).with_loop(greeter).run()
        });
        c.faults().on("patch", "configmaps").named("ann").fail(500).times(2);
        c.apply_yaml("{ apiVersion: v1, kind: ServiceAccount, metadata: { name: ann } }").await?;
        c.settle().await?;
        for request in c.requests().iter().filter(|r| r.verb == "patch" && r.name == "ann") {
            println!("{request}");
        }
        Ok(())
    });
}
