//! The counts and the table of work.

use super::parts::{Text, link, note, pages, state};
use crate::{api_error::ApiError, site::Site};
use luthier_orchestrator::fleet::{
    Client, Spec, State, Work,
    kit::{Phase, Reader},
};
use maud::{Markup, html};

/// Renders the counts, and the page of the work in `phase` whose names follow `after`.
pub(super) async fn view<W: Spec>(
    site: &Site<W>,
    client: &Client<W>,
    phase: Option<Phase>,
    after: &str,
) -> Result<Markup, ApiError> {
    let summary = Reader(client).summary(phase, after).await?;
    let total = (None, summary.counts.iter().sum());
    let by_phase = Phase::ALL.map(Some).into_iter().zip(summary.counts);
    let first = (!after.is_empty()).then(|| address(phase, None));
    let next = summary.next.map(|name| address(phase, Some(&name)));

    Ok(html! {
        nav.counts {
            @for (own, count) in [total].into_iter().chain(by_phase) {
                a.card href=(address(own, None)) aria-current=[(own == phase).then_some("true")] {
                    (state(own.map_or("all", Phase::as_str)))
                    b { (count) }
                }
            }
        }
        (table(site, &summary.works))
        (pages(first, next))
    })
}

fn address(phase: Option<Phase>, after: Option<&str>) -> String {
    let phase = phase.map(|it| ("phase", it.as_str()));
    link(phase.into_iter().chain(after.map(|name| ("after", name))))
}

fn table<W>(site: &Site<W>, works: &[Work<W>]) -> Markup {
    if works.is_empty() {
        return note("No work.");
    }
    html! {
        div.card.table { table {
            thead { tr {
                th { "Name" }
                th { "State" }
                th { "Agent" }
                @for column in &site.columns { th { (column.heading) } }
                th { "Message" }
            } }
            tbody {
                @for work in works {
                    tr data-name=(work.name) {
                        td { a href=(link([("work", &*work.name)])) { (Text(&work.name)) } }
                        td { (state(Phase::of(work).as_str())) }
                        td { (Text(work.agent.as_deref().unwrap_or_default())) }
                        @for column in &site.columns {
                            td { div.cell { (Text(&(column.cell)(work))) } }
                        }
                        td { (Text(&message(work))) }
                    }
                }
            }
        } }
    }
}

/// Returns a work's message, after its exit code if it has failed.
fn message<W>(work: &Work<W>) -> String {
    match (&work.state, &*work.message) {
        (State::Exited(0), text) => text.to_owned(),
        (State::Exited(code), "") => format!("exit code {code}"),
        (State::Exited(code), text) => format!("exit code {code}: {text}"),
        (_, text) => text.to_owned(),
    }
}
