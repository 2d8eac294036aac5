//! The index of kinds, and the list of any kind.

use super::Page;
use crate::{
    context::Context,
    discovery::{Kind, list_page, object_page},
    error::{Error, Result},
    request::{check_name, url},
    state::{STATES, UNHEALTHY},
    table::{Column, Filter, Query, Row, Table},
    view,
};
use maud::{Markup, html};

const PAGE_ROWS: usize = 50;
const MAX_SUGGESTED_NAMESPACES: usize = 500;
const MAX_EVENTS: usize = 15;
const NEWEST_FIRST: &str = "Last Seen";
const STATE_CHOICES: [(&str, &str); 6] = [
    ("", "Any state"),
    (UNHEALTHY, "Failing or waiting"),
    ("failing", "Failing"),
    ("waiting", "Waiting"),
    ("ready", "Ready"),
    ("finished", "Finished or idle"),
];

pub(super) async fn kinds(cx: &Context) -> Result<Page> {
    let kinds = cx.kinds().await?.listable();
    let scope = [("namespace", cx.params.get("namespace"))];
    let content = html! {
        h1 { "All kinds" }
        div.kinds {
            @for group in kinds.chunk_by(|a, b| a.group == b.group) {
                section.card {
                    h2 { @if group[0].group.is_empty() { "core" } @else { (group[0].group) } }
                    @for kind in group {
                        a href=(url(&list_page(&kind.id), &scope)) { (kind.title()) }
                    }
                }
            }
        }
    };
    Ok(Page::new("All kinds", content))
}

pub(super) async fn page(cx: &Context, id: &str) -> Result<Page> {
    let kind = cx.kinds().await?.by_id(id)?;
    let params = &cx.params;
    let namespace = if kind.is_namespaced {
        params.get("namespace").trim()
    } else {
        ""
    };
    let (selector, words) = search(params.get("labels"), params.get("q"));
    let sort = match params.get("sort") {
        "" if kind.name == "Event" => NEWEST_FIRST,
        sort => sort,
    };
    let query = Query {
        words,
        filter: state_filter(params.get("state"))?,
        sort: sort.into(),
        skip: offset(cx, PAGE_ROWS),
        take: PAGE_ROWS,
    };
    let selectors = [
        ("labelSelector", &*selector),
        ("fieldSelector", params.get("fields")),
    ];
    let table = match check_name(namespace) {
        Ok(()) => {
            query
                .run(cx, &url(&kind.collection(namespace), &selectors))
                .await
        }
        Err(error) => Err(error),
    };
    let spans_namespaces = kind.is_namespaced && namespace.is_empty();
    let has_state = table.as_ref().is_ok_and(Table::has_state);
    let filters = filters(cx, kind, has_state || params.has("state")).await;
    let content = html! {
        h1 { (kind.title()) " " small { (kind.api_version) } }
        (filters)
        @match &table {
            Err(error) => {
                (view::failure(error))
                @if error.code == 403 && spans_namespaces {
                    p { "If your permissions are limited to a namespace, enter it above." }
                }
            }
            Ok(table) if table.total == 0 => {
                p.empty {
                    "No " (kind.title())
                    @if !namespace.is_empty() { " in the namespace " (namespace) }
                    @if ["q", "labels", "fields", "state"].iter().any(|p| params.has(p)) {
                        " match the search"
                    }
                    "."
                }
            }
            Ok(table) => {
                (rows(cx, kind, table, spans_namespaces, Some(sort)))
                (pager(cx, PAGE_ROWS, table.total))
            }
        }
    };
    let code = table.map_or_else(|error| error.code, |_| 200);
    Ok(Page {
        code,
        ..Page::new(&kind.title(), content).live()
    })
}

/// Splits a search into a label selector, which extends `labels`, and plain words.
fn search(labels: &str, text: &str) -> (String, Vec<String>) {
    let (mut terms, words): (Vec<_>, _) = text.split_whitespace().partition(|w| w.contains('='));
    terms.extend(Some(labels).filter(|labels| !labels.is_empty()));
    (
        terms.join(","),
        words.into_iter().map(str::to_lowercase).collect(),
    )
}

