//! Every request against every kind of token.

use super::{
    tenants::{connect, tenant},
    *,
};
use crate::fleet::protocol::{
    Offer, Request,
    store::{Cursor, Operation, Read, Transaction},
};
use Capability::{Operate, Stream, Write};
use luthier_store::{Delete, KeyRange, Put, RangeRequest, Store, StoreExt, Txn};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The kinds of tokens that may read in their scope, and those that may read all of the fleet.
const READERS: &str = "client reader writer streamer operator tenant viewer";
const UNSCOPED: &str = "client reader writer streamer operator";
const WRITERS: &str = "client writer tenant";
const OPERATORS: &str = "client operator";

/// Returns each request about `work`, with the kinds of tokens that allow it.
fn table(work: &Work<Job>) -> Vec<(Value, &'static str)> {
    let Work {
        name,
        uid,
        revision,
        ..
    } = work;
    let spec = job("other");
    let policy = Policy::new();
    let effect = json!({"needs_placement": false, "is_exclusive": [false, false], "policies": [policy, policy]});
    let update =
        json!({"uid": uid, "revision": revision, "nonce": 1, "spec": spec, "effect": effect});
    let process = luthier_membership::Process::default();
    let report =
        json!({"process": process, "run": "a-1-1", "sequence": 1, "observation": "Stopped"});
    let key = format!("apps/{name}");
    let all = || Read(RangeRequest::new(KeyRange::prefix("apps/")));
    let store = |operation| json!(Request::Store(operation));
    let txn = |txn| store(Operation::Txn(Transaction(txn)));
    let cursor = Cursor {
        restored_at: 0,
        revision: 1,
        events: 0,
    };
    let since = json!({"restored_at": 0, "revision": 1, "listing_after": null});
    let minute = json!(MINUTE);

    vec![
        (json!({"Get": {"name": name}}), READERS),
        (json!({"List": {"after": ""}}), READERS),
        (json!({"Wait": {"name": name}}), READERS),
        (json!({"Watch": {"topic": "Work"}}), READERS),
        (
            json!({"Watch": {"topic": "Work", "bookmark": since}}),
            READERS,
        ),
        (
            json!({"Watch": {"topic": "Names", "bookmark": since}}),
            READERS,
        ),
        (json!({"Summary": {"after": ""}}), READERS),
        (json!("Rights"), READERS),
        (store(Operation::Range(all())), READERS),
        (txn(Txn::new().then(all().0)), READERS),
        (store(Operation::Open(None)), READERS),
        (
            store(Operation::Follow {
                keys: all(),
                prev: true,
                cursor,
                is_prompt: true,
            }),
            READERS,
        ),
        (
            json!({"Open": {"name": name, "run_id": work.run_id()}}),
            "client streamer tenant",
        ),
        (json!({"Update": {"name": name, "update": update}}), WRITERS),
        (
            json!({"DeleteUnchanged": {"name": name, "uid": uid, "revision": revision}}),
            WRITERS,
        ),
        (
            json!({"Relocate": {"name": name, "uid": uid, "place": 1}}),
            WRITERS,
        ),
        (json!({"Delete": {"name": name, "uid": uid}}), WRITERS),
        (json!({"Create": {"name": name, "spec": spec}}), WRITERS),
        (
            json!({"CreateWithPolicy": {"name": name, "spec": spec, "policy": policy}}),
            WRITERS,
        ),
        (
            json!({"CreateAll": [{"name": name, "spec": spec}]}),
            WRITERS,
        ),
        (
            json!({"CreateWithFixedSettings": {"name": name, "spec": spec}}),
            WRITERS,
        ),
        (txn(Txn::new().then(Put::new(key, "{}"))), WRITERS),
        (
            txn(Txn::new().then(Delete::new(KeyRange::prefix("apps/")))),
            WRITERS,
        ),
        (store(Operation::Compact(0)), "client writer"),
        (store(Operation::Status), UNSCOPED),
        (json!({"Watch": {"topic": "Agents"}}), UNSCOPED),
        (json!("Agents"), UNSCOPED),
        (json!({"Usage": {"agents": ["a"]}}), UNSCOPED),
        (json!("Servers"), UNSCOPED),
        (json!("Leader"), UNSCOPED),
        (json!("Metrics"), UNSCOPED),
        (json!({"RemoveAgent": {"name": "gone"}}), OPERATORS),
        (json!({"ReleaseAgent": {"name": "gone"}}), OPERATORS),
        (
            json!({"SetAvailability": {"name": "gone", "availability": "Active"}}),
            OPERATORS,
        ),
        (
            json!({"RemoveServer": {"address": "10.0.0.9:7000"}}),
            OPERATORS,
        ),
        (
            json!({"MoveServer": {"from": "10.0.0.9:7000", "to": "10.0.0.8:7000"}}),
            OPERATORS,
        ),
        (json!("ConfirmRestore"), OPERATORS),
        (
            json!({"IssueToken": {"role": "Client", "ttl": minute}}),
            "server",
        ),
        (json!({"RevokeToken": {"token": "abcdef"}}), "server"),
        (json!("Tokens"), "server"),
        (json!({"BackUp": {"nonce": 1}}), "server"),
        (json!("JoinServer"), "server"),
        (json!("JoinServerV2"), "server"),
        (json!("JoinPluggedServer"), "server"),
        (json!({"JoinAgent": {"request": agent_request()}}), "agent"),
        (json!({"Renew": {"process": process, "request": ""}}), ""),
        (
            json!({"Heartbeat": {"process": process, "offer": Offer::default(), "known": []}}),
            "",
        ),
        (json!({"RenewLeases": {"process": process}}), ""),
        (json!({"Answer": {"process": process, "ticket": 1}}), ""),
        (json!({"Network": {"process": process}}), ""),
        (json!({"Report": report}), ""),
        (json!({"Reports": {"process": process, "reports": []}}), ""),
    ]
}

