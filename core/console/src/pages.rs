//! The routes behind the login, and the loop that keeps a page current.

mod actions;
mod apply;
mod describe;
mod drain;
mod frame;
mod health;
mod history;
mod list;
mod logs;
mod missing;
mod object;
mod overview;
mod owned;
mod pod;
mod problems;
mod shell;
mod summary;

use crate::{
    context::Context,
    error::{Error, Result},
    mask,
    request::{header_text, url},
    response::{self, Response},
    session::digest,
    stream::{self, Output},
    view, yaml,
};
use futures::{FutureExt, future::BoxFuture};
use maud::{Markup, html};
use object::{Address, Object};
use std::time::Duration;

/// The shortest time between two renderings of a live page.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// A live page pauses for this multiple of the time that it took to render, which bounds its load.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// Ages and metrics change without a watch event.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Every link of a page repeats the namespace. A real one has at most 63 bytes.
const MAX_NAMESPACE_BYTES: usize = 256;

/// The content of `<main>`.
struct Page {
    title: String,
    content: Markup,
    code: u16,
    is_live: bool,
}

impl Page {
    fn new(title: &str, content: Markup) -> Self {
        Self {
            title: title.into(),
            content,
            code: 200,
            is_live: false,
        }
    }

    fn live(self) -> Self {
        Self {
            is_live: true,
            ..self
        }
    }

    /// Presents an error, unless it calls for a new login.
    fn failed(error: Error) -> Result<Self> {
        if error.code == 401 {
            return Err(Error::new(
                401,
                "The API no longer accepts the session's credentials.",
            ));
        }
        let content =
            html! { h1 { (error.title()) } p.notice.bad role="alert" { (error.message) } };
        Ok(Self {
            code: error.code,
            ..Self::new(error.title(), content)
        })
    }
}

pub(crate) fn not_found() -> Error {
    Error::new(404, "the console has no such page")
}

pub(crate) async fn respond(cx: Context) -> Result<Response> {
    let in_path = cx.segments.get(2).map_or(0, String::len);
    if in_path.max(cx.params.get("namespace").len()) > MAX_NAMESPACE_BYTES {
        return Err(Error::invalid(format!(
            "the namespace exceeds {MAX_NAMESPACE_BYTES} bytes"
        )));
    }

    if header_text(&cx.request, "accept") == Some("application/x-ndjson") {
        return stream::respond(cx, |cx, out| {
            async move { produce(&cx, &out).await }.boxed()
        });
    }
    if cx.is_post() && route(&cx) == ["input"] {
        return shell::input(&cx).await;
    }

    let _turn = cx.memory.share.turn(&cx.api.env).await?;
    let scope = cx.memory.scope();
    let page = match (cx.is_post(), &route(&cx)[..]) {
        (true, ["r", _, _, _, action]) if *action != "edit" => {
            match actions::perform(&cx, action).await {
                Ok(next) => return Ok(response::redirect(&next)),
                Err(error) => Err(error),
            }
        }
        (false, ["r", "pods", _, _, "download"]) => match logs::download(&cx).await {
            Ok(file) => return Ok(file),
            Err(error) => Err(error),
        },
        _ => render(&cx).await,
    };
    let page = page.or_else(Page::failed)?;

    cx.api.before_work(page.content.0.len()).await;
    let document = view::document(&cx.request, &page.title, frame::around(&cx, &page).await);
    drop(scope);
    Ok(response::html_bytes(
        page.code,
        cx.memory.share.hold(document.0)?,
    ))
}

/// Returns whether a request is for a page whose form has YAML.
pub(crate) fn is_editor(cx: &Context) -> bool {
    matches!(route(cx)[..], ["apply"] | ["r", _, _, _, "edit"])
}

fn route(cx: &Context) -> Vec<&str> {
    cx.segments.iter().map(String::as_str).collect()
}

fn render(cx: &Context) -> BoxFuture<'_, Result<Page>> {
    match route(cx)[..] {
        [""] => overview::page(cx).boxed(),
        ["apply"] => apply::page(cx).boxed(),
        ["health"] => health::page(cx).boxed(),
        ["kinds"] => list::kinds(cx).boxed(),
        ["r", kind] => list::page(cx, kind).boxed(),
        ["r", _, _, _] => tab(cx, "").boxed(),
        ["r", _, _, _, name] => tab(cx, name).boxed(),
        _ => async { Err(not_found()) }.boxed(),
    }
}

