//! Tests of the client, the server and the watcher against each other.

use crate::{
    Client, Code, HandlerError, Instances, Plugin, PluginHandler, RpcError, Server, Watcher, bind,
};
use async_trait::async_trait;
use futures::{StreamExt, stream};
use luthier_env::{Cancel, Env};
use std::{
    fs,
    future::{pending, ready},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

const TIMEOUT: Duration = Duration::from_secs(60);

fn serve(server: Server, socket: &Path) -> Cancel {
    fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let cancel = Cancel::new();
    let serving = server.serve(bind(socket).unwrap(), cancel.clone());
    Env::real().spawn("server", serving).detach();
    cancel
}

fn example_server() -> Server {
    let refusal = RpcError::new(Code::NotFound, "no such thing");
    Server::new(Env::real())
        .with_unary("/t.T/Echo", |text: String| ready(Ok(text)))
        .with_unary("/t.T/Fail", move |(): ()| {
            ready(Err::<(), _>(refusal.clone()))
        })
        .with_unary("/t.T/Hang", |(): ()| pending::<Result<(), RpcError>>())
        .with_stream("/t.T/Count", |end: u32| {
            stream::iter((0..end).map(Ok)).chain(stream::pending())
        })
}

#[tokio::test]
async fn calls_return_responses_statuses_and_deadlines_on_a_long_path() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("d".repeat(150)).join("t.sock");
    serve(example_server(), &socket);
    let client = Client::new(Env::real(), socket);

    let text = "x".repeat(100_000);
    let echoed = client.call::<String>("/t.T/Echo", &text, TIMEOUT).await;
    assert!(echoed == Ok(text));

    let failed = client.call::<()>("/t.T/Fail", &(), TIMEOUT).await;
    let expected = "rpc error: code = NotFound desc = no such thing";
    assert_eq!(failed.unwrap_err().to_string(), expected);

    let unknown = client.call::<()>("/t.T/Other", &(), TIMEOUT).await;
    assert_eq!(unknown.unwrap_err().code, Code::Unimplemented);

    let hung = client.call::<()>("/t.T/Hang", &(), Duration::from_millis(20));
    assert_eq!(hung.await.unwrap_err().code, Code::DeadlineExceeded);
}

#[tokio::test]
async fn client_notices_a_stopped_server_and_connects_to_the_next() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("t.sock");
    let first = serve(example_server(), &socket);
    let client = Client::new(Env::real(), &socket);
    let closed = client.connect().await.unwrap();
    let mut numbers = client.stream::<u32>("/t.T/Count", &2u32).await.unwrap();
    assert_eq!(numbers.message().await, Ok(Some(0)));
    assert_eq!(numbers.message().await, Ok(Some(1)));

    first.cancel();
    assert_eq!(numbers.message().await.unwrap_err().code, Code::Unavailable);
    closed.cancelled().await;
    assert_eq!(client.connect().await.unwrap_err().code, Code::Unavailable);

    serve(example_server(), &socket);
    assert_eq!(client.call("/t.T/Echo", &(), TIMEOUT).await, Ok(()));
}

/// A handler that reports its calls. It hangs for the plugin `slow` and rejects the plugin `bad`.
struct Recorder(UnboundedSender<String>);

#[async_trait]
impl PluginHandler for Recorder {
    async fn register(&self, plugin: &Plugin) -> Result<(), HandlerError> {
        self.0.send(format!("+{}", plugin.name)).unwrap();
        match plugin.name.as_str() {
            "slow" => pending().await,
            "bad" => Err("unsupported version".into()),
            _ => Ok(()),
        }
    }

    async fn deregister(&self, plugin: &Plugin) {
        self.0.send(format!("-{}", plugin.name)).unwrap();
    }
}

fn watch(directory: &Path) -> UnboundedReceiver<String> {
    let (sender, calls) = unbounded_channel();
    let watcher =
        Watcher::new(Env::real(), directory).with_handler("T", Arc::new(Recorder(sender)));
    Env::real()
        .spawn("watcher", watcher.run(Cancel::new()))
        .detach();
    calls
}

/// Starts a plugin, and returns the outcomes of its registrations.
fn announce(kind: &str, name: &str, socket: &Path) -> UnboundedReceiver<String> {
    let (sender, statuses) = unbounded_channel();
    let plugin = Plugin::new(name, socket, &["1"]);
    let server = Server::new(Env::real()).with_registration(kind, &plugin, move |status| {
        let _ = sender.send(status.map_or_else(|error| error.to_string(), |()| "ok".into()));
    });
    serve(server, socket);
    statuses
}

async fn next(receiver: &mut UnboundedReceiver<String>) -> String {
    let received = Env::real().timeout(TIMEOUT, receiver.recv()).await;
    received.unwrap().unwrap()
}

#[tokio::test]
async fn watcher_follows_sockets_that_exist_appear_are_replaced_and_vanish() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    drop(bind(&root.join("stale.sock")).unwrap());
    announce("T", "hidden", &root.join(".hidden.sock"));
    let mut statuses = announce("T", "early", &root.join("early.sock"));
    let mut calls = watch(root);
    assert_eq!(next(&mut calls).await, "+early");
    assert_eq!(next(&mut statuses).await, "ok");

    announce("T", "nested", &root.join("a/b/nested.sock"));
    assert_eq!(next(&mut calls).await, "+nested");

    announce("T", "successor", &root.join("early.sock"));
    assert_eq!(next(&mut calls).await, "-early");
    assert_eq!(next(&mut calls).await, "+successor");

    announce("T", "revived", &root.join("stale.sock"));
    assert_eq!(next(&mut calls).await, "+revived");

    fs::remove_file(root.join("a/b/nested.sock")).unwrap();
    assert_eq!(next(&mut calls).await, "-nested");
}

#[tokio::test]
async fn hanging_registration_delays_no_other_and_ends_with_its_socket() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut calls = watch(root);
    announce("T", "slow", &root.join("slow.sock"));
    assert_eq!(next(&mut calls).await, "+slow");

    announce("T", "fast", &root.join("fast.sock"));
    assert_eq!(next(&mut calls).await, "+fast");

    fs::remove_file(root.join("slow.sock")).unwrap();
    assert_eq!(next(&mut calls).await, "-slow");
}

#[tokio::test]
async fn rejected_plugin_is_sent_the_reason_and_retried() {
    let directory = tempfile::tempdir().unwrap();
    let _calls = watch(directory.path());
    let mut bad = announce("T", "bad", &directory.path().join("bad.sock"));
    let mut foreign = announce("Other", "x", &directory.path().join("x.sock"));

    for _ in 0..2 {
        assert!(next(&mut bad).await.ends_with("unsupported version"));
    }
    assert!(next(&mut foreign).await.ends_with("for plugin type: Other"));
}

#[test]
fn name_stays_registered_until_its_last_instance_leaves() {
    let old = Plugin::new("driver", "/old.sock", &[]);
    let new = Plugin::new("driver", "/new.sock", &[]);
    let mut instances = Instances::default();
    instances.insert(&old, 1);
    instances.insert(&new, 2);
    assert!(instances.get("driver").eq([&2, &1]));

    assert_eq!(instances.remove(&old), Some(1));
    assert!(instances.names().eq(["driver"]));
    assert_eq!(instances.remove(&new), Some(2));
    assert_eq!(instances.names().count(), 0);
}
