//! The metrics of servers.

use super::{site::SECOND, *};

#[track_caller]
fn assert_samples(text: &str, samples: &[&str]) {
    for sample in samples {
        assert!(
            text.contains(&format!("\nluthier_fleet_{sample}\n")),
            "{sample} is not in:\n{text}"
        );
    }
}

#[test]
fn every_server_counts_the_work_and_its_own_requests() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        for name in ["web", "batch", "deleted"] {
            world.run(name, &job(name)).await;
        }
        let unplaced = Job {
            place: Some("nowhere".to_owned()),
            ..job("web")
        };
        world.client.create("unplaced", &unplaced).await.unwrap();
        world.client.create("web", &unplaced).await.unwrap_err();
        world.client.delete("deleted").await.unwrap();
        let second = Server::builder::<Job>(&world.machines.boot("second"), "10.0.0.2:7000");
        let second = second
            .with_join(FIRST, &world.server.token(Role::Server))
            .start()
            .await
            .unwrap();
        world.sim.env.sleep(20 * SECOND).await;

        let token = world
            .server
            .issue_token(Role::Reader, MINUTE)
            .await
            .unwrap();
        let reader = Client::<Job>::new(&world.laptop, FIRST, &token).unwrap();
        assert_fails(
            reader.open("web", 0.into()).await,
            ErrorKind::Denied,
            "Reader",
        );
        let first = reader.metrics().await.unwrap();
        for text in [&first, &second.metrics()] {
            assert_samples(
                text,
                &[
                    r#"works{state="pending"} 1"#,
                    r#"works{state="starting"} 0"#,
                    r#"works{state="running"} 1"#,
                    r#"works{state="failed"} 1"#,
                    r#"works{state="deleting"} 0"#,
                    r#"agents{state="active"} 1"#,
                    "backlog 1",
                    "streams 0",
                ],
            );
        }
        assert_samples(&second.metrics(), &["leader 0"]);
        assert_samples(
            &first,
            &[
                "leader 1",
                r#"requests_total{request="create"} 5"#,
                r#"refusals_total{kind="Exists"} 1"#,
                r#"decisions_total{decision="bound"} 3"#,
            ],
        );
    });
}

#[test]
fn hold_loss_and_return_of_an_agent_count_once() {
    simulate(async |world| {
        let host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        world.run("web", &job("web")).await;
        world.machines.boot("a");
        world.sim.env.sleep(MINUTE).await;
        assert_samples(&world.server.metrics(), &[r#"agents{state="silent"} 1"#]);

        world.agent("b", &Host::new(&world.sim.env)).detach();
        world.until("web", |work| work.runs == 2).await;
        world.agent("a", &host).detach();
        world.sim.env.sleep(MINUTE).await;
        for decision in [
            "agent_silent",
            "held",
            "agent_lost",
            "evicted",
            "agent_returned",
        ] {
            assert_samples(
                &world.server.metrics(),
                &[&format!("decisions_total{{decision={decision:?}}} 1")],
            );
        }
    });
}

#[test]
fn server_without_a_majority_still_serves_its_metrics() {
    site::on_site(async |site| {
        let _first = site.found().await;
        drop(site.joining(2, 1).start().await.unwrap());
        site.sleep(MINUTE).await;

        assert!(site.client().list().await.is_err());
        assert!(
            site.client()
                .metrics()
                .await
                .unwrap()
                .contains("luthier_fleet_leader 0")
        );
    });
}
