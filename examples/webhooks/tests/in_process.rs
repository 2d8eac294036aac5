//! The operator and its webhooks in virtual time, without a socket or a certificate.

use luthier::operator::testing::TestCluster;
use luthier_example_webhooks::{run, timers, webhooks};

fn timer(minutes: u32) -> String {
    format!(
        "{{apiVersion: example.com/v1, kind: Timer, metadata: {{name: tea}}, spec: {{minutes: {minutes}}}}}"
    )
}

#[test]
fn timers_are_validated_converted_and_reconciled() {
    TestCluster::builder().api_only().run(1, async |c| {
        c.apply("timers.yaml").await?;
        let error = c.apply_yaml(&timer(3)).await.unwrap_err().to_string();
        assert!(error.contains("timers.default.svc"), "{error}");

        c.services()
            .insert_service("default", "timers", tower::service_fn(webhooks));
        c.process("operator", c.service_account("default", "timers"), run);
        c.apply_yaml(&timer(3)).await?;
        let error = c.apply_yaml(&timer(61)).await.unwrap_err().to_string();
        assert!(error.contains("at most an hour"), "{error}");

        let v1 = timers(c.client(), "v1");
        c.eventually("the timer is armed", async || {
            Ok(v1.get("tea").await?.data["status"]["armed"] == 180)
        })
        .await?;
        assert_eq!(v1.get("tea").await?.data["spec"]["minutes"], 3);
        Ok(())
    });
}
