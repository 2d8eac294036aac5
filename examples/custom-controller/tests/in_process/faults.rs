//! The controller under API faults and a crash.

use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use luthier::operator::testing::{Identity, TestCluster, secs};
use luthier_example_controller::{WebApp, WebAppStatus, operator};

#[test]
fn web_app_is_served_and_cleaned_up_despite_faults() {
    TestCluster::builder().run(1, async |c| {
        c.install::<WebApp>().await?;
        c.faults().on("patch", "webapps/status").fail(500).times(3);
        c.faults().on("delete", "configmaps").fail(503).times(2);
        let run = |env, client| operator(env, client).run();
        let op = c.process_with_env("op", Identity::admin(), run);
        op.crash_after_write(3);
        c.apply("web-app.yaml").await?;
        let serving = |app: &WebApp| app.status == Some(WebAppStatus { serving: 3 });
        c.until("shop", serving).await?;
        let listing = "kube-public/default.shop";
        c.until::<ConfigMap>(listing, |_| true).await?;
        c.settle().await?;
        c.assert_no_writes(&op, secs(60)).await?;

        let apps = c.api::<WebApp>();
        apps.delete("shop", &Default::default()).await?;
        c.until_gone::<Deployment>("shop").await?;
        c.until_gone::<ConfigMap>(listing).await
    });
}
