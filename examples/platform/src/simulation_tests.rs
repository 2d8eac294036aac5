//! The controller on simulated machines, under crashes, power cuts and partitions.

use crate::{app::App, changes, controller::Controller, deployment::Phase, replica::Replica};
use luthier::{
    env::Rng,
    fleet::{
        Client, Env, Machine, Resources, Work,
        containers::{ContainerConfig, Containers},
        testing::Simulation,
    },
    runtime::{NetworkOwner, Program, Simulated},
};
use luthier_lab::few_or_all;
use std::time::Duration;

const REPLICAS: usize = 3;

fn app(image: &str) -> App {
    let file = format!("{{name: web, replicas: {REPLICAS}, container: {{image: {image}}}}}");
    App::parse(file.as_bytes()).unwrap()
}

fn program(container: &ContainerConfig) -> Program {
    match container.image.as_str() {
        "crashing" => Program::new().with_exit(Duration::from_secs(2), 1),
        _ => Program::new(),
    }
}

/// Starts the rollout that the round's fault interrupts: a good one, and then a bad one.
async fn start_rollout(client: Client<Replica>, round: usize, _: Rng) {
    let [proven, next] = [["first", "second"], ["second", "crashing"]][round];
    changes::apply(&client, app(proven)).await.unwrap();

    let deployments = changes::load(&client).await.unwrap();
    changes::submit(&client, &deployments, &app(next))
        .await
        .unwrap();
}

fn assert_no_replica_goes_before_its_replacement(all: &[Work<Replica>]) {
    if all.iter().any(|replica| replica.spec.version > 1) {
        let kept = all.iter().filter(|replica| !replica.is_deleting).count();
        assert!(kept >= REPLICAS, "{all:#?}");
    }
}

async fn assert_is_rolled_back(client: Client<Replica>) {
    let deployments = changes::load(&client).await.unwrap();
    deployments
        .until(|all| all[0].phase == Phase::Complete)
        .await;
    let web = deployments.get("web").unwrap();
    assert_eq!(web.current.app, app("second"));
    assert!(web.message.contains("exited with 1"), "{}", web.message);

    let mut replicas = client.list().await.unwrap();
    replicas.retain(|replica| !replica.is_deleting);
    assert_eq!(replicas.len(), REPLICAS);
    assert!(replicas.iter().all(|it| it.spec == web.current.replica()));
}

async fn race_for_a_port(client: Client<Replica>, _: usize, _: Rng) {
    let container = "{image: web, ports: [{published: 8080, target: 80}]}";
    let [one, two] = ["one", "two"].map(|name| {
        let file = format!("{{name: {name}, replicas: 0, container: {container}}}");
        App::parse(file.as_bytes()).unwrap()
    });
    let deployments = changes::load(&client).await.unwrap();

    let (first, second) = futures::future::join(
        changes::submit(&client, &deployments, &one),
        changes::submit(&client, &deployments, &two),
    )
    .await;

    assert_ne!(first.is_ok(), second.is_ok());
    let refusal = first.and(second).unwrap_err().to_string();
    assert!(refusal.contains("port 8080"), "{refusal}");
}

#[test]
fn one_of_two_simultaneous_apps_gets_a_port() {
    Simulation::new(race_for_a_port).with_rounds(1).run(0..1);
}

#[test]
fn good_update_completes_and_bad_one_is_rolled_back_under_faults() {
    Simulation::new(start_rollout)
        .with_rounds(2)
        .with_servers(3)
        .with_server(|server| server.with_loop(Controller::new))
        .with_agents(3, Resources::new(1_000, 1 << 30))
        .with_driver(|env: &Env| {
            // The runtime and its containers outlive an agent's process.
            let runtime = Simulated::new(env.clone())
                .with_network(NetworkOwner::Host)
                .with_programs(program);
            move |_: &Machine| Containers::new(runtime.clone())
        })
        .with_invariant(assert_no_replica_goes_before_its_replacement)
        .with_check(assert_is_rolled_back)
        .run(few_or_all(0..1, 0..20));
}
