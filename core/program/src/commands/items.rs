//! The commands `list`, `describe` and `delete`, for work and for objects, and `relocate`.

use super::{
    command::Command,
    failure::{Failure, Result},
    manifest::{WORKS, plurals},
    output::{Format, Table, note, print_json, progress, say},
    wait::{self, Condition},
};
use crate::{objects::Kind, site::Site, views::WorkView};
use clap::builder::PossibleValuesParser;
use luthier_orchestrator::fleet::{
    Client, ErrorKind, Spec, State, Work,
    kit::{Phase, check_name},
};
use serde_json::Value;
use std::collections::BTreeMap;

const PAGE_OBJECTS: usize = 100;

#[derive(clap::Args)]
#[group(skip)]
struct List {
    /// The kind of objects to list in place of the work
    #[arg(default_value = WORKS, hide_default_value = true)]
    kind: String,
    /// Lists only the work in this state
    #[arg(long, conflicts_with = "kind")]
    #[arg(value_parser = PossibleValuesParser::new(Phase::ALL.map(Phase::as_str)))]
    state: Option<String>,
    #[command(flatten)]
    format: Format,
}

#[derive(clap::Args)]
#[group(skip)]
struct Describe {
    /// The name of a work, or KIND/NAME for an object
    name: String,
    #[command(flatten)]
    format: Format,
}

#[derive(clap::Args)]
#[group(skip)]
struct Delete {
    /// The names of works, or KIND/NAME for objects
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Waits until the runs have stopped, and the names are free
    #[arg(long)]
    wait: bool,
}

#[derive(clap::Args)]
#[group(skip)]
struct Relocate {
    /// The name of a work with a kept place
    name: String,
}

pub(super) fn commands<W: Spec>() -> [Command<W>; 4] {
    [
        Command::on_site("list", "Lists the work, or the objects of a kind", list),
        Command::on_site("describe", "Prints all of a work or an object", describe),
        Command::on_site(
            "delete",
            "Stops and removes work, or removes objects",
            delete,
        ),
        Command::remote(
            "relocate",
            "Ends a work's kept place and destroys its disk there, so that it starts anew",
            relocate,
        ),
    ]
}

async fn list<W: Spec>(site: &Site<W>, client: &Client<W>, options: List) -> Result {
    if let Some(kind) = find_kind(site, &options.kind)? {
        return list_objects(client, kind, &options.format).await;
    }
    let mut works = client.list().await?;
    if let Some(state) = &options.state {
        works.retain(|work| Phase::of(work).as_str() == state);
    }
    if options.format.json {
        return print_json(&Vec::from_iter(works.into_iter().map(WorkView::from)));
    }

    let mut headings = vec!["NAME", "STATE", "AGENT", "RUNS"];
    headings.extend(site.columns.iter().map(|column| column.heading));
    headings.push("MESSAGE");
    let mut table = Table::new(headings).with_min_width(site.min_column_chars);
    for work in works {
        let agent = work.agent.clone().unwrap_or_default();
        let mut cells = vec![
            work.name.clone(),
            state_of(&work),
            agent,
            work.runs.to_string(),
        ];
        cells.extend(site.columns.iter().map(|column| (column.cell)(&work)));
        // An empty cell would shift the later ones for a script that splits at spaces.
        for cell in cells.iter_mut().filter(|cell| cell.is_empty()) {
            cell.push('-');
        }
        cells.push(work.message);
        table.push(cells);
    }
    Ok(table.print()?)
}

fn state_of<W>(work: &Work<W>) -> String {
    match (Phase::of(work), &work.state) {
        (Phase::Failed, State::Exited(code)) => format!("failed({code})"),
        (phase, _) => phase.as_str().to_owned(),
    }
}

async fn list_objects<W: Spec>(client: &Client<W>, kind: &Kind, format: &Format) -> Result {
    let store = client.store();
    let mut page = kind.page(&*store, None, PAGE_OBJECTS).await?;
    let mut objects = vec![];
    loop {
        objects.append(&mut page.objects);
        for (_, why) in &page.undecodable {
            note(format_args!("warning: an object is left out: {why}"));
        }
        let Some(last) = page.next else { break };
        let after = Some((page.revision, last.as_str()));
        page = kind.page(&*store, after, PAGE_OBJECTS).await?;
    }
    if format.json {
        return print_json(&objects);
    }

    let mut table = Table::new(["NAME", "SPEC"]);
    for object in objects {
        table.push([object.name, object.spec.to_string()]);
    }
    Ok(table.print()?)
}

