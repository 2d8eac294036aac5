//! Runs one recorded scenario against a server.

use super::{
    compare::{self, Expected, Mode, Rules, canonical, compact_json, short, strip_messages},
    http::{Client, Lines, Response},
    placeholders::{Binding, Diff},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::{
    io,
    time::{Duration, Instant},
};

/// A short sequence of requests with their recorded responses.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Scenario {
    pub(crate) area: String,
    pub(crate) name: String,
    #[serde(default)]
    compare: Map<String, Value>,
    #[serde(default)]
    setup: Vec<Request>,
    steps: Vec<Step>,
    #[serde(default)]
    teardown: Vec<Request>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    method: String,
    path: String,
    #[serde(default)]
    query: Map<String, Value>,
    #[serde(default)]
    headers: Map<String, Value>,
    body: Option<Value>,
    #[serde(default)]
    anonymous: bool,
    #[serde(default)]
    unquoted: bool,
    poll_status: Option<u16>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Step {
    #[serde(flatten)]
    action: Action,
    response: Expected,
    #[serde(default)]
    poll: bool,
    poll_seconds: Option<f64>,
    #[serde(default)]
    settle: usize,
    #[serde(default)]
    events: Vec<Value>,
    #[serde(flatten)]
    rules: Rules,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Request(Request),
    Watch(Watch),
}

#[derive(Clone, Debug, Deserialize)]
struct Watch {
    path: String,
    #[serde(default)]
    query: Map<String, Value>,
    #[serde(default)]
    headers: Map<String, Value>,
}

/// An open watch, with the events received so far.
struct OpenWatch<'a> {
    lines: Lines,
    events: Vec<Value>,
    expected: &'a [Value],
    location: String,
}

#[expect(clippy::disallowed_methods, reason = "waits for a real server")]
fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "polls a real server")]
fn pause() {
    std::thread::sleep(Duration::from_millis(100));
}

/// Returns the current time in the format of the placeholder `TIME` or `MICROTIME`.
#[expect(
    clippy::disallowed_methods,
    reason = "requests to a real server carry the real time"
)]
fn time(name: &str) -> String {
    let format = if name == "TIME" {
        "%Y-%m-%dT%H:%M:%SZ"
    } else {
        "%Y-%m-%dT%H:%M:%S.%6fZ"
    };
    jiff::Timestamp::now().strftime(format).to_string()
}

/// Replays a scenario and returns the first difference from the recording, if any. `namespace` must
/// not have been used on the server.
pub(crate) fn run(
    client: &mut Client,
    scenario: &Scenario,
    namespace: String,
    lenient: bool,
) -> Option<Diff> {
    let mut binding = Binding::new(namespace, time);
    let managed = scenario.compare.get("managedFields") == Some(&json!(true));
    let mode = Mode { managed, lenient };
    let found = replay(client, scenario, &mut binding, mode).err();
    for request in &scenario.teardown {
        let _ = send(client, request, &binding);
    }
    found
}

fn replay(
    client: &mut Client,
    scenario: &Scenario,
    binding: &mut Binding,
    mode: Mode,
) -> Result<(), Diff> {
    for (i, request) in scenario.setup.iter().enumerate() {
        let location = format!("setup[{i}] {} {}", request.method, request.path);
        set_up(client, request, binding, &location)?;
    }
    let mut watches = Vec::new();
    for (i, step) in scenario.steps.iter().enumerate() {
        match &step.action {
            Action::Request(request) => {
                let location = format!("steps[{i}] {} {}", request.method, request.path);
                exchange(client, request, step, binding, &location, mode)?;
            }
            Action::Watch(watch) => {
                let location = format!("steps[{i}] watch {}", watch.path);
                watches.extend(open(client, watch, step, binding, location, mode)?);
            }
        }
    }
    watches
        .into_iter()
        .try_for_each(|watch| watch.finish(binding, mode))
}

