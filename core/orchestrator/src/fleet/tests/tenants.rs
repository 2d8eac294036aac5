//! Tokens with a grant.

use super::*;
use crate::{
    Mirror,
    fleet::connection::{Connection, parse_addresses, parse_token},
};
use ErrorKind::{Denied, Invalid};
use luthier_core::Cache;
use luthier_store::{KeyRange, RangeRequest, StoreExt};

pub(super) fn tenant(scope: &str) -> Grant {
    Grant::read_only()
        .with_scope(scope)
        .with_capability(Capability::Write)
        .with_capability(Capability::Stream)
}

pub(super) fn connect(world: &World, token: &str) -> Connection {
    let servers = parse_addresses(FIRST).unwrap();
    Connection::new(&world.laptop, servers, &parse_token(token).unwrap()).unwrap()
}

async fn client_with<W: Spec>(server: &Server, laptop: &Machine, grant: &Grant) -> Client<W> {
    let token = server.issue_token_with(grant, 60 * MINUTE).await.unwrap();
    Client::new(laptop, FIRST, &token).unwrap()
}

fn names<W>(works: &[Work<W>]) -> Vec<&str> {
    works.iter().map(|it| it.name.as_str()).collect()
}

#[test]
fn two_tenants_run_change_and_delete_work_of_the_same_name() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        let blue = client_with(&world.server, &world.laptop, &tenant("blue")).await;
        let red = client_with(&world.server, &world.laptop, &tenant("red")).await;
        let watch = blue.watch();
        blue.create("web", &job("one")).await.unwrap();
        red.create("web", &job("two")).await.unwrap();
        assert_eq!(
            names(&world.client.list().await.unwrap()),
            ["blue--web", "red--web"]
        );

        let running = blue.until("web", is_running).await.unwrap();
        // The driver is reached, and has no such request.
        let opened = blue.open_run(&running, "x".into()).await;
        assert_fails(opened, ErrorKind::Failed, "expected a request");
        let updated = blue.update(&running, &job("three")).await.unwrap();
        assert_eq!(updated.name, "web");
        red.delete("web").await.unwrap();

        world.sim.env.sleep(MINUTE).await;
        assert_eq!(names(&blue.list().await.unwrap()), ["web"]);
        assert!(red.list().await.unwrap().is_empty());
        assert_eq!(watch.list().len(), 1);
        assert_eq!(watch.get("web").unwrap().spec.image, "three");
    });
}

#[test]
fn tenant_pages_through_its_own_keys_and_a_loop_sees_those_of_all() {
    simulate(async |world| {
        let blue = client_with::<Job>(&world.server, &world.laptop, &tenant("blue")).await;
        let red = client_with::<Job>(&world.server, &world.laptop, &tenant("red")).await;
        let own = Mirror::<u32>::start(blue.env(), blue.store(), "pools/");
        let all = Mirror::<u32>::start(blue.env(), world.client.store(), "pools/");
        for number in 0..300 {
            own.create(&format!("p{number}"), &number)
                .await
                .unwrap()
                .unwrap();
        }
        red.store().put("pools/p7", "1000").await.unwrap();

        all.until(|all| all.len() == 301).await;
        assert_eq!(**all.get("blue--p7").unwrap(), 7);
        assert_eq!(**own.get("p7").unwrap(), 7);
        assert_eq!(blue.store().list("pools/").await.unwrap().1.len(), 300);
        for keys in [
            KeyRange::all(),
            KeyRange::one("pools"),
            KeyRange::prefix("pools"),
            KeyRange::From("pools/".into()),
            KeyRange::Between("pools/".into(), "queues/".into()),
        ] {
            let refused = blue.store().range(RangeRequest::new(keys)).await;
            assert_fails(refused.map_err(Error::from), Denied, "COLLECTION/NAME");
        }
        for key in [&b"pools/\xff"[..], b"pools/../x", b"pools/"] {
            let refused = blue.store().put(key, "1").await;
            assert_fails(refused.map_err(Error::from), Denied, "COLLECTION/NAME");
        }
    });
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Ambitious {
    priority: i32,
    service: Option<Service>,
}

impl Spec for Ambitious {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        pod.with_priority(self.priority)
    }

    fn service(&self) -> Option<Service> {
        self.service.clone()
    }
}

