//! Streams between clients and drivers.

use super::{
    site::{SECOND, heartbeat, on_site},
    *,
};
use crate::fleet::protocol::{Request, receive, send};
use async_trait::async_trait;
use futures::StreamExt;
use luthier_env::lock;
use luthier_store::StoreExt;
use serde_json::{Value, json};
use std::{collections::BTreeMap, io, sync::Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A driver that leaves its ends of the streams to the test.
#[derive(Clone, Default)]
struct Ends {
    runs: Arc<Mutex<BTreeMap<String, State>>>,
    opened: Arc<Mutex<Vec<Stream>>>,
}

#[async_trait]
impl Driver<Job> for Ends {
    async fn start(&self, id: &str, _: &Job) -> Result<(), DriverError> {
        lock(&self.runs).insert(id.to_owned(), State::Running(vec![]));
        Ok(())
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        lock(&self.runs).remove(id);
        Ok(())
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        Ok(lock(&self.runs).clone())
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        match request.as_str() {
            Some("refuse") => Err(format!("{id} has no console").into()),
            Some("panic") => std::panic::resume_unwind(Box::new("out of range")),
            Some("hang") => std::future::pending().await,
            _ => {
                let (near, far) = Stream::pair();
                lock(&self.opened).push(far);
                Ok(near)
            }
        }
    }
}

impl Ends {
    /// Runs the work `web` on the agent `a`.
    async fn on(world: &World) -> Self {
        let driver = Self::default();
        let machine = world.machines.boot("a");
        let agent = Agent::new(&machine, "a", Resources::new(1_000, 0), driver.clone());
        let token = world.server.token(Role::Agent);
        machine
            .env()
            .spawn("agent", async move { agent.run(FIRST, &token).await })
            .detach();
        world.run("web", &job("web")).await;
        driver
    }

    /// Returns the client's end of a new stream, and the driver's.
    async fn connect(&self, client: &Client<Job>) -> (Stream, Stream) {
        let near = client.open("web", Value::Null).await.unwrap();
        (near, lock(&self.opened).pop().unwrap())
    }
}

/// Sends `length` bytes and the end, and checks that they arrive.
async fn transfer(from: &mut Stream, to: &mut Stream, length: usize) {
    let sent = Vec::from_iter((0..length).map(|n| (n % 251) as u8));
    let send = async {
        from.write_all(&sent).await?;
        from.shutdown().await
    };
    let mut received = vec![];
    futures::try_join!(send, to.read_to_end(&mut received)).unwrap();
    assert!(sent == received);
}

async fn assert_breaks(stream: &mut Stream, text: &str) -> io::ErrorKind {
    let error = stream.read_to_end(&mut vec![]).await.unwrap_err();
    assert!(error.to_string().contains(text), "{error}");
    error.kind()
}

#[test]
fn stream_crosses_servers_at_once_and_each_direction_ends_by_itself() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let second = Server::builder::<Job>(&world.machines.boot("second"), "10.0.0.2:7000");
        let second = second
            .with_join(FIRST, &world.server.token(Role::Server))
            .start()
            .await
            .unwrap();
        let client =
            Client::new(&world.laptop, "10.0.0.2:7000", &second.token(Role::Client)).unwrap();

        let began = world.sim.env.now();
        let (mut near, mut far) = driver.connect(&client).await;
        transfer(&mut near, &mut far, 600_000).await;
        transfer(&mut far, &mut near, 600_000).await;
        let (mut near, mut far) = driver.connect(&client).await;
        transfer(&mut far, &mut near, 0).await;
        transfer(&mut near, &mut far, 1).await;
        assert!(world.sim.env.now() - began < SECOND);

        world.sim.env.sleep(SECOND).await;
        assert!(
            second
                .store()
                .list("fleet/streams/")
                .await
                .unwrap()
                .1
                .is_empty()
        );
    });
}

#[test]
fn unread_stream_stops_its_writer_and_survives_like_an_idle_one() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let (mut idle, mut idle_far) = driver.connect(&world.client).await;
        let (mut near, mut far) = driver.connect(&world.client).await;
        let mut written = 0;
        while let Ok(length) = world
            .sim
            .env
            .timeout(2 * MINUTE, far.write(&[7; 4096]))
            .await
        {
            written += length.unwrap();
            assert!(written < 400_000);
        }

        assert!(world.client.agents().await.unwrap()[0].is_live);
        transfer(&mut idle, &mut idle_far, 10).await;
        far.shutdown().await.unwrap();
        assert_eq!(near.read_to_end(&mut vec![]).await.unwrap(), written);
    });
}

#[test]
fn dropped_end_is_an_error_at_the_other_after_the_drivers_data() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let (mut near, mut far) = driver.connect(&world.client).await;
        far.write_all(&[7; 100_000]).await.unwrap();
        drop(far);
        world.sim.env.sleep(MINUTE).await;
        near.read_exact(&mut vec![0; 100_000]).await.unwrap();
        assert_breaks(&mut near, "the driver's stream failed").await;
        near.write_all(b"late").await.unwrap_err();
        near.shutdown().await.unwrap_err();

        let (near, mut far) = driver.connect(&world.client).await;
        drop(near);
        assert_breaks(&mut far, "without a shutdown").await;
    });
}

