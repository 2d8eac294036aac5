//! Tests of the reminder API in virtual time.

use kube::{
    Api,
    api::{ListParams, PostParams},
};
use luthier::{env::Cancel, sim};
use luthier_example_own_api::{Reminder, ReminderSpec, start};
use std::{error::Error, time::Duration};

type TestResult = Result<(), Box<dyn Error + Send + Sync>>;

#[test]
fn reminder_fires_when_due_and_not_before() -> TestResult {
    sim::run(1, async |simulation| {
        let (env, stop) = (simulation.env, Cancel::new());
        let api = start(&env, stop.clone()).await?;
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
        stop.cancel();
        api.stop().await;
        Ok(())
    })
}

#[test]
fn reminder_with_zero_seconds_is_rejected() -> TestResult {
    sim::run(1, async |simulation| {
        let api = start(&simulation.env, Cancel::new()).await?;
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
