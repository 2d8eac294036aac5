//! Tokens, the identities of agents, and bad input.

use super::*;
use crate::fleet::{
    agent::Identity,
    connection::{Connection, parse_addresses, parse_token},
    protocol::{
        Assignments, MAX_RESPONSE_BYTES, Observation, Offer, Process, Report, Request, Response,
        Verdict, receive, send, store::MAX_STORE_REQUEST_BYTES,
    },
};
use ErrorKind::{Denied, Exists, Failed, Invalid, Revoked};
use luthier_pki::{CertificateTemplate, Credentials};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(super) fn connection(world: &World, role: Role) -> Connection {
    let token = parse_token(&world.server.token(role)).unwrap();
    Connection::new(&world.laptop, parse_addresses(FIRST).unwrap(), &token).unwrap()
}

#[test]
fn token_allows_only_its_role_in_its_fleet() {
    simulate(async |world| {
        let list = async |token: &str| {
            Client::<Job>::new(&world.laptop, FIRST, token)?
                .list()
                .await
        };
        let client_token = world.server.token(Role::Client);
        let agent_token = world.server.token(Role::Agent);
        assert_fails(list(&agent_token).await, Denied, "role Agent");
        assert_fails(list("L1.x").await, Invalid, "join token");
        let (public, _) = client_token.rsplit_once('.').unwrap();
        let guessed = format!("{public}.0000000000000000");
        assert_fails(list(&guessed).await, Denied, "secret is wrong");

        let other = Server::builder::<Job>(&world.machines.boot("other"), "10.0.0.2:7000");
        let other = other.start().await.unwrap();
        let foreign = list(&other.token(Role::Client)).await;
        assert_fails(foreign, Denied, "do not match");

        let host = Host::new(&world.sim.env);
        let agent = host.agent(&world.machines.boot("a"), "a");
        assert_fails(agent.run(FIRST, &client_token).await, Denied, "role Client");
        let server = Server::builder::<Job>(&world.machines.boot("s"), "10.0.0.3:7000");
        let joined = server.with_join(FIRST, &agent_token).start().await;
        assert_fails(joined, Denied, "role Agent");

        let template = CertificateTemplate::client("server").with_group("servers");
        let (request, _) = Credentials::request(&template).unwrap();
        let join = Request::JoinAgent {
            request,
            renews: true,
            former: None,
        };
        let signed = connection(&world, Role::Agent).call::<()>(&join).await;
        assert_fails(signed, Denied, "more than the identity of an agent");
    });
}

#[test]
fn expired_or_revoked_token_is_denied_on_open_connections_and_its_agent_stays() {
    simulate(async |world| {
        let server = &world.server;
        let host = Host::new(&world.sim.env);
        world.agent("a", &host).detach();
        let brief = server.issue_token(Role::Client, MINUTE / 2).await.unwrap();
        let lasting = server
            .issue_token(Role::Client, Duration::MAX)
            .await
            .unwrap();
        let clients = [&brief, &lasting]
            .map(|token| Client::<Job>::new(&world.laptop, FIRST, token).unwrap());
        for client in &clients {
            client.list().await.unwrap();
        }
        let joining = host.agent(&world.machines.boot("b"), "b");
        assert_fails(joining.run(FIRST, &lasting).await, Denied, "role Client");
        let mistyped = format!("{}0", &lasting[..lasting.len() - 1]);
        let mistyped = Client::<Job>::new(&world.laptop, FIRST, &mistyped).unwrap();
        assert_fails(mistyped.list().await, Denied, "secret is wrong");

        world.sim.env.sleep(MINUTE / 2).await;
        assert_fails(clients[0].list().await, Denied, "the token has expired");
        clients[1].list().await.unwrap();
        server.revoke_token(&lasting).await.unwrap();
        assert_fails(clients[1].list().await, Denied, "revoked");
        assert_fails(
            server.revoke_token(&lasting).await,
            ErrorKind::NotFound,
            "misspelled",
        );

        server.revoke_token("agents").await.unwrap();
        server.issue_token(Role::Agent, MINUTE).await.unwrap();
        assert_fails(world.agent("b", &host).await.unwrap(), Denied, "revoked");
        world.agent("a", &host).detach();
        world.run("web", &job("web")).await;
    });
}

#[test]
fn expired_token_gets_the_same_refusal_after_its_record_is_removed() {
    simulate(async |world| {
        let issue = || world.server.issue_token(Role::Client, MINUTE);
        let client = Client::<Job>::new(&world.laptop, FIRST, &issue().await.unwrap()).unwrap();
        world.sim.env.sleep(MINUTE).await;
        let before = client.list().await.map(drop).unwrap_err();

        issue().await.unwrap();

        let after = client.list().await.map(drop).unwrap_err();
        assert_eq!(*after.kind(), Denied);
        assert_eq!(after.cause(), before.cause());
    });
}

