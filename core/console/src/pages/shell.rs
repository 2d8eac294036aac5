//! A shell in a container. One long response carries the screen, and short requests carry the keys,
//! so the server that mounts the console needs no WebSockets.

use super::{object::Object, pod};
use crate::{
    api::{Fields, REQUEST_TIMEOUT, timed_out},
    context::Context,
    error::{Error, Result},
    request::url,
    response::{self, Response},
    stream::Output,
    terminal::{Input, Size, Terminal},
};
use futures::{SinkExt, StreamExt};
use luthier_env::lock;
use maud::{Markup, html};
use serde_json::{Value, json};
use std::{sync::Mutex, time::Duration};
use tokio::sync::{Notify, mpsc};

const START: &str = "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh";
const FRAME_INTERVAL: Duration = Duration::from_millis(25);
const MAX_QUEUED_INPUTS: usize = 8;
const MAX_INPUT_BYTES: usize = 64 << 10;

// The channels of the protocol `v4.channel.k8s.io` and its successor.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;

pub(super) fn tab(pod: &Object<'_>) -> Markup {
    html! {
        form.toolbar id="shell" method="post" {
            (pod.cx.csrf_field())
            (pod::container_select(pod))
            input name="command" aria-label="Command" placeholder="bash or sh";
            button { "Connect" }
            span.muted id="hint" { "Shift+Tab leaves the terminal." }
        }
        div.terminal {
            pre.screen id="terminal" {}
            textarea id="keys" aria-label="Terminal input" aria-describedby="hint"
                autocapitalize="off" autocomplete="off" spellcheck="false" {}
        }
    }
}

/// Passes keys to a shell of this session.
pub(super) async fn input(cx: &Context) -> Result<Response> {
    let ended = || Error::new(404, "The shell has ended.");
    let shell = lock(&cx.session.shells)
        .get(cx.params.get("shell"))
        .cloned();
    let input = Input {
        text: cx.params.get("text").into(),
        size: requested_size(cx),
        scroll: cx.params.get("scroll").parse().unwrap_or(0),
    };
    if input.text.len() > MAX_INPUT_BYTES {
        return Err(Error::new(
            413,
            format!("the input exceeds {MAX_INPUT_BYTES} bytes"),
        ));
    }
    shell
        .ok_or_else(ended)?
        .send(input)
        .await
        .map_err(|_| ended())?;
    Ok(response::json(200, &json!({})))
}

pub(super) async fn run(pod: &Object<'_>, output: &Output) -> Result<String> {
    let cx = pod.cx;
    let env = &pod.cx.api.env;
    let size = requested_size(cx).ok_or_else(|| Error::invalid("rows and columns are required"))?;
    let screen = cx.memory.share.charge();
    screen.grow_to(size.bytes())?;
    let (mut sink, mut source) = connect(pod).await?.into_stream().split();
    let (sender, mut inputs) = mpsc::channel(MAX_QUEUED_INPUTS);
    let id = cx.session.shell_ids.next(env);
    lock(&cx.session.shells).retain(|_, shell| !shell.is_closed());
    lock(&cx.session.shells).insert(id.clone(), sender.clone());
    output.send(json!({ "shell": id })).await;

    let terminal = Mutex::new(Terminal::new(size));
    let changed = Notify::new();
    let frame = || json!({ "screen": lock(&terminal).frame() });
    let lost = || Error::new(502, "The connection to the container was lost.");
    let write = async {
        let mut next = Some(Input {
            size: Some(size),
            ..Input::default()
        });
        while let Some(input) = next {
            screen.grow_to(input.size.map_or(0, Size::bytes))?;
            lock(&terminal).apply(&input);
            changed.notify_one();
            for message in messages(&input) {
                // The reading side reports a closed connection, with the exit status if any.
                let _ = sink.send(message.into()).await;
            }
            next = inputs.recv().await;
        }
        Err::<String, _>(lost())
    };
    let read = async {
        while let Some(Ok(message)) = source.next().await {
            if !message.is_binary() {
                continue;
            }
            match &message.into_data()[..] {
                [STDOUT, bytes @ ..] => {
                    cx.api.before_work(bytes.len()).await;
                    if let Some(text) = lock(&terminal).write(bytes) {
                        // Waiting could deadlock with a program that queries and never reads.
                        let _ = sender.try_send(Input {
                            text,
                            ..Input::default()
                        });
                    }
                    changed.notify_one();
                    // A program can write faster than this reads. The loop would then keep its
                    // user's thread for good, and see neither keys nor a disconnect.
                    tokio::task::yield_now().await;
                }
                [STATUS, status @ ..] if !status.is_empty() => {
                    let status: Value = cx.api.decode(status)?;
                    return Ok(format!("The shell has ended. {}", status.text("/message")));
                }
                _ => {}
            }
        }
        Err(lost())
    };
    let draw = async {
        loop {
            changed.notified().await;
            cx.api.before_work(0).await;
            output.send(frame()).await;
            env.sleep(FRAME_INTERVAL).await;
        }
    };
    let result = luthier_env::select! {
        result = write => result,
        () = draw => Err(lost()),
        result = read => result,
    };
    output.send(frame()).await;
    result
}

fn requested_size(cx: &Context) -> Option<Size> {
    Size::parse(cx.params.get("rows"), cx.params.get("columns"))
}

async fn connect(pod: &Object<'_>) -> Result<kube::client::Connection> {
    let command = match pod.cx.params.get("command").trim() {
        "" => vec!["/bin/sh", "-c", START],
        given => given.split_whitespace().collect(),
    };
    let mut options = vec![("container", pod::chosen_container(pod))];
    options.extend(["stdin", "stdout", "tty"].map(|name| (name, "true")));
    options.extend(command.into_iter().map(|word| ("command", word)));
    let request = http::Request::get(url(&(pod.api_path() + "/exec"), &options)).body(Vec::new());
    let request = request.map_err(|error| Error::invalid(error.to_string()))?;
    let api = &pod.cx.api;
    let connection = api
        .env
        .timeout(REQUEST_TIMEOUT, api.client.connect(request));
    Ok(connection.await.map_err(timed_out)??)
}

fn messages(input: &Input) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    if let Some(size) = input.size {
        let size = json!({ "Width": size.columns, "Height": size.rows }).to_string();
        messages.push([&[RESIZE], size.as_bytes()].concat());
    }
    if !input.text.is_empty() {
        messages.push([&[STDIN], input.text.as_bytes()].concat());
    }
    messages
}