fn agent_request() -> String {
    let agent = luthier_membership::AgentId::new(&Env::simulated(1), "new");
    agent.request().unwrap().0
}

async fn tokens(server: &Server) -> Vec<(&'static str, String)> {
    let mut tokens = vec![
        ("server", server.token(Role::Server)),
        ("agent", server.token(Role::Agent)),
        ("client", server.token(Role::Client)),
        ("reader", server.token(Role::Reader)),
    ];
    for (kind, grant) in [
        ("writer", Grant::read_only().with_capability(Write)),
        ("streamer", Grant::read_only().with_capability(Stream)),
        ("operator", Grant::read_only().with_capability(Operate)),
        ("tenant", tenant("blue")),
        ("viewer", Grant::read_only().with_scope("blue")),
    ] {
        tokens.push((
            kind,
            server.issue_token_with(&grant, 60 * MINUTE).await.unwrap(),
        ));
    }
    tokens
}

/// Returns the text of the response, or of the refusal.
async fn call(world: &World, token: &str, request: &Value) -> String {
    let request: Request = serde_json::from_str(&request.to_string()).unwrap();
    match connect(world, token).call::<Value>(&request).await {
        Ok(response) => response.to_string(),
        Err(error) => format!("{error:?}"),
    }
}

#[test]
fn every_request_has_a_row() {
    simulate(async |world| {
        world.client.create("web", &job("web")).await.unwrap();
        let name_of = |(request, _): (Value, _)| match request {
            Value::Object(fields) => fields.keys().next().unwrap().clone(),
            name => name.as_str().unwrap().to_owned(),
        };
        let rows = BTreeSet::from_iter(table(&world.get("web").await).into_iter().map(name_of));

        let error = serde_json::from_str::<Request>("\"?\"")
            .err()
            .unwrap()
            .to_string();
        let variants = error.split('`').skip(3).step_by(2).map(str::to_owned);
        assert_eq!(rows, BTreeSet::from_iter(variants));
    });
}

#[test]
fn each_kind_of_token_is_denied_all_but_its_rows() {
    simulate(async |world| {
        world.client.create("web", &job("web")).await.unwrap();
        let rows = table(&world.get("web").await);

        for (kind, token) in tokens(&world.server).await {
            for (request, allowed) in &rows {
                let response = call(&world, &token, request).await;
                let is_allowed = allowed.split(' ').any(|it| it == kind);
                assert_eq!(
                    !response.contains("(Denied)"),
                    is_allowed,
                    "{kind} {request}: {response}"
                );
            }
        }
    });
}

#[test]
fn no_request_of_a_tenant_shows_or_changes_what_is_outside_its_scope() {
    simulate(async |world| {
        world.agent("a", &Host::new(&world.sim.env)).detach();
        let mut others = vec![];
        for name in [
            "web",
            "blue",
            "blue-web",
            "blue-2--web",
            "blu--web",
            "red--web",
        ] {
            others.push(world.run(name, &job("secret")).await);
            let key = format!("apps/{name}");
            world.client.store().put(key, "secret").await.unwrap();
        }
        let outside = async || {
            let found = world
                .server
                .store()
                .range(RangeRequest::new(KeyRange::all()));
            let mut kvs = found.await.unwrap().kvs;
            kvs.retain(|kv| {
                let key = String::from_utf8_lossy(&kv.key);
                let is_users = key.starts_with("fleet/work/") || key.starts_with("fleet/user");
                is_users && !key.contains("/blue--")
            });
            kvs
        };
        let before = outside().await;
        let blue = tenant("blue");
        let token = world.server.issue_token_with(&blue, 60 * MINUTE);
        let token = token.await.unwrap();

        for work in &others {
            for (request, _) in table(work) {
                let response = call(&world, &token, &request).await;
                // The second is the first in Base64.
                let has_secret = ["secret", "c2VjcmV0"]
                    .iter()
                    .any(|it| response.contains(it));
                let is_stream = request.get("Open").is_some() && !response.contains("(NotFound)");
                assert!(!has_secret && !is_stream, "{request}: {response}");
            }
        }
        assert_eq!(outside().await, before);
    });
}