#[test]
fn tenant_can_neither_preempt_others_nor_take_their_names_and_ports() {
    Simulation::new(1).run(async |sim: Sim| {
        let machines = SimulatedMachines::new(&sim);
        let server = Server::builder::<Ambitious>(&machines.boot("server"), FIRST);
        let server = server.start().await.unwrap();
        let laptop = machines.boot("laptop");
        let blue = client_with(&server, &laptop, &tenant("blue")).await;
        let spec = |priority, service| Ambitious { priority, service };
        let own = Service::new("blue--web");
        blue.create("web", &spec(0, Some(own.clone())))
            .await
            .unwrap();

        let published = own.with_port(luthier_net::Protocol::Tcp, 80, 80);
        for (spec, why) in [
            (spec(1, None), "allows at most 0"),
            (
                spec(0, Some(Service::new("red--web"))),
                "begins with blue--",
            ),
            (spec(0, Some(published)), "cannot publish ports"),
        ] {
            assert_fails(blue.create("new", &spec).await, Denied, why);
            assert_fails(
                blue.create_all(&[("new", spec.clone())]).await.remove(0),
                Denied,
                why,
            );
            let seen = blue
                .until("web", |it| !it.message.is_empty())
                .await
                .unwrap();
            assert_fails(blue.update(&seen, &spec).await, Denied, why);
        }

        let urgent = client_with(&server, &laptop, &tenant("blue").with_max_priority(5)).await;
        urgent.create("new", &spec(5, None)).await.unwrap();
    });
}

/// A tenant's own version of [`Job`], in which a work with an image of that name is restarted.
#[derive(Clone, Serialize, Deserialize)]
struct Stubborn(Job);

impl Spec for Stubborn {
    fn describe(&self, pod: PodInfo) -> PodInfo {
        self.0.describe(pod)
    }

    fn policy(&self) -> Policy {
        match self.0.image.as_str() {
            "restarted" => Policy::new().with_restart(Restart::Always),
            _ => Policy::new(),
        }
    }
}

#[test]
fn tenant_cannot_give_its_work_another_policy_than_the_servers_type_does() {
    simulate(async |world| {
        let blue = client_with(&world.server, &world.laptop, &tenant("blue")).await;
        blue.create("web", &Stubborn(job("web"))).await.unwrap();
        let seen = blue
            .until("web", |it| !it.message.is_empty())
            .await
            .unwrap();

        let restarted = Stubborn(job("restarted"));
        assert_fails(
            blue.create("new", &restarted).await,
            Denied,
            "another policy",
        );
        assert_fails(
            blue.update(&seen, &restarted).await,
            Denied,
            "another policy",
        );
    });
}

#[test]
fn grant_or_name_that_cannot_be_enforced_is_refused() {
    simulate(async |world| {
        let issue = async |grant: Grant| world.server.issue_token_with(&grant, MINUTE).await;
        for scope in ["", "a--b", "a-", "-a", "A", "a/b", &"a".repeat(31)] {
            assert_fails(issue(tenant(scope)).await, Invalid, "a scope has");
        }
        let operator = tenant("blue").with_capability(Capability::Operate);
        assert_fails(issue(operator).await, Invalid, "cannot operate");

        let blue = client_with(&world.server, &world.laptop, &tenant("blue")).await;
        blue.create(&"a".repeat(57), &job("web")).await.unwrap();
        let too_long = blue.create(&"a".repeat(58), &job("web")).await;
        assert_fails(too_long, Invalid, "at most 57");
    });
}

#[test]
fn token_with_a_restriction_of_a_later_release_is_denied() {
    simulate(async |world| {
        let token = world
            .server
            .issue_token_with(&tenant("blue"), MINUTE)
            .await
            .unwrap();
        let key = format!("fleet/tokens/{}", parse_token(&token).unwrap().id());
        let stored = world
            .server
            .store()
            .get(key.clone())
            .await
            .unwrap()
            .unwrap();
        let mut record: serde_json::Value = serde_json::from_slice(&stored.value).unwrap();
        record["restriction"]["zone"] = "north".into();
        world
            .server
            .store()
            .put(key, record.to_string())
            .await
            .unwrap();

        let client = Client::<Job>::new(&world.laptop, FIRST, &token).unwrap();
        assert_fails(client.list().await, Denied, "cannot enforce");
    });
}

#[test]
fn server_token_issues_lists_and_revokes_tokens() {
    simulate(async |world| {
        let admin = Client::<Job>::new(&world.laptop, FIRST, &world.server.token(Role::Server));
        let admin = admin.unwrap();
        let token = admin
            .issue_token_with(&tenant("blue"), MINUTE)
            .await
            .unwrap();
        let blue = Client::<Job>::new(&world.laptop, FIRST, &token).unwrap();
        assert_eq!(blue.grant().await.unwrap(), tenant("blue"));

        let [listed] = &admin.tokens().await.unwrap()[..] else {
            panic!("expected one token");
        };
        assert_eq!(listed.grant, Some(tenant("blue")));
        admin.revoke_token(&listed.id).await.unwrap();

        assert_fails(blue.list().await, Denied, "revoked");
        assert!(admin.tokens().await.unwrap().is_empty());
    });
}

#[test]
fn server_token_asks_for_one_backup_in_the_directory_of_the_scheduled_ones() {
    site::on_site(async |site| {
        let server = site.server(1).with_backups(site.backups.clone());
        let server = server.start().await.unwrap();
        let admin = Client::<Job>::new(&site.machine("laptop"), FIRST, &server.token(Role::Server));

        let (address, name) = admin.unwrap().back_up().await.unwrap();

        assert_eq!(address, FIRST);
        assert_eq!(site.backups.list().unwrap(), [name]);
    });
}
