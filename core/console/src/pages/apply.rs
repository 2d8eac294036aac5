//! The YAML editor, which writes only a text whose dry run the user has seen.
//!
//! "Apply YAML" is a server-side apply. "Edit" replaces one object, so that it can remove fields of
//! other managers.

use super::{Page, missing, object::Object};
use crate::{
    api::{Fields, JSON},
    budget::estimate::{self, MARKUP_COPIES},
    context::Context,
    discovery::{Kind, Kinds},
    error::{Error, Result},
    mask,
    request::{check_name, url},
    session::digest,
    view, yaml,
};
use http::Method;
use maud::{Markup, html};
use serde_json::Value;
use std::{borrow::Cow, time::Duration};

const APPLY: &str = "application/apply-patch+yaml";
/// The wait for a kind whose definition was just applied: attempts, and the time between them.
const DISCOVERY_RETRIES: (usize, Duration) = (25, Duration::from_millis(200));

/// The outcome of a submitted form.
#[derive(Default)]
struct Report {
    parts: Vec<Markup>,
    /// The status code of the first failure.
    failure: Option<u16>,
    is_written: bool,
}

impl Report {
    fn add(&mut self, title: &str, result: Result<Markup>) {
        self.failure = self.failure.or(result.as_ref().err().map(|e| e.code));
        self.parts.push(view::section(title, result));
    }
}

/// The outcome for one object.
struct Change {
    summary: Markup,
    /// An error if it is too large to show, which does not make the write a failure.
    diff: Result<Markup>,
}

impl Change {
    fn show(self, cx: &Context) -> Markup {
        let diff = self.diff.and_then(|diff| {
            cx.memory.add(diff.0.len() * MARKUP_COPIES)?;
            Ok(diff)
        });
        html! {
            (self.summary)
            @match diff {
                Ok(diff) => { (diff) }
                Err(error) => { p.notice.warn { "The diff is not shown: " (error.message) } }
            }
        }
    }
}

pub(super) async fn page(cx: &Context) -> Result<Page> {
    let namespace = match cx.params.get("namespace").trim() {
        "" => "default",
        given => given,
    };
    prepare_form(cx).await?;
    let mut report = Report {
        is_written: is_confirmed(cx, ""),
        ..Report::default()
    };
    if cx.is_post() {
        match parse_without_masks(cx) {
            Ok(objects) => apply_all(cx, &objects, namespace, &mut report).await,
            Err(error) => report.add("Nothing was changed", Err(error)),
        }
    }
    let options = html! {
        label { "Default namespace" input name="namespace" value=(namespace); }
        (view::checkbox("force", "Take over fields from other managers", cx.params.has("force")))
    };
    let text = if cx.is_post() {
        Cow::Borrowed(cx.params.get("yaml"))
    } else {
        Cow::Owned(missing::skeleton(cx, namespace).await?)
    };
    let mut page = editor(cx, &text, "", options, &report);
    page.content = html! { h1 { (page.title) } (page.content) };
    Ok(page)
}

/// Parses the form's objects. Rejects a Secret that was copied from a page with its masks.
fn parse_without_masks(cx: &Context) -> Result<Vec<Value>> {
    let mut objects = yaml::parse(&cx.memory, cx.params.get("yaml"))?;
    for object in &mut objects {
        mask::restore(object, None)?;
    }
    Ok(objects)
}

/// Charges the text of a form, which the page shows again, and announces its parsing. Aliases can
/// make any text large.
async fn prepare_form(cx: &Context) -> Result {
    if !cx.is_post() {
        return Ok(());
    }
    cx.api.before_work(yaml::MAX_JSON_BYTES).await;
    let fields = ["yaml", "base"].map(|name| estimate::shown(cx.params.get(name)));
    cx.memory.add(fields.iter().sum())
}

async fn apply_all(cx: &Context, objects: &[Value], namespace: &str, report: &mut Report) {
    for (index, object) in objects.iter().enumerate() {
        let namespace = match object.text("/metadata/namespace") {
            "" => namespace,
            own => own,
        };
        let earlier = &objects[..index];
        let is_new_kind = earlier.iter().any(|other| defines(other, object));
        let is_in_new_namespace = (earlier.iter())
            .any(|other| other["kind"] == "Namespace" && other["metadata"]["name"] == namespace);
        let is_dry = !report.is_written;

        let scope = cx.memory.scope();
        let result = match find_kind(cx, object, is_new_kind && !is_dry).await {
            Ok(kind) => match apply(cx, &kind, namespace, object, is_dry).await {
                Err(Error { code: 404, .. }) if is_dry && is_in_new_namespace => {
                    Ok(unchecked(cx, object, "namespace"))
                }
                result => result,
            },
            Err(Error { code: 404, .. }) if is_dry && is_new_kind => {
                Ok(unchecked(cx, object, "kind"))
            }
            Err(error) => Err(error),
        };
        drop(scope);

        // Of the work on one object, only its markup is kept.
        let result = result.map(|change| change.show(cx));
        report.add(
            &format!("{} {}", object.text("/kind"), object.text("/metadata/name")),
            result,
        );
    }
}