async fn filters(cx: &Context, kind: &Kind, has_state: bool) -> Markup {
    // A user who cannot list namespaces can still type one.
    let namespaces = Query::first(MAX_SUGGESTED_NAMESPACES)
        .run(cx, "/api/v1/namespaces")
        .await;
    let params = &cx.params;
    html! {
        form.toolbar role="search" data-filter {
            @if kind.is_namespaced {
                input type="search" name="namespace" value=(params.get("namespace"))
                    list="namespaces"
                    placeholder="All namespaces" aria-label="Namespace" autocomplete="off";
                datalist id="namespaces" {
                    @for row in namespaces.unwrap_or_default().rows {
                        option value=(row.metadata().name) {}
                    }
                }
            }
            input.grow type="search" name="q" value=(params.get("q")) aria-label="Search"
                placeholder="Text or label=value" aria-keyshortcuts="/"
                autocomplete="off";
            @if has_state {
                select name="state" aria-label="State" {
                    @for (name, label) in STATE_CHOICES {
                        option value=(name) selected[params.get("state") == name] { (label) }
                    }
                }
            }
            @for name in ["labels", "fields"].into_iter().filter(|name| params.has(name)) {
                label data-key=(name) {
                    input type="checkbox" name=(name) value=(params.get(name)) checked;
                    (params.get(name))
                }
            }
            (view::hidden("sort", params.get("sort")))
            (view::checkbox("wide", "All columns", params.has("wide")))
            button { "Search" }
        }
    }
}

/// Renders a Table. With `sort`, the current order, its headings are links that change the order.
pub(super) fn rows(
    cx: &Context,
    kind: &Kind,
    table: &Table,
    spans_namespaces: bool,
    sort: Option<&str>,
) -> Markup {
    let is_shown = |c: &Column| c.priority == 0 || c.name == "Node" || cx.params.has("wide");
    let columns = Vec::from_iter(
        table
            .columns
            .iter()
            .enumerate()
            .filter(|(_, c)| is_shown(c)),
    );
    html! {
        div.scroll { table {
            thead { tr {
                @for (index, column) in &columns {
                    (heading(cx, &column.name, sort))
                    @if *index == 0 && spans_namespaces { th { "Namespace" } }
                }
            } }
            tbody { @for row in &table.rows {
                tr data-key=(row.metadata().uid) { @for (index, column) in &columns {
                    td.prose[column.name == "Message"] { (cell(cx, kind, table, row, *index)) }
                    @if *index == 0 && spans_namespaces { td.muted { (row.metadata().namespace) } }
                } }
            } }
        } }
    }
}

fn heading(cx: &Context, name: &str, sort: Option<&str>) -> Markup {
    let (order, next) = match sort {
        None => return html! { th { (name) } },
        Some(sort) if sort == name => (Some("ascending"), format!("-{name}")),
        Some(sort) if sort.strip_prefix('-') == Some(name) => (Some("descending"), name.into()),
        Some(_) => (None, name.into()),
    };
    let to = cx.params.with("sort", next).with("page", "").url(cx.path());
    html! { th aria-sort=[order] { a href=(to) { (name) } } }
}

pub(super) fn cell(cx: &Context, kind: &Kind, table: &Table, row: &Row, index: usize) -> Markup {
    let text = row.cell(index);
    let object = row.metadata();
    let column = table.columns.get(index).map_or("", |column| &column.name);
    let link = |id: &str| html! { a href=(object_page(id, "", &text)) { (text) } };
    match (&*kind.name, column) {
        _ if index == 0 => html! { a href=(kind.page(&object.namespace, &object.name)) { (text) } },
        _ if text.is_empty() => html! {},
        _ if text == "<none>" || text == "<unset>" => html! { span.muted { "–" } },
        ("Pod", "Ready") => html! { (text) },
        ("Pod" | "Node" | "Job" | "PersistentVolumeClaim", "Status") | (_, "Ready") => {
            view::badge(row.state.tone(), &text)
        }
        (_, "Status" | "Phase") | ("Event", "Type") => view::status(&text),
        ("Event", "Object") => event_subject(cx, row, &text),
        ("Pod", "Node") => link("nodes"),
        ("PersistentVolumeClaim", "Volume") => link("persistentvolumes"),
        ("PersistentVolumeClaim" | "PersistentVolume", "StorageClass") => {
            link("storageclasses.storage.k8s.io")
        }
        _ => html! { (text) },
    }
}