async fn tab(cx: &Context, name: &str) -> Result<Page> {
    let address = Address::of(cx).await?;
    let object = match Object::at(cx, address).await {
        Err(error) if error.code == 404 => {
            return Ok(Page {
                is_live: name.is_empty(),
                ..missing::page(cx, &address, &error).await
            });
        }
        found => found?,
    };

    let mut code = 200;
    let content = match (&*object.kind.id, name) {
        (_, "") => summary::tab(&object).await,
        (_, "yaml") => yaml_tab(&object),
        (_, "history") if object.has_rollouts() => history::tab(&object).await,
        (_, "owned") => owned::tab(&object).await,
        (_, "delete") => Ok(actions::confirm_delete(&object)),
        (_, "edit") => {
            let editor = apply::edit(&object).await?;
            code = editor.code;
            Ok(editor.content)
        }
        (_, "logs") if object.has_logs() => Ok(logs::tab(&object)),
        ("pods", "shell") => Ok(shell::tab(&object)),
        ("nodes", "drain") => drain::tab(&object).await,
        _ => return Err(not_found()),
    };
    let content = content.unwrap_or_else(|error| {
        code = error.code;
        view::failure(&error)
    });
    let header = object.header(name, actions::buttons(&object).await);
    Ok(Page {
        code,
        is_live: matches!(name, "" | "yaml" | "owned" | "history"),
        ..Page::new(object.name, html! { (header) (content) })
    })
}

fn yaml_tab(object: &Object<'_>) -> Result<Markup> {
    let cx = object.cx;
    let text = if cx.reveals_secrets() {
        yaml::print(&cx.memory, &object.value, &[])?
    } else {
        yaml::print(&cx.memory, &mask::hide(&object.value, None), &[])?
    };
    Ok(html! {
        @if mask::is_secret(&object.value) { div.toolbar { (reveal_switch(cx)) } }
        (yaml::highlighted(&text))
    })
}

/// Renders the link that shows or hides the values of a Secret on the current page.
fn reveal_switch(cx: &Context) -> Markup {
    html! {
        @if cx.reveals_secrets() { a.button href=(cx.path()) { "Hide values" } }
        @else { a.button href=(url(cx.path(), &[("reveal", "on")])) { "Show values" } }
    }
}

async fn produce(cx: &Context, output: &Output) -> Result<String> {
    match (cx.is_post(), &route(cx)[..]) {
        (false, ["r", _, _, _, "logs"]) => logs::follow(&Object::read(cx).await?, output).await,
        (true, ["r", "pods", _, _, "shell"]) => shell::run(&Object::read(cx).await?, output).await,
        (true, ["r", "nodes", _, _, "drain"]) => drain::run(&Object::read(cx).await?, output).await,
        (false, _) if is_editor(cx) => {
            // The heartbeats keep the session of an open editor from idling out.
            output.html(&html! {}).await;
            std::future::pending().await
        }
        (false, _) => keep_current(cx, output).await,
        (true, _) => Err(not_found()),
    }
}

/// Sends the page whenever it differs from the last one sent.
async fn keep_current(cx: &Context, output: &Output) -> Result<String> {
    let env = &cx.api.env;
    let mut sent = String::new();
    loop {
        let turn = cx.memory.share.turn(env).await?;
        let scope = cx.memory.scope();
        let started = env.now();
        let page = render(cx).await.or_else(Page::failed)?;
        let pause = ((env.now() - started) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);

        cx.api.before_work(page.content.0.len()).await;
        drop(scope);
        let previous = std::mem::replace(&mut sent, digest(&page.content.0));
        let line = (previous != sent).then(|| output.page_line(&page.content));
        // A browser that does not read must hold only the line.
        drop((page, turn));
        if let Some(line) = line {
            output.send_line(line?).await;
        }

        env.sleep(pause).await;
        let _ = env.timeout(POLL_INTERVAL, cx.changed()).await;
    }
}