#[test]
fn repeated_join_needs_the_same_key() {
    simulate(async |world| {
        let fleet = connection(&world, Role::Agent);
        let agent = luthier_membership::AgentId::new(&world.sim.env, "a");
        let [first, other] = [(); 2].map(|()| agent.request().unwrap().0);
        let join = async |request: &String, former| {
            let join = Request::JoinAgent {
                request: request.clone(),
                renews: true,
                former,
            };
            fleet.call::<luthier_membership::Admission>(&join).await
        };
        join(&first, None).await.unwrap();
        let of_first = join(&first, None).await.unwrap().certificate;

        let env = &world.sim.env;
        let ca = luthier_pki::CertificateAuthority::create(env, "other").unwrap();
        let request = luthier_pki::SigningRequest::parse(&other).unwrap();
        let foreign = ca.sign(env, &request, &["client auth"], MINUTE).unwrap();
        for former in [None, Some(of_first), Some(foreign), Some("text".to_owned())] {
            assert_fails(join(&other, former).await, Exists, "another agent");
        }
    });
}

#[test]
fn messages_without_positions_and_renewal_decode() {
    use crate::fleet::protocol::{Greeting, Response};
    let greeting: Greeting = serde_json::from_str(r#"{"version":1,"bearer":null}"#).unwrap();
    let response: Response = serde_json::from_str(r#"{"servers":[],"result":{"Ok":1}}"#).unwrap();
    let join = serde_json::from_str(r#"{"JoinAgent":{"request":""}}"#).unwrap();
    assert!(greeting.position.is_none() && response.position.is_none());
    assert!(matches!(join, Request::JoinAgent { renews: false, .. }));
}

#[test]
fn name_and_directory_belong_to_one_agent_of_one_fleet() {
    simulate(async |world| {
        let host = Host::new(&world.sim.env);
        let token = world.server.token(Role::Agent);
        world.agent("a", &host).detach();
        world.run("web", &job("web")).await;

        let second = host.agent(&world.machines.boot("b"), "a");
        assert_fails(second.run(FIRST, &token).await, Exists, "another agent");
        let machine = world.machines.boot("a");
        let renamed = host.agent(&machine, "c").run(FIRST, &token).await;
        assert_fails(renamed, Invalid, "belongs to the agent a");

        let other = Server::builder::<Job>(&world.machines.boot("other"), "10.0.0.2:7000");
        let foreign = other.start().await.unwrap().token(Role::Agent);
        let moved = host.agent(&machine, "a").run(FIRST, &foreign).await;
        assert_fails(moved, Denied, "another fleet");

        let _held = machine.folder("agent").unwrap();
        let twice = host.agent(&machine, "a").run(FIRST, &token).await;
        assert_fails(twice, Failed, "another process");
    });
}

#[test]
fn agent_can_neither_see_nor_change_the_work_of_another() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        let web = world.run("web", &job("web")).await;

        let machine = world.machines.boot("b");
        let token = parse_token(&world.server.token(Role::Agent)).unwrap();
        let seeds = parse_addresses(FIRST).unwrap();
        let b = Identity::connect(&machine, "b", seeds, &token).await;
        let (identity, b) = b.unwrap();

        let heartbeat = |process| Request::Heartbeat {
            process,
            offer: Offer::default(),
            known: vec![],
            takes_deltas: false,
        };
        let assignments: Assignments = b.call(&heartbeat(identity.process)).await.unwrap();
        assert!(assignments.runs.is_empty());
        for state in [State::Pending, State::Starting, State::Exited(0)] {
            let report = Request::Report {
                process: identity.process,
                report: Report {
                    takes_updates: false,
                    takes_terms: false,
                    is_past_deadline: false,
                    blames_machine: false,
                    updated_to: None,
                    sequence: 1_000,
                    run: format!("web-{}-1", web.uid),
                    observation: Observation::Listed(state),
                    exit_message: None,
                    detail: None,
                },
            };
            let verdict: Verdict<Job> = b.call(&report).await.unwrap();
            assert!(matches!(verdict, Verdict::Stop));
        }
        assert_eq!(world.get("web").await.state, web.state);

        let get = Request::Get { name: "web".into() };
        for request in [get, Request::Agents, Request::JoinServer] {
            assert_fails(b.call::<()>(&request).await, Denied, "its own work");
        }
        let (request, _) = luthier_membership::AgentId::new(machine.env(), "a")
            .request()
            .unwrap();
        let renew = Request::Renew {
            process: identity.process,
            request,
        };
        assert_fails(b.call::<()>(&renew).await, Denied, "another agent");

        let copy = Process::default().next(&world.sim.env);
        let replaced = b.call::<()>(&heartbeat(copy)).await;
        assert_fails(replaced, Revoked, "another process");
    });
}

#[test]
fn server_states_whether_it_knows_a_request_that_it_cannot_decode() {
    simulate(async |world| {
        let raw = connection(&world, Role::Client);
        let (mut stream, _) = raw.greet(FIRST.parse().unwrap()).await.unwrap();
        for (name, is_unknown) in [("Later", true), ("Get", false)] {
            let request = serde_json::json!({name: {}});
            send(&mut stream, &request).await.unwrap();
            let response = receive(&mut stream, MAX_RESPONSE_BYTES).await.unwrap();
            let response: Response = serde_json::from_slice(&response).unwrap();

            assert_eq!(response.is_unknown_request, Some(is_unknown));
            // Callers of earlier releases read the words.
            let (_, cause) = response.result.unwrap_err();
            assert_eq!(cause.starts_with("unknown variant"), is_unknown);
        }
    });
}