/// Renders the cell of an event that names its object, such as `pod/web`, as a link.
fn event_subject(cx: &Context, event: &Row, text: &str) -> Markup {
    let page = text.split_once('/').and_then(|(kind, name)| {
        let kind = cx.known_kinds()?.named(kind)?;
        Some(kind.page(&event.metadata().namespace, name))
    });
    html! { a href=[page] { (text) } }
}

/// Returns the filter for the objects in the state `name`, or none if that is empty.
pub(super) fn state_filter(name: &str) -> Result<Option<Filter>> {
    if name.is_empty() {
        return Ok(None);
    }
    if name != UNHEALTHY && !STATES.iter().any(|(_, known)| *known == name) {
        return Err(Error::invalid(format!(
            "unknown state {name:?}: expected ready, waiting, failing, finished or {UNHEALTHY}"
        )));
    }

    let name = name.to_owned();
    Ok(Some(Box::new(move |row: &Row| row.state.is_in(&name))))
}

/// Returns the number of items before the requested page.
pub(super) fn offset(cx: &Context, page_size: usize) -> usize {
    let page = cx.params.get("page").parse::<u16>().unwrap_or(1);
    usize::from(page.saturating_sub(1)) * page_size
}

pub(super) fn pager(cx: &Context, page_size: usize, total: usize) -> Markup {
    let skipped = offset(cx, page_size);
    let page = skipped / page_size + 1;
    let last = total.div_ceil(page_size);
    let to = |page: usize| cx.params.with("page", page.to_string()).url(cx.path());
    html! {
        nav.toolbar aria-label="Pages" {
            span.muted.grow {
                @if page > last { "This page is past the last" }
                @else { (skipped + 1) "–" (total.min(skipped + page_size)) }
                " of " (total)
            }
            @if page > 1 { a.button rel="prev" href=(to(last.min(page - 1))) { "Previous" } }
            @if page < last { a.button rel="next" href=(to(page + 1)) { "Next" } }
        }
    }
}

/// Renders the newest events that match the field selector `fields`.
pub(super) async fn events(cx: &Context, namespace: &str, fields: &str) -> Result<Markup> {
    let kinds = cx.kinds().await?;
    let query = Query {
        sort: NEWEST_FIRST.into(),
        ..Query::first(MAX_EVENTS)
    };
    let collection = kinds.by_id("events")?.collection(namespace);
    let table = query
        .run(cx, &url(&collection, &[("fieldSelector", fields)]))
        .await?;
    if table.total == 0 {
        return Ok(view::empty("None recently."));
    }
    let rows = html! {
        @for row in &table.rows {
            @let cell = |name| row.named(&table.columns, name);
            tr data-key=(row.metadata().uid) {
                td { (cell("Last Seen")) }
                td { (view::badge(view::tone(&cell("Type")), &cell("Reason"))) }
                td { (event_subject(cx, row, &cell("Object"))) }
                td.prose { (cell("Message")) }
                td { (cell("Count")) }
            }
        }
    };
    let all = url(
        &list_page("events"),
        &[("namespace", namespace), ("fields", fields)],
    );
    Ok(html! {
        (view::table(&["Last seen", "Reason", "Object", "Message", "Count"], rows))
        (link_to_all(&table, &all))
    })
}

/// Renders a link to the whole list, if `table` is only its beginning.
pub(super) fn link_to_all(table: &Table, to: &str) -> Markup {
    html! { @if table.total > table.rows.len() { p { a href=(to) { "Show all " (table.total) } } } }
}