#[test]
fn input_that_the_driver_rejects_fails_the_shutdown_and_keeps_the_output() {
    simulate(async |world| {
        let (mut near, mut far) = Ends::on(&world).await.connect(&world.client).await;
        far.write_all(b"done").await.unwrap();
        far.shutdown().await.unwrap();
        drop(far);
        near.write_all(b"more").await.unwrap();
        near.shutdown().await.unwrap_err();
        assert_eq!(near.read_to_end(&mut vec![]).await.unwrap(), 4);
    });
}

#[test]
fn lost_client_agent_or_server_breaks_a_stream() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let (_near, mut far) = driver.connect(&world.client).await;
        world.laptop.env().freeze();
        assert_breaks(&mut far, "without a shutdown").await;
        world.laptop.env().thaw();

        let (mut near, _far) = driver.connect(&world.client).await;
        world.machines.boot("a");
        assert_breaks(&mut near, "the connection to the agent a is lost").await;
        assert_fails(
            world.client.open("web", Value::Null).await,
            ErrorKind::Unavailable,
            "the agent a is silent",
        );
    });
    simulate(async |world| {
        let (mut near, mut far) = Ends::on(&world).await.connect(&world.client).await;
        world.server.stop().await;
        assert_breaks(&mut near, "server").await;
        assert_breaks(&mut far, "without a shutdown").await;
    });
}

#[test]
fn open_that_fails_returns_the_cause_and_leaves_the_run_alone() {
    simulate(async |world| {
        let open = |request: &str| world.client.open("web", json!(request));
        assert_fails(open("").await, ErrorKind::NotFound, "no such work");
        world.client.create("web", &job("web")).await.unwrap();
        assert_fails(open("").await, ErrorKind::NotFound, "no run");

        Ends::on(&world).await;
        let run = world.get("web").await.run_id().unwrap();
        assert_fails(
            open("refuse").await,
            ErrorKind::Failed,
            &format!("{run} has no console"),
        );
        assert_fails(
            open("panic").await,
            ErrorKind::Failed,
            "the driver panicked: out of range",
        );
        assert_fails(
            open("hang").await,
            ErrorKind::Failed,
            "the driver did not return in 30s",
        );
        assert_fails(
            open(&"x".repeat(70_000)).await,
            ErrorKind::Invalid,
            "the limit is 65536",
        );
        open("").await.unwrap();
        assert_eq!(world.get("web").await.runs, 1);
    });
}

#[test]
fn agent_at_its_limit_refuses_streams_until_one_is_dropped() {
    simulate(async |world| {
        Ends::on(&world).await;
        let open = || world.client.open("web", Value::Null);
        let mut all = futures::future::try_join_all((0..256).map(|_| open()))
            .await
            .unwrap();
        assert_fails(open().await, ErrorKind::Failed, "the agent has 256 streams");
        all.pop();
        world.sim.env.sleep(SECOND).await;
        open().await.unwrap();
    });
}

#[test]
fn revoked_or_expired_token_ends_only_its_own_streams() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let (mut other, mut other_far) = driver.connect(&world.client).await;
        for (ttl, is_revoked) in [(60 * MINUTE, true), (10 * SECOND, false)] {
            let token = world.server.issue_token(Role::Client, ttl).await.unwrap();
            let client = Client::new(&world.laptop, FIRST, &token).unwrap();
            let (mut near, mut far) = driver.connect(&client).await;
            if is_revoked {
                world.server.revoke_token(&token).await.unwrap();
            }
            assert_eq!(
                assert_breaks(&mut near, "revoked").await,
                io::ErrorKind::PermissionDenied
            );
            assert_breaks(&mut far, "without a shutdown").await;
            assert_fails(
                client.open("web", Value::Null).await,
                ErrorKind::Denied,
                "revoked",
            );
        }
        transfer(&mut other, &mut other_far, 10).await;
    });
}

#[test]
fn only_the_runs_agent_can_answer_and_one_without_streams_is_not_invited() {
    on_site(async |site| {
        let server = site.found().await;
        let agent = site.agent("a", &Host::new(&site.sim.env));
        site.run("web", "a").await;
        site.stop(agent).await;
        let (own, own_connection) = site.identity("a", "a").await;
        let (other, connection) = site.identity("b", "b").await;

        let client = site.client();
        let answer = async {
            site.sleep(SECOND).await;
            let stored = server.store().list("fleet/streams/").await.unwrap().1;
            let stored: Value = serde_json::from_slice(&stored[0].value).unwrap();
            let ticket = stored["invitation"]["ticket"].as_u64().unwrap();
            let answer = Request::Answer {
                process: other.process,
                ticket,
            };
            assert_fails(
                connection.upgrade_at(FIRST, &answer).await,
                ErrorKind::NotFound,
                "no client waits",
            );
            let open = Request::Open {
                name: "web".to_owned(),
                run_id: None,
            };
            assert_fails(
                connection.upgrade(&open).await,
                ErrorKind::Denied,
                "an agent may only",
            );
        };
        let (opened, ()) = futures::join!(client.open("web", Value::Null), answer);
        assert_fails(
            opened,
            ErrorKind::Unavailable,
            "the agent a did not connect",
        );

        heartbeat(&own_connection, own.process).await.unwrap();
        assert_fails(
            client.open("web", Value::Null).await,
            ErrorKind::Failed,
            "a release without streams",
        );
    });
}

