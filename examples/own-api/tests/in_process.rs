//! Tests of the reminder API in virtual time, and on a port.

use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Config,
    api::{ListParams, PostParams},
};
use luthier::cluster::{ControlPlane, Env, testing};
use luthier_example_own_api::{Reminder, ReminderSpec, start};
use std::{error::Error, time::Duration};

type TestResult = Result<(), Box<dyn Error + Send + Sync>>;

#[test]
fn reminder_fires_when_due_and_not_before() -> TestResult {
    testing::run(1, async |simulation| {
        let env = simulation.env;
        let api = start(&env, ControlPlane::builder(env.clone())).await?;
        let reminders = Api::<Reminder>::all(api.admin());
        for (name, minutes) in [("soon", 10), ("later", 50)] {
            let (text, seconds) = (name.to_owned(), minutes * 60);
            let reminder = Reminder::new(name, ReminderSpec { text, seconds });
            reminders.create(&PostParams::default(), &reminder).await?;
        }
        for (wait, rung) in [(9, 0), (2, 1), (38, 1), (2, 2)] {
            env.sleep(Duration::from_secs(wait * 60)).await;
            let all = reminders.list(&ListParams::default()).await?;
            assert_eq!(all.iter().filter(|r| r.status.is_some()).count(), rung);
        }
        let mut rung = reminders.get("soon").await?;
        rung.spec.seconds += 1;
        let changed = reminders
            .replace("soon", &PostParams::default(), &rung)
            .await;
        let message = changed.expect_err("admission should deny it").to_string();
        assert!(message.contains("has rung"), "{message}");
        api.stop().await;
        Ok(())
    })
}

#[test]
fn reminder_with_zero_seconds_is_rejected() -> TestResult {
    testing::run(1, async |simulation| {
        let env = simulation.env;
        let api = start(&env, ControlPlane::builder(env.clone())).await?;
        let spec = ReminderSpec {
            text: "yesterday".into(),
            seconds: 0,
        };
        let reminders = Api::<Reminder>::all(api.admin());
        let result = reminders
            .create(&PostParams::default(), &Reminder::new("late", spec))
            .await;
        let message = result
            .expect_err("a delay of 0 violates the schema")
            .to_string();
        assert!(message.contains("spec.seconds"), "{message}");
        Ok(())
    })
}

#[tokio::test]
async fn api_on_a_port_serves_reminders_and_no_pods() -> TestResult {
    let env = Env::real();
    let builder = ControlPlane::builder(env.clone()).listen("127.0.0.1:0");
    let api = start(&env, builder).await?;
    let kubeconfig = luthier::cluster::parse_kubeconfig(api.kubeconfig().ok_or("no kubeconfig")?)?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await?;
    config.proxy_url = None; // kube takes one from the environment
    let (client, all) = (
        luthier::cluster::connect(&env, config)?,
        ListParams::default(),
    );
    let reminders = Api::<Reminder>::all(client.clone()).list(&all).await?;
    assert!(reminders.items.is_empty());
    let pods = Api::<Pod>::all(client).list(&all).await;
    assert!(matches!(pods, Err(kube::Error::Api(status)) if status.code == 404));
    api.stop().await;
    Ok(())
}
