//! Every route against every kind of token.

use super::fixture::{Fleet, SAVED_MAP, site};
use crate::api;
use luthier_orchestrator::fleet::{Capability, Grant, Role};
use luthier_store::StoreExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const READERS: &str = "client reader writer streamer operator tenant viewer";
const UNSCOPED: &str = "client reader writer streamer operator";
const WRITERS: &str = "client writer tenant";
const STREAMERS: &str = "client streamer tenant";
const OPERATORS: &str = "client operator";
const WEBSOCKET: [(&str, &str); 4] = [
    ("connection", "upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
];

/// Returns each route with a body about the item `name`, and the kinds of tokens that it serves.
fn table(name: &str) -> Vec<(&'static str, Value, &'static str)> {
    let new = json!({"name": name, "spec": {"map": "dust"}});
    let update = json!({"spec": {"map": SAVED_MAP}});
    let none = || Value::Null;
    vec![
        ("GET /v1/works", none(), READERS),
        ("GET /v1/works/{name}", none(), READERS),
        ("GET /v1/works/{name}/logs", none(), STREAMERS),
        ("GET /v1/works/{name}/stream", none(), STREAMERS),
        ("PUT /v1/works/{name}", update.clone(), WRITERS),
        ("POST /v1/works/{name}/relocate", none(), WRITERS),
        ("DELETE /v1/works/{name}", none(), WRITERS),
        ("POST /v1/works", new.clone(), WRITERS),
        ("POST /v1/batch/works", json!({"items": [new]}), WRITERS),
        ("GET /v1/leagues", none(), READERS),
        ("GET /v1/leagues/{name}", none(), READERS),
        ("PUT /v1/leagues/{name}", update, WRITERS),
        ("DELETE /v1/leagues/{name}", none(), WRITERS),
        ("POST /v1/leagues", new, WRITERS),
        ("GET /v1/maps/{map}", none(), READERS),
        ("GET /ui/view", none(), READERS),
        ("GET /v1/agents", none(), UNSCOPED),
        ("GET /v1/servers", none(), UNSCOPED),
        ("GET /metrics", none(), UNSCOPED),
        (
            "PUT /v1/agents/{name}/availability",
            json!({"availability": "active"}),
            OPERATORS,
        ),
        ("DELETE /v1/agents/{name}", none(), OPERATORS),
    ]
}

/// Returns the status and the text of a response.
async fn call(fleet: &Fleet, token: &str, pattern: &str, name: &str, body: Value) -> (u16, String) {
    let line = pattern.replace("{name}", name).replace("{map}", "secret");
    let headers: &[_] = if line.ends_with("/stream") {
        &WEBSOCKET
    } else {
        &[]
    };
    let response = fleet
        .connect()
        .await
        .call(token, &line, headers, body)
        .await;
    (response.status, response.text().await)
}

#[test]
fn every_route_has_a_row() {
    let routes = api::routes(&site());
    let rows = table("").into_iter().map(|(pattern, ..)| pattern);
    assert_eq!(
        BTreeSet::from_iter(rows),
        BTreeSet::from_iter(routes.iter().map(|it| it.pattern.as_str()))
    );
}

#[tokio::test]
async fn each_kind_of_token_is_served_only_its_rows() {
    let fleet = Fleet::start().await;
    let with = |capability| fleet.issue(Grant::read_only().with_capability(capability));
    let revoked = fleet.tenant("blue").await;
    fleet.server.revoke_token(&revoked).await.unwrap();
    let tokens = [
        ("none", String::new()),
        ("malformed", "L1.x".to_owned()),
        ("revoked", revoked),
        ("server", fleet.server.token(Role::Server)),
        ("agent", fleet.server.token(Role::Agent)),
        ("client", fleet.token.clone()),
        ("reader", fleet.server.token(Role::Reader)),
        ("writer", with(Capability::Write).await),
        ("streamer", with(Capability::Stream).await),
        ("operator", with(Capability::Operate).await),
        ("tenant", fleet.tenant("blue").await),
        (
            "viewer",
            fleet.issue(Grant::read_only().with_scope("blue")).await,
        ),
    ];

    for (number, (kind, token)) in tokens.into_iter().enumerate() {
        // A write reads first, so its item must exist, in either scope.
        let name = format!("item-{number}");
        for name in [name.clone(), format!("blue--{name}")] {
            // Only work that has run has a place to give up.
            fleet.run(&name, SAVED_MAP).await;
            let new = json!({"name": name, "spec": {"map": "first"}});
            fleet.call("POST /v1/leagues", new).await.json(201).await;
        }
        for (pattern, body, served) in table(&name) {
            let (status, text) = call(&fleet, &token, pattern, &name, body).await;
            let expected = match kind {
                "none" | "malformed" | "revoked" => Some(401),
                _ if served.split(' ').any(|it| it == kind) => None,
                _ => Some(403),
            };
            let refusal = [401, 403, 500].contains(&status).then_some(status);
            assert_eq!(refusal, expected, "{kind} {pattern}: {text}");
        }
    }
}

#[tokio::test]
async fn no_route_shows_a_tenant_or_lets_it_change_what_is_outside_its_scope() {
    let fleet = Fleet::start().await;
    let names = ["web", "blue-2--web", "red--web"];
    for name in names {
        fleet.run(name, "secret").await;
        let key = format!("leagues/{name}");
        fleet
            .client
            .store()
            .put(key, r#"{"map":"secret"}"#)
            .await
            .unwrap();
    }
    let outside = async || {
        let mut items = vec![];
        for collection in ["works", "leagues"] {
            let list = fleet
                .call(&format!("GET /v1/{collection}"), Value::Null)
                .await;
            items.extend(list.json(200).await["items"].as_array().unwrap().clone());
        }
        items.retain(|it| !it["name"].as_str().unwrap().starts_with("blue--"));
        items
    };
    let before = outside().await;
    let blue = fleet.tenant("blue").await;

    for name in names.into_iter().chain(["..%2Fred--web"]) {
        for (pattern, body, _) in table(name) {
            let (status, text) = call(&fleet, &blue, pattern, name, body).await;
            let has_counted = pattern.contains("/maps/") && text != "0\n";
            assert!(
                !text.contains("secret") && status != 101 && !has_counted,
                "{pattern}: {text}"
            );
        }
    }
    assert_eq!(outside().await, before);
}

#[tokio::test]
async fn one_connection_gives_each_request_the_rights_of_its_own_token() {
    let fleet = Fleet::start().await;
    fleet.run("red--web", "dust").await;
    let red = fleet.tenant("red").await;
    let blue = fleet.tenant("blue").await;
    let mut connection = fleet.connect().await;
    let mut status = async |token: &str| {
        let response = connection
            .call(token, "GET /v1/works/web", &[], Value::Null)
            .await;
        let status = response.status;
        response.text().await;
        status
    };

    assert_eq!(status(&red).await, 200);
    assert_eq!(status(&blue).await, 404);
    assert_eq!(status(&red).await, 200);
    fleet.server.revoke_token(&red).await.unwrap();
    assert_eq!(status(&red).await, 401);
}

#[tokio::test]
async fn connection_is_closed_after_its_token_is_revoked_even_if_it_is_kept_busy() {
    let fleet = Fleet::start().await;
    let red = fleet.tenant("red").await;
    let mut socket = fleet.socket().await;
    let head = format!("POST /v1/works HTTP/1.1\r\nauthorization: Bearer {red}\r\n");
    let request = format!("{head}content-length: 9\r\nexpect: 100-continue\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut admitted = [0; 12];
    socket.read_exact(&mut admitted).await.unwrap();
    assert_eq!(&admitted, b"HTTP/1.1 100");

    fleet.server.revoke_token(&red).await.unwrap();

    // The timeout of the body would have a response.
    let mut rest = String::new();
    socket.read_to_string(&mut rest).await.unwrap();
    assert_eq!(rest.trim(), "Continue");
}
