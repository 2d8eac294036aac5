//! Markup that several pages share.

use crate::{PATH, error::Error, request::cookie};
use http::request::Parts;
use maud::{DOCTYPE, Markup, html};

pub(crate) fn document(request: &Parts, title: &str, body: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" data-theme=[cookie(request, "luthier-theme")] {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Luthier" }
                link rel="icon" href={ (PATH) "/assets/icon.svg" };
                link rel="stylesheet" href={ (PATH) "/assets/console.css" };
                script type="module" src={ (PATH) "/assets/console.js" } {}
            }
            body { (body) }
        }
    }
}

pub(crate) fn brand() -> Markup {
    html! { a.brand href=(PATH) { img src={ (PATH) "/assets/icon.svg" } alt=""; "Luthier" } }
}

pub(crate) fn hidden(name: &str, value: &str) -> Markup {
    html! { input type="hidden" name=(name) value=(value); }
}

pub(crate) fn checkbox(name: &str, label: &str, is_checked: bool) -> Markup {
    html! { label { input type="checkbox" name=(name) checked[is_checked]; (label) } }
}

pub(crate) fn failure(error: &Error) -> Markup {
    html! { p.notice.bad role="alert" { b { (error.title()) ": " } (error.message) } }
}

pub(crate) fn empty(text: &str) -> Markup {
    html! { p.empty { (text) } }
}

/// Renders a part of a page, or the reason why only that part is missing.
pub(crate) fn section(title: &str, content: Result<Markup, Error>) -> Markup {
    html! { section { h2 { (title) } (content.unwrap_or_else(|error| failure(&error))) } }
}

pub(crate) fn table(headings: &[&str], rows: Markup) -> Markup {
    html! {
        div.scroll { table {
            thead { tr { @for heading in headings { th { (heading) } } } }
            tbody { (rows) }
        } }
    }
}

pub(crate) fn badge(tone: &str, text: &str) -> Markup {
    html! { span class={ "badge " (tone) } { (text) } }
}

pub(crate) fn status(text: &str) -> Markup {
    html! { @if !text.is_empty() { (badge(tone(text), text)) } }
}

/// Returns the CSS class for a status as kubectl prints it.
pub(crate) fn tone(status: &str) -> &'static str {
    const GOOD: [&str; 6] = ["Running", "Ready", "Active", "Bound", "Available", "True"];
    const BAD: [&str; 13] = [
        "Err", "Fail", "BackOff", "OOM", "Evicted", "NotReady", "Unknown", "Lost", "Invalid",
        "OutOf", "ExitCode", "Exceeded", "Cannot",
    ];
    const WAITING: [&str; 6] = [
        "Pending",
        "Creating",
        "Init",
        "Terminating",
        "Scheduling",
        "Warning",
    ];
    let has = |parts: &[&str]| parts.iter().any(|part| status.contains(part));
    match status {
        _ if GOOD.contains(&status) => "good",
        _ if has(&BAD) => "bad",
        _ if has(&WAITING) => "warn",
        _ => "idle",
    }
}
