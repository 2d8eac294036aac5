use super::*;
use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
};

#[test]
fn star_in_a_name_pattern_matches_any_text() {
    assert!(
        matches_pattern("a*c*", "abcd") && matches_pattern("*", "") && matches_pattern("ab", "ab")
    );
    assert!(!matches_pattern("a*c", "abcd") && !matches_pattern("", "a"));
}

/// Reads one request and responds to it. Returns whether the client is still connected.
fn respond(client: &mut TcpStream) -> bool {
    let mut request = Vec::new();
    let mut byte = [0];
    while !request.ends_with(b"\r\n\r\n") {
        if client.read(&mut byte).unwrap_or(0) == 0 {
            return false;
        }
        request.push(byte[0]);
    }
    let request = String::from_utf8(request).expect("the request should be UTF-8");
    if request.contains("watch=true") {
        let event = r#"{"type":"ADDED","object":{"uid":"01234567-89ab-cdef-0123-456789abcdef"}}"#;
        let line = format!("{event}\n");
        let (one, two) = line.split_at(20);
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let text = format!(
            "{head}{:x}\r\n{one}\r\n{:x}\r\n{two}\r\n",
            one.len(),
            two.len()
        );
        return client.write_all(text.as_bytes()).is_ok();
    }
    let token = request.contains("Authorization: Bearer secret\r\n");
    let body = format!(r#"{{"uid":"01234567-89ab-cdef-0123-456789abcdef","token":{token}}}"#);
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    client.write_all((head + &body).as_bytes()).is_ok()
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a server for a blocking client")]
fn scenario_replays_over_tcp_and_reports_differences() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a loopback port should be free");
    let port = listener
        .local_addr()
        .expect("the listener should be bound")
        .port();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            std::thread::spawn(move || while respond(&mut client) {});
        }
    });
    let options = Options {
        token: Some("secret".to_owned()),
        ..Options::default()
    };
    let mut client = Client::new(
        server(&format!("http://127.0.0.1:{port}"), &options).expect("the URL should parse"),
    );
    let get = |anonymous: bool| json!({"method": "GET", "path": "/x", "anonymous": anonymous});
    let step = |anonymous: bool, token: bool| {
        let headers = json!({"content-type": "application/json"});
        let body = json!({"uid": "$UID1", "token": token});
        json!({"request": get(anonymous), "response": {"status": 200, "headers": headers, "body": body}})
    };
    let watch = |uid: &str| {
        let events = json!([{"type": "ADDED", "object": {"uid": uid}}]);
        json!({"watch": {"path": "/x"}, "response": {"status": 200}, "events": events, "settle": 1})
    };
    let mut play = |steps: serde_json::Value| {
        let scenario = json!({"area": "a", "name": "n", "setup": [get(false)], "steps": steps});
        let scenario = serde_json::from_value(scenario).expect("the scenario should decode");
        scenario::run(&mut client, &scenario, "gaaaaaaa".to_owned(), false).map(|d| d.location)
    };
    assert_eq!(
        play(json!([
            step(false, true),
            watch("$UID1"),
            step(true, false)
        ])),
        None
    );
    let other = play(json!([step(false, true), watch("other")]));
    assert_eq!(
        other.as_deref(),
        Some("steps[1] watch /x.events[0].object.uid")
    );
    assert_eq!(
        play(json!([step(false, false)])).as_deref(),
        Some("steps[0] GET /x.body.token")
    );
}