fn defines(definition: &Value, object: &Value) -> bool {
    definition["kind"] == "CustomResourceDefinition"
        && definition["spec"]["names"]["kind"] == object["kind"]
        && object.text("/apiVersion").split('/').next() == definition["spec"]["group"].as_str()
}

fn unchecked(cx: &Context, object: &Value, missing: &str) -> Change {
    Change {
        summary: html! {
            p { (view::badge("warn", "Not checked")) " Its " (missing) " is created first." }
        },
        diff: yaml::print(&cx.memory, &shown(cx, object, None), &[])
            .map(|text| yaml::diff("", &text)),
    }
}

async fn find_kind(cx: &Context, object: &Value, is_expected: bool) -> Result<Kind> {
    let mut kind = cx.kinds().await?.of(object).cloned();
    let (attempts, interval) = DISCOVERY_RETRIES;
    for _ in 0..attempts {
        if kind.is_ok() || !is_expected {
            break;
        }
        cx.api.env.sleep(interval).await;
        let _scope = cx.memory.scope();
        kind = Kinds::read(&cx.api).await?.of(object).cloned();
    }
    kind
}

async fn apply(
    cx: &Context,
    kind: &Kind,
    namespace: &str,
    object: &Value,
    is_dry: bool,
) -> Result<Change> {
    let name = object.text("/metadata/name");
    check_name(name).and(check_name(namespace))?;
    if name.is_empty() {
        let url = write_url(&kind.collection(namespace), is_dry);
        let written = cx.api.write(Method::POST, &url, JSON, object).await?;
        return Ok(change(cx, kind, None, &written, is_dry));
    }
    let path = kind.api_path(namespace, name);
    let before = match cx.api.get(&path).await {
        Err(Error { code: 404, .. }) => None,
        found => Some(found?),
    };
    let url = url(
        &write_url(&path, is_dry),
        &[("force", &cx.params.has("force").to_string())],
    );
    let written = cx.api.write(Method::PATCH, &url, APPLY, object).await?;
    Ok(change(cx, kind, before.as_ref(), &written, is_dry))
}

pub(super) async fn edit(object: &Object<'_>) -> Result<Page> {
    let cx = object.cx;
    let mut report = Report::default();
    prepare_form(cx).await?;
    let (mut text, mut base) = text_and_base(cx, object.kind, &object.value)?;
    if cx.is_post() {
        report.is_written = is_confirmed(cx, &base);
        if cx.params.get("base") != base {
            report.parts.push(html! { p.notice.warn role="alert" {
                "The object has changed since you opened it. The diff compares your text with the "
                "current object, so it includes the changes that you would undo."
            } });
        }
        text = cx.params.get("yaml").into();
        let is_dry = !report.is_written;
        let written = replace(object, &text, is_dry).await;
        match &written {
            Ok(_) if is_dry => {}
            Ok((stored, _)) => {
                (text, base) =
                    text_and_base(cx, object.kind, stored).map_err(Error::after_write)?;
            }
            Err(_) => base = cx.params.get("base").into(),
        }
        let change =
            written.map(|new| change(cx, object.kind, Some(&object.value), &new, is_dry).show(cx));
        report.add("Changes", change);
    }

    let options = html! {
        (view::hidden("base", &base))
        @if mask::is_secret(&object.value) {
            (view::hidden("reveal", cx.params.get("reveal")))
            // The link loads the object again, which would discard a submitted text.
            @if !cx.is_post() { (super::reveal_switch(cx)) }
            @if !cx.reveals_secrets() {
                span.muted { "A key keeps its value while that reads " (mask::MASK) "." }
            }
        }
    };
    Ok(editor(cx, &text, &base, options, &report))
}

/// Returns the text to edit, and a digest of the object. Unlike the resourceVersion, that survives
/// updates of the status. It covers the values that the text masks.
fn text_and_base(cx: &Context, kind: &Kind, object: &Value) -> Result<(String, String)> {
    let whole = editable(cx, kind, object)?;
    let base = digest(&whole);
    match shown(cx, object, None) {
        Cow::Borrowed(_) => Ok((whole, base)),
        Cow::Owned(masked) => Ok((editable(cx, kind, &masked)?, base)),
    }
}

