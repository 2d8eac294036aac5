//! The search for bugs, on programs that run from their own `main`.

use super::{api_only, is_registered, mock_cloud, start};
use bytes::Bytes;
use http::Request;
use http_body_util::Empty;
use hyper_util::{client::legacy, rt::TokioExecutor};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use luthier::testing::{Disturbance, Identity, Main, Result};
use std::future::pending;

/// Creates a bucket in the cloud, without asking whether it exists, and records that.
#[tokio::main]
async fn create_bucket() -> Result {
    let maps = Api::<ConfigMap>::default_namespaced(Client::try_default().await?);
    if maps.get_opt("done").await?.is_none() {
        let cloud = legacy::Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
        println!("creating the bucket");
        let request = Request::post("http://cloud.test/buckets");
        cloud.request(request.body(Empty::new())?).await?;
        let mut map = ConfigMap::default();
        map.metadata.name = Some("done".into());
        maps.create(&Default::default(), &map).await?;
    }
    pending().await
}

#[test]
fn crash_after_a_call_of_a_mock_is_found_with_the_log_and_replays() {
    let explorer = api_only().explore(async |c| {
        let calls = mock_cloud(&c);
        let op = c.process_main("op", Identity::admin(), Main::new(create_bucket));
        op.restart_on_exit();
        c.settle().await?;
        Ok(calls.lock().unwrap().len())
    });
    let explorer = explorer.with_disturbances([Disturbance::Crash]);
    let exploration = explorer.clone().with_threads(2).try_run().unwrap();
    let [finding] = exploration.findings() else {
        panic!("{exploration}");
    };
    let report = finding.to_string();
    for part in [
        "1 -> 2",
        "op: crash before write 1 (create configmaps default/done)",
        "op: creating the bucket",
    ] {
        assert!(report.contains(part), "no {part:?} in: {report}");
    }

    let replayed = explorer.clone().replay(finding.steps()).try_run().unwrap();
    assert_eq!(replayed.findings()[0].message(), finding.message());

    let step = "op: lose response to create hosts.mocks.luthier.test/proxy #1";
    let lost = explorer.replay([step]).try_run().unwrap();
    let report = format!("{lost}{}", lost.findings()[0].timeline());
    for part in [
        "#1 (POST cloud.test:80/buckets)",
        "op: POST cloud.test:80/buckets: connection reset",
        "op: POST cloud.test:80/buckets: 200",
    ] {
        assert!(report.contains(part), "no {part:?} in: {report}");
    }
}

#[test]
fn correct_controller_with_its_own_main_gives_no_finding_and_uses_all_its_rights() {
    let explorer = api_only().explore(async |c| {
        mock_cloud(&c);
        start(&c, &["a"]).await?.restart_on_exit();
        c.until("a", is_registered).await.map(drop)
    });
    let exploration = explorer.with_max_runs(10).run();
    assert_eq!(exploration.runs(), 10);
    assert_eq!(exploration.unused_rights(), [""; 0]);
}