fn set_up(
    client: &mut Client,
    request: &Request,
    binding: &Binding,
    location: &str,
) -> Result<(), Diff> {
    let end = now() + Duration::from_secs(20);
    loop {
        let response = send(client, request, binding)?;
        let failed = |want: String| {
            let body = String::from_utf8_lossy(&response.body);
            let got = format!("{} {}", response.status, short(&json!(body)));
            Err(Diff::new(location, want, got))
        };
        if request
            .poll_status
            .is_none_or(|wanted| wanted == response.status)
        {
            return match response.status {
                200..=202 | 409 => Ok(()),
                _ => failed("2xx or 409".to_owned()),
            };
        }
        if now() > end {
            return failed(format!("{:?} in time", request.poll_status));
        }
        pause();
    }
}

fn exchange(
    client: &mut Client,
    request: &Request,
    step: &Step,
    binding: &mut Binding,
    location: &str,
    mode: Mode,
) -> Result<(), Diff> {
    let end = now() + Duration::from_secs_f64(step.poll_seconds.unwrap_or(15.0));
    loop {
        let mut bound = binding.clone();
        let response = send(client, request, &bound)?;
        match compare::response(
            &step.response,
            &response,
            &mut bound,
            location,
            &step.rules,
            mode,
        ) {
            Ok(()) => {
                *binding = bound;
                return Ok(());
            }
            Err(diff) if !step.poll || now() > end => return Err(diff),
            Err(_) => pause(),
        }
    }
}

fn open<'a>(
    client: &Client,
    watch: &Watch,
    step: &'a Step,
    binding: &mut Binding,
    location: String,
    mode: Mode,
) -> Result<Option<OpenWatch<'a>>, Diff> {
    let mut query = watch.query.clone();
    query.entry("watch").or_insert(json!("true"));
    let target = target(&binding.fill_text(&watch.path)?, &query, binding)?;
    let headers = headers(&watch.headers, binding)?;
    let (response, lines) = client.stream(&target, &headers).map_err(transport)?;
    if response.status != 200 || step.response.status != 200 {
        compare::response(
            &step.response,
            &response,
            binding,
            &location,
            &step.rules,
            mode,
        )?;
        return Ok(None);
    }
    let mut open = OpenWatch {
        lines,
        events: vec![],
        expected: &step.events,
        location,
    };
    if step.settle > 0 {
        open.settle(step.settle);
    }
    Ok(Some(open))
}

impl OpenWatch<'_> {
    /// Waits for `count` events, then briefly for unexpected ones.
    fn settle(&mut self, count: usize) {
        let limit = now() + Duration::from_secs(8);
        while self.events.len() < count && !self.lines.ended && now() < limit {
            self.read(limit);
        }
        let quiet = now() + Duration::from_millis(400);
        while !self.lines.ended && now() < quiet {
            self.read(quiet);
        }
    }

    fn read(&mut self, until: Instant) {
        for line in self.lines.next(until.saturating_duration_since(now())) {
            let bookmark =
                line.contains("\"BOOKMARK\"") && !line.contains("k8s.io/initial-events-end");
            if !line.trim().is_empty() && !bookmark {
                self.events
                    .push(serde_json::from_str(&line).unwrap_or(json!(line)));
            }
        }
    }

    fn finish(mut self, binding: &mut Binding, mode: Mode) -> Result<(), Diff> {
        self.settle(self.expected.len());
        let normalize = |event: &Value| {
            let mut event = canonical(event, mode.managed);
            if let (true, Some(object)) = (mode.lenient, event.get_mut("object")) {
                *object = strip_messages(object.take());
            }
            event
        };
        for (i, want) in self.expected.iter().enumerate() {
            let location = format!("{}.events[{i}]", self.location);
            let Some(got) = self.events.get(i) else {
                return Err(Diff::new(location, want.clone(), "(none)"));
            };
            binding.compare(&normalize(want), &normalize(got), &location)?;
        }
        match self.events.get(self.expected.len()) {
            None => Ok(()),
            Some(more) => {
                let location = format!("{}.events[{}]", self.location, self.expected.len());
                Err(Diff::new(location, "(none)", more.clone()))
            }
        }
    }
}