async fn describe<W: Spec>(site: &Site<W>, client: &Client<W>, options: Describe) -> Result {
    let view = match locate(site, &options.name)? {
        (Some(kind), name) => serde_json::to_value(kind.get(&*client.store(), name).await?)?,
        (None, name) => serde_json::to_value(WorkView::from(find_work(client, name).await?))?,
    };
    if options.format.json {
        return print_json(&view);
    }

    let mut table = Table::new(["FIELD", "VALUE"]);
    for (field, value) in view.as_object().into_iter().flatten() {
        add_rows(&mut table, field, value);
    }
    Ok(table.print()?)
}

/// Adds a row for each value within `value` that is not empty.
fn add_rows(table: &mut Table, path: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            for (field, value) in fields {
                add_rows(table, &format!("{path}.{field}"), value);
            }
        }
        Value::Null => {}
        Value::Array(elements) if elements.is_empty() => {}
        Value::String(text) if text.is_empty() => {}
        Value::String(text) => table.push([path, text]),
        other => table.push([path, &other.to_string()]),
    }
}

async fn delete<W: Spec>(site: &Site<W>, client: &Client<W>, options: Delete) -> Result {
    let store = client.store();
    let bar = progress("deleting", options.names.len());

    // A typo must not pass for a deletion, and must not leave the command half done.
    let mut items = vec![];
    let mut works = BTreeMap::new();
    for reference in &options.names {
        let (kind, name) = locate(site, reference)?;
        if let Some(kind) = kind {
            kind.revision(&*store, name).await?;
        } else {
            works.insert(name.to_owned(), require_work(client, name).await?);
        }
        items.push((kind, name));
    }

    for (kind, name) in items {
        if let Some(kind) = kind {
            kind.delete(&*store, name, None).await?;
        } else {
            client.delete(name).await?;
        }
        bar.inc(1);
    }
    drop(bar);

    if options.wait {
        wait::reach_all(client, works, Condition::Deleted, &mut vec![]).await?;
    }
    let mut lines = options.names.iter().map(|name| format!("{name} deleted"));
    lines.try_for_each(say)
}

async fn relocate<W: Spec>(client: &Client<W>, Relocate { name }: Relocate) -> Result {
    client.relocate(&find_work(client, &name).await?).await?;
    say(format_args!("{name} relocated"))
}

pub(super) async fn find_work<W: Spec>(client: &Client<W>, name: &str) -> Result<Work<W>> {
    let work = client.get(name).await?;
    Ok(work.ok_or_else(|| Failure::NoSuchWork(name.to_owned()))?)
}

/// Returns the work's UID, and fails if there is no such work. Work whose spec does not decode must still be removable.
async fn require_work<W: Spec>(client: &Client<W>, name: &str) -> Result<Option<u64>> {
    check_name(name)?;
    match client.get(name).await {
        Ok(None) => Err(Failure::NoSuchWork(name.to_owned()).into()),
        Err(error) if *error.kind() != ErrorKind::Invalid => Err(error.into()),
        found => Ok(found.ok().flatten().map(|work| work.uid)),
    }
}

/// Splits `NAME` or `KIND/NAME`. Work has no [`Kind`].
fn locate<'a, W>(site: &'a Site<W>, reference: &'a str) -> Result<(Option<&'a Kind>, &'a str)> {
    let (plural, name) = reference.split_once('/').unwrap_or((WORKS, reference));
    Ok((find_kind(site, plural)?, name))
}

fn find_kind<'a, W>(site: &'a Site<W>, plural: &str) -> Result<Option<&'a Kind>> {
    let kind = site.kinds.iter().find(|kind| kind.plural == plural);
    if kind.is_none() && plural != WORKS {
        return Err(Box::new(Failure::Unlisted {
            what: "kind",
            name: plural.to_owned(),
            known: plurals(&site.kinds),
        }));
    }
    Ok(kind)
}