#[test]
fn malformed_and_oversized_input_is_rejected_with_its_cause() {
    simulate(async |world| {
        let client = &world.client;
        for name in ["", "a/b", "Web", "-a", &"a".repeat(64)] {
            assert_fails(client.create(name, &job("web")).await, Invalid, "1 to 63");
        }
        let large = job(&"x".repeat(70_000));
        assert_fails(client.create("web", &large).await, Invalid, "65536");
        client.create("web", &job("web")).await.unwrap();
        client.create("web", &job("web")).await.unwrap();
        assert_fails(client.create("web", &job("db")).await, Exists, "another");
        for servers in ["", "10.0.0.1", "0.0.0.0:7000", "10.0.0.1:65535"] {
            let client = Client::<Job>::new(&world.laptop, servers, "");
            assert_fails(client, Invalid, "such as 10.0.0.1:7000");
        }

        // The server does not rely on the client's checks.
        let raw = connection(&world, Role::Client);
        let create = async |name: &str, spec: serde_json::Value| {
            let spec = serde_json::value::to_raw_value(&spec).unwrap();
            let name = name.to_owned();
            raw.call::<()>(&Request::Create { name, spec }).await
        };
        let json = |job| serde_json::to_value(job).unwrap();
        assert_fails(create("a/b", json(job("web"))).await, Invalid, "1 to 63");
        assert_fails(create("a", json(large)).await, Invalid, "65536");
        assert_fails(create("a", 7.into()).await, Invalid, "expected struct Job");

        let (mut stream, _) = raw.greet(FIRST.parse().unwrap()).await.unwrap();
        let before = world.sim.env.now();
        let length = MAX_STORE_REQUEST_BYTES as u32 + 1;
        stream.write_all(&length.to_be_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        assert!(stream.read_u8().await.is_err());
        assert!(world.sim.env.now() - before < Duration::from_secs(1));
    });
}

#[test]
fn silent_connections_are_closed_and_keep_no_client_out() {
    simulate(async |world| {
        let mut silent = vec![];
        for _ in 0..200 {
            let socket = world.laptop.platform.connect(FIRST.parse().unwrap());
            silent.push(socket.await.unwrap());
        }
        let start = world.sim.env.now();
        assert!(silent[0].read_u8().await.is_err());
        world.client.list().await.unwrap();
        assert!(world.sim.env.now() - start < Duration::from_secs(1));

        assert!(silent[199].read_u8().await.is_err());
        assert!(world.sim.env.now() - start < Duration::from_secs(6));
    });
}

#[test]
fn reader_reads_everything_and_changes_nothing() {
    use luthier_store::StoreExt;
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        world.run("web", &job("web")).await;
        let revision = world.client.store().put("k", "v").await.unwrap();

        let issued = world
            .server
            .issue_token(Role::Reader, MINUTE)
            .await
            .unwrap();
        for token in [issued, world.server.token(Role::Reader)] {
            let reader = Client::<Job>::new(&world.laptop, FIRST, &token).unwrap();
            for write in [
                reader.create("db", &job("db")).await,
                reader.delete("web").await,
                reader.remove_agent("a").await,
                reader.set_availability("a", Availability::Draining).await,
            ] {
                assert_fails(write, Denied, "role Reader");
            }
            let store = reader.store();
            for write in [
                store.delete("k").await.map(drop),
                store.compact(revision).await,
            ] {
                assert_fails(write.map_err(Error::from), Denied, "role Reader");
            }

            reader.watch().ready().await.unwrap();
            reader.until("web", is_running).await.unwrap();
            assert_eq!(reader.list().await.unwrap().len(), 1);
            assert_eq!(reader.agents().await.unwrap().len(), 1);
            assert_eq!(store.get("k").await.unwrap().unwrap().value, "v");
        }
    });
}

#[test]
fn expiry_and_revocation_close_idle_connections_and_end_watches() {
    use futures::StreamExt;
    simulate(async |world| {
        for ttl in [MINUTE / 6, Duration::MAX] {
            let token = world.server.issue_token(Role::Reader, ttl).await.unwrap();
            let seeds = parse_addresses(FIRST).unwrap();
            let raw = Connection::new(&world.laptop, seeds, &parse_token(&token).unwrap()).unwrap();
            let (mut idle, _) = raw.greet(FIRST.parse().unwrap()).await.unwrap();
            let store = Client::<Job>::over(raw).store();
            let mut watch = store
                .watch(luthier_store::WatchRequest::new("k"))
                .await
                .unwrap();

            if ttl == Duration::MAX {
                world.server.revoke_token(&token).await.unwrap();
            }
            let closed = world.sim.env.timeout(MINUTE / 5, idle.read_u8()).await;
            assert!(closed.unwrap().is_err());
            let end = watch.next().await.unwrap();
            assert!(
                format!("{end:?}").contains("expired or was revoked"),
                "{end:?}"
            );
        }
    });
}