fn transport(e: io::Error) -> Diff {
    Diff::new("transport", "an HTTP response", e.to_string())
}

fn send(client: &mut Client, request: &Request, binding: &Binding) -> Result<Response, Diff> {
    let path = if request.unquoted {
        unquote(&request.path)
    } else {
        request.path.clone()
    };
    let target = target(&binding.fill_text(&path)?, &request.query, binding)?;
    let headers = headers(&request.headers, binding)?;
    let body = request.body.as_ref().map(|b| binding.fill(b)).transpose()?;
    let body = body.filter(|b| !b.is_null()).map(|b| encode(&b));
    let sent = client.request(
        &request.method,
        &target,
        &headers,
        body.as_deref().map(str::as_bytes),
        request.anonymous,
    );
    sent.map_err(transport)
}

fn headers(
    recorded: &Map<String, Value>,
    binding: &Binding,
) -> Result<Vec<(String, String)>, Diff> {
    let filled =
        |(k, v): (&String, &Value)| Ok((k.clone(), binding.fill_text(v.as_str().unwrap_or(""))?));
    recorded.iter().map(filled).collect()
}

fn encode(body: &Value) -> String {
    let text = |v: &Value, key: &str| v.get(key).and_then(Value::as_str).unwrap_or("").to_owned();
    if let Some(repeat) = body.get("$repeat") {
        let times = repeat.get("times").and_then(Value::as_u64).unwrap_or(0) as usize;
        return text(repeat, "before")
            + &text(repeat, "text").repeat(times)
            + &text(repeat, "after");
    }
    match body.get("$raw") {
        Some(_) => text(body, "$raw"),
        None => compact_json(body),
    }
}

fn target(path: &str, query: &Map<String, Value>, binding: &Binding) -> Result<String, Diff> {
    let mut pairs = Vec::new();
    for (key, value) in query {
        let values = value
            .as_array()
            .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
        for value in values {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            pairs.push(format!(
                "{}={}",
                quote(key),
                quote(&binding.fill_text(&text)?)
            ));
        }
    }
    let separator = if pairs.is_empty() { "" } else { "?" };
    Ok(format!("{path}{separator}{}", pairs.join("&")))
}

/// Percent-encodes `s` as in a form, with `+` for a space.
fn quote(s: &str) -> String {
    let mut out = String::new();
    for b in s.bytes() {
        match b {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'.' | b'-' | b'~' => {
                out.push(char::from(b));
            }
            b' ' => out.push('+'),
            b => out.push_str(&format!("%{b:02X}")),
        }
    }
    out
}

fn unquote(s: &str) -> String {
    let (mut out, mut rest) = (Vec::new(), s.as_bytes());
    while let Some((first, more)) = rest.split_first() {
        let code = more
            .get(..2)
            .filter(|_| *first == b'%')
            .and_then(|h| std::str::from_utf8(h).ok());
        match code.and_then(|h| u8::from_str_radix(h, 16).ok()) {
            Some(b) => {
                out.push(b);
                rest = &more[2..];
            }
            None => {
                out.push(*first);
                rest = more;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_target_is_encoded_as_in_the_recording() {
        let binding = Binding::new("gaaaaaaa".to_owned(), |_| String::new());
        let query = json!({"fieldSelector": "metadata.name=$NS", "x": ["a b", "ü"]});
        let query = query.as_object().expect("the query should be an object");
        let target = target("/api/v1", query, &binding).expect("the placeholders should be bound");
        assert_eq!(
            target,
            "/api/v1?fieldSelector=metadata.name%3Dgaaaaaaa&x=a+b&x=%C3%BC"
        );
        assert_eq!(unquote("/a%20b%zz%"), "/a b%zz%");
    }

    #[test]
    fn bodies_can_be_long_or_not_json() {
        assert_eq!(encode(&json!({"$raw": "{"})), "{");
        assert_eq!(
            encode(&json!({"$repeat": {"before": "[", "text": "1,", "times": 2, "after": "1]"}})),
            "[1,1,1]"
        );
    }
}