#[test]
fn stream_ends_once_its_server_could_have_missed_a_revocation() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let second = Server::builder::<Job>(&world.machines.boot("second"), "10.0.0.2:7000");
        let _second = second
            .with_join(FIRST, &world.server.token(Role::Server))
            .start()
            .await
            .unwrap();
        let (mut near, mut far) = driver.connect(&world.client).await;

        world.machines.boot("second");
        world.sim.env.sleep(15 * SECOND).await;
        transfer(&mut near, &mut far, 10).await;
        assert_breaks(&mut near, "could not confirm").await;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_passes_real_sockets_and_ends_with_its_removed_agent() {
    let directory = tempfile::tempdir().unwrap();
    let machine = Machine::real(&Env::real(), directory.path());
    let server = Server::builder::<Job>(&machine, "127.0.0.1:0")
        .start()
        .await
        .unwrap();
    let address = server.address();
    let client = Client::new(&machine, &address, &server.token(Role::Client)).unwrap();
    let driver = Ends::default();
    let agent = Agent::new(&machine, "a", Resources::new(1_000, 0), driver.clone());
    let token = server.token(Role::Agent);
    let agent = machine
        .env()
        .spawn("agent", async move { agent.run(&address, &token).await });
    client.create("web", &job("web")).await.unwrap();
    client.until("web", is_running).await.unwrap();

    let (mut near, mut far) = driver.connect(&client).await;
    transfer(&mut near, &mut far, 4 << 20).await;
    client.remove_agent("a").await.unwrap();
    assert_breaks(&mut near, "the agent a is lost").await;
    agent.await.unwrap().unwrap_err();
    assert!(lock(&driver.runs).is_empty());
    server.stop().await;
}

#[test]
fn stream_of_a_loop_ends_with_its_term() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        world.server.stop().await;
        let (terms, mut clients) = tokio::sync::mpsc::unbounded_channel();
        let server =
            Server::builder(&world.machines.boot("server"), FIRST).with_loop(move |client| {
                terms.send(client.clone()).unwrap();
                super::loops::Apps::new(client)
            });
        let server = server.start().await.unwrap();
        let client = clients.recv().await.unwrap();
        let (mut near, mut far) = driver.connect(&client).await;
        transfer(&mut near, &mut far, 100_000).await;

        server.store().delete("fleet/leader").await.unwrap();

        near.read_u8().await.unwrap_err();
        assert_fails(
            client.open("web", Value::Null).await,
            ErrorKind::Revoked,
            "term of leadership",
        );
    });
}

#[test]
fn server_without_streams_is_passed_over_or_named_in_the_error() {
    simulate(async |world| {
        const EARLIER: &str = "10.0.0.9:7000";
        let driver = Ends::on(&world).await;
        let machine = world.machines.boot("earlier");
        let mut sockets = machine
            .platform
            .listen(EARLIER.parse().unwrap())
            .await
            .unwrap();
        let tls = world.server.acceptor();
        let serve = async move {
            for servers in [vec![EARLIER], vec![EARLIER, FIRST]] {
                let (socket, _) = sockets.next().await.unwrap().unwrap();
                let mut socket = tls.accept(socket).await.unwrap();
                for result in [
                    json!({"Ok": null}),
                    json!({"Err": ["Invalid", "unknown variant"]}),
                ] {
                    receive(&mut socket, 1024).await.unwrap();
                    send(&mut socket, &json!({"servers": servers, "result": result}))
                        .await
                        .unwrap();
                }
            }
        };
        machine.env().spawn("server", serve).detach();

        let client =
            Client::new(&world.laptop, EARLIER, &world.server.token(Role::Client)).unwrap();
        assert_fails(
            client.open("web", Value::Null).await,
            ErrorKind::Invalid,
            "10.0.0.9:7000: the server is of a release without streams",
        );
        let (mut near, mut far) = driver.connect(&client).await;
        transfer(&mut near, &mut far, 10).await;
    });
}

#[test]
fn stream_to_a_seen_run_never_reaches_later_work_of_its_name() {
    simulate(async |world| {
        let driver = Ends::on(&world).await;
        let client = &world.client;
        let earlier = world.get("web").await;
        client.delete("web").await.unwrap();
        client.until("web", |_| false).await.unwrap_err();
        let later = world.run("web", &job("web")).await;

        let stale = client.open_run(&earlier, Value::Null).await;
        assert_fails(stale, ErrorKind::NotFound, "another run");
        client.open_run(&later, Value::Null).await.unwrap();
        assert_eq!(lock(&driver.opened).len(), 1);
    });
}
