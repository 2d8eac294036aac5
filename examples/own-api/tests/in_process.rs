//! Tests of the reminder API in virtual time, on a port, and in the web application.

use futures::TryStreamExt;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{
    Api, Config,
    api::{ListParams, PostParams, WatchEvent, WatchParams},
};
use luthier::{
    cluster::{ControlPlane, Env, api::extend::Credentials, connect, testing},
    env::Cancel,
};
use luthier_example_own_api::{Reminder, ReminderSpec, Users, serve, start};
use std::{error::Error, pin::pin, time::Duration};
use tokio::net::TcpListener;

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

fn status<T>(result: kube::Result<T>) -> Option<u16> {
    match result {
        Err(kube::Error::Api(status)) => Some(status.code),
        _ => None,
    }
}

#[tokio::test]
async fn web_application_serves_each_user_by_its_role_and_ends_watches_at_shutdown() -> TestResult {
    let env = Env::real();
    let users: Users = "ann-token ann reminder-users\n\nbob-token bob\n".parse()?;
    let identify = move |credentials: &Credentials| users.identify(credentials);
    let builder = ControlPlane::builder(env.clone());
    let server = start(
        &env,
        builder.with_api(|api| api.add_authenticator(identify)),
    )
    .await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let config = Config::new(format!("http://{}", listener.local_addr()?).parse()?);
    let client = |token: Option<&str>| {
        let mut config = config.clone();
        config.auth_info.token = token.map(Into::into);
        connect(&env, config)
    };
    let shutdown = Cancel::new();

    let requests = async {
        let all = ListParams::default();
        for (token, code) in [(None, 403), (Some("wrong"), 401), (Some("bob-token"), 403)] {
            let listed = Api::<Reminder>::all(client(token)?).list(&all).await;
            assert_eq!(status(listed), Some(code), "{token:?}");
        }
        let ann = client(Some("ann-token"))?;
        let secrets = Api::<Secret>::all(ann.clone()).list(&all).await;
        assert_eq!(status(secrets), Some(403));
        let page = ann.request_text(hyper::Request::get("/").body(vec![])?);
        assert!(page.await?.starts_with("Reminders are at"));

        let reminders = Api::<Reminder>::all(ann);
        let params = WatchParams::default().disable_bookmarks();
        let mut events = pin!(reminders.watch(&params, "0").await?);
        let spec = ReminderSpec {
            text: "the tea is ready".into(),
            seconds: 3600,
        };
        let tea = Reminder::new("tea", spec);
        reminders.create(&PostParams::default(), &tea).await?;
        let event = events.try_next().await?;
        assert!(matches!(event, Some(WatchEvent::Added(_))), "{event:?}");

        shutdown.cancel();
        let rest = events.try_collect::<Vec<_>>();
        env.timeout(Duration::from_secs(60), rest).await??;
        TestResult::Ok(())
    };
    let serving = async { Ok(serve(&server, listener, shutdown.cancelled()).await?) };
    tokio::try_join!(serving, requests)?;

    server.stop().await;
    Ok(())
}

#[test]
fn line_without_a_name_or_with_a_repeated_token_is_rejected() {
    for text in ["token ann\nother", "token ann\ntoken bob"] {
        let error = text.parse::<Users>().unwrap_err();
        assert!(error.to_string().starts_with("line 2 "), "{error}");
    }
}
