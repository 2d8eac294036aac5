use k8s_openapi::api::core::v1::ConfigMap;
use luthier::operator::{Controller, Env, Next, Operator, Parts};
use luthier::operator::{ReconcileResult, Writer, shutdown_signal};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::Arc;

#[derive(kube::CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Site")]
#[kube(namespaced, status = "SiteStatus")]
struct SiteSpec {
    text: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
struct SiteStatus {
    published: bool,
}

async fn publish(site: Arc<Site>, writer: Writer) -> ReconcileResult {
    let page = json!({ "data": { "page": site.spec.text } });
    writer.apply_owned::<ConfigMap>(&*site, page).await?;
    writer.apply_status(&*site, SiteStatus { published: true }).await?;
    Ok(Next::Done)
}

fn sites(parts: &Parts) -> Controller<Site> {
    Controller::new("sites", parts, &parts.informers.all(), publish)
        .owns(&parts.informers.all::<ConfigMap>())
        .skips_repeated_applies()
}

fn operator(env: Env, client: kube::Client) -> Operator {
    Operator::new(env, client).with_crd::<Site>().with_loop(sites)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = kube::Client::try_default().await?;
    operator(Env::real(), client).run_until(shutdown_signal()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier::operator::testing::{Identity, Result, TestCluster};

    pub(super) async fn publish_shop(c: TestCluster) -> Result {
        c.install::<Site>().await?;
        let program = |env, client| operator(env, client).run();
        let _op = c.process_with_env("op", Identity::admin(), program);

        c.apply_object(&Site::new("shop", SiteSpec { text: "open".into() })).await?;
        c.until("shop", |site: &Site| site.status.is_some()).await?;
        let map = c.api::<ConfigMap>().get("shop").await?;
        assert_eq!(map.data.unwrap()["page"], "open");
        c.settle().await
    }

    #[test]
    fn site_is_published_although_requests_fail() {
        TestCluster::builder().api_only().run(1, async |c| {
            c.faults().on("patch", "configmaps").fail(500).times(3);
            publish_shop(c.clone()).await?;
            for request in c.requests().iter().filter(|r| r.name == "shop") {
                println!("{request}");
            }
            Ok(())
        });
    }

    #[test]
    fn site_is_published_after_a_crash_at_any_write() {
        for point in TestCluster::builder().api_only().each_crash_point(publish_shop) {
            println!("survived a crash {point}");
        }
    }
}
