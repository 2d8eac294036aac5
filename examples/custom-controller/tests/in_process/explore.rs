//! A search for bugs in both controllers, which must find none.

use kube::api::Patch;
use luthier::operator::testing::{Builder, Explorer, Identity, TestCluster};
use luthier_example_controller::{WebApp, operator, plain};
use serde_json::json;

#[derive(Clone, Copy)]
enum Controller {
    Kit,
    Plain,
}

#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Scaled,
    Deleted,
}

fn explorer(cluster: Builder, controller: Controller, ending: Ending) -> Explorer {
    cluster.explore(async move |c| {
        c.install::<WebApp>().await?;
        match controller {
            Controller::Kit => c.process_with_env("op", Identity::admin(), |env, client| {
                operator(env, client).run()
            }),
            Controller::Plain => c.process("op", Identity::admin(), |client| {
                plain::run(client, std::future::pending())
            }),
        };
        c.apply("web-app.yaml").await?;
        c.until("shop", |app: &WebApp| app.status.is_some()).await?;

        let apps = c.api::<WebApp>();
        let scale = Patch::Merge(json!({ "spec": { "replicas": 1 } }));
        apps.patch("shop", &Default::default(), &scale).await?;
        if ending == Ending::Deleted {
            apps.delete("shop", &Default::default()).await?;
            c.until_gone::<WebApp>("shop").await?;
        }
        c.settle().await
    })
}

/// Searches far enough for each kind of disturbance that applies to take effect, or in a full run
/// to the end.
fn search_each_kind(explorer: luthier::testing::Explorer) {
    let report = explorer
        .with_max_runs(luthier_lab::few_or_all(20, 2000))
        .run();
    println!("{report}");
    let mut kinds = report
        .coverage()
        .iter()
        .filter(|it| it.runs + it.left_out > 0);
    assert!(kinds.all(|it| it.effective > 0));
}

#[test]
fn short_search_finds_nothing_in_either_controller() {
    for controller in [Controller::Kit, Controller::Plain] {
        let cluster = TestCluster::builder().api_only();
        let explorer = explorer(cluster, controller, Ending::Scaled);
        assert_eq!(explorer.with_max_runs(6).run().runs(), 6);
    }
}

#[test]
fn search_with_a_node_finds_nothing_in_either_controller() {
    for controller in [Controller::Kit, Controller::Plain] {
        for ending in [Ending::Scaled, Ending::Deleted] {
            let explorer = explorer(TestCluster::builder(), controller, ending);
            search_each_kind(explorer);
        }
    }
}

/// The steps of `scenario/`. `cargo xtask bench explore` measures this test, and reads its report.
#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn search_of_the_built_program_finds_nothing() {
    use k8s_openapi::api::core::v1::ConfigMap;
    use luthier::testing::Main;

    let explorer = TestCluster::builder().explore(async |c| {
        c.install::<WebApp>().await?;
        c.apply("operator.yaml").await?;
        let program = Main::executable(env!("CARGO_BIN_EXE_luthier-example-controller"));
        let account = c.service_account("web-apps", "web-apps");
        c.process_main("operator", account, program)
            .restart_on_exit();

        c.apply("scenario/00-create.yaml").await?;
        let is_serving = |app: &WebApp| app.status.as_ref().is_some_and(|it| it.serving == 2);
        c.until("shop", is_serving).await?;

        c.api::<WebApp>()
            .delete("shop", &Default::default())
            .await?;
        c.until_gone::<WebApp>("shop").await?;
        c.until_gone::<ConfigMap>("kube-public/default.shop").await
    });
    search_each_kind(explorer);
}