/// Masks the values of a Secret, unless the user has asked for them.
fn shown<'a>(cx: &Context, object: &'a Value, previous: Option<&Value>) -> Cow<'a, Value> {
    if cx.reveals_secrets() {
        Cow::Borrowed(object)
    } else {
        mask::hide(object, previous)
    }
}

async fn replace(object: &Object<'_>, text: &str, is_dry: bool) -> Result<(Value, Vec<String>)> {
    let Ok([mut edited]) = <[Value; 1]>::try_from(yaml::parse(&object.cx.memory, text)?) else {
        return Err(Error::invalid(
            "expected one object: use Apply YAML for several",
        ));
    };
    mask::restore(&mut edited, Some(&object.value))?;
    edited["metadata"]["resourceVersion"] = object.value["metadata"]["resourceVersion"].clone();
    let url = write_url(&object.api_path(), is_dry);
    object.cx.api.write(Method::PUT, &url, JSON, &edited).await
}

/// Prints an object without the fields that change by themselves.
fn editable(cx: &Context, kind: &Kind, object: &Value) -> Result<String> {
    let mut without = vec![
        "metadata.resourceVersion",
        "metadata.generation",
        "metadata.creationTimestamp",
    ];
    if kind.has_subresource("status") {
        without.push("status");
    }
    yaml::print(&cx.memory, object, &without)
}

fn write_url(path: &str, is_dry: bool) -> String {
    let options = [
        ("fieldManager", "luthier-console"),
        ("fieldValidation", "Strict"),
        ("dryRun", if is_dry { "All" } else { "" }),
    ];
    url(path, &options)
}

fn change(
    cx: &Context,
    kind: &Kind,
    before: Option<&Value>,
    (after, warnings): &(Value, Vec<String>),
    is_dry: bool,
) -> Change {
    let _scope = cx.memory.scope();
    let old = before.map_or(Ok(String::new()), |old| {
        editable(cx, kind, &shown(cx, old, None))
    });
    let texts = old.and_then(|old| Ok((old, editable(cx, kind, &shown(cx, after, before))?)));
    let is_same = texts.as_ref().is_ok_and(|(old, new)| old == new);
    let (tone, label) = match (before, is_dry) {
        _ if is_same => ("idle", "Unchanged"),
        (None, true) => ("warn", "Would be created"),
        (Some(_), true) => ("warn", "Would change"),
        (None, false) => ("good", "Created"),
        (Some(_), false) => ("good", "Changed"),
    };
    let name = after.text("/metadata/name");

    let summary = html! {
        p {
            (view::badge(tone, label)) " "
            @if !is_dry {
                a href=(kind.page(after.text("/metadata/namespace"), name)) { "Open " (name) }
            }
        }
        @for warning in warnings { p.notice.warn { (warning) } }
    };
    let diff = texts.map(|(old, new)| html! { @if !is_same { (yaml::diff(&old, &new)) } });
    Change { summary, diff }
}

/// Identifies all that a dry run depends on. The button "Apply" sends it back.
fn fingerprint(cx: &Context, base: &str) -> String {
    let inputs = ["yaml", "namespace", "force"].map(|name| digest(cx.params.get(name)));
    digest(&format!("{base} {inputs:?}"))
}

fn is_confirmed(cx: &Context, base: &str) -> bool {
    cx.is_post() && cx.params.get("reviewed") == fingerprint(cx, base)
}

fn editor(cx: &Context, text: &str, base: &str, options: Markup, report: &Report) -> Page {
    let can_apply = cx.is_post() && !report.is_written && report.failure.is_none();
    let content = html! {
        form.editor method="post" action=(cx.path()) {
            (cx.csrf_field())
            div.toolbar {
                button.primary[!can_apply] id="preview" { "Preview changes" }
                @if can_apply {
                    button.primary id="apply" name="reviewed" value=(fingerprint(cx, base)) {
                        "Apply"
                    }
                }
                (options)
            }
            // HTML drops a newline that directly follows the tag.
            textarea.code name="yaml" aria-label="YAML"
                placeholder="YAML or JSON, one or more objects"
                spellcheck="false" autocapitalize="off" required { "\n" (text) }
            div.report {
                @if report.parts.is_empty() {
                    (view::empty("The preview is a dry run on the server. Its diff appears here."))
                }
                @for part in &report.parts { (part) }
            }
        }
    };
    Page {
        code: report.failure.unwrap_or(200),
        ..Page::new("Apply YAML", content)
    }
}
