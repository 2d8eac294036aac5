//! One work, with the end of its run's output.

use super::parts::{Text, note, state};
use crate::{api_error::ApiError, site::Site};
use luthier_containers::logs::LogOptions;
use luthier_env::error_chain;
use luthier_orchestrator::fleet::{Client, ErrorKind, RunRequest, Spec, State, Work, kit::Phase};
use maud::{Markup, html};
use serde::Serialize;
use std::time::Duration;
use tokio::io::AsyncReadExt;

const OUTPUT_LINES: u64 = 200;
const MAX_OUTPUT_BYTES: u64 = 256 << 10;
/// The rest of the view waits for the output, also when the agent is lost.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn view<W: Spec>(
    site: &Site<W>,
    client: &Client<W>,
    name: &str,
) -> Result<Markup, ApiError> {
    let work = client.get(name).await?;
    let work = work.ok_or_else(|| ApiError::not_found("work", name))?;
    let output = output(client, &work).await;

    Ok(html! {
        h1 { (Text(&work.name)) (state(Phase::of(&work).as_str())) }
        (facts(site, &work))
        div.documents {
            section { h2 { "Spec" } (document(&work.spec)) }
            @if !work.detail.is_null() {
                section { h2 { "Detail" } (document(&work.detail)) }
            }
        }
        h2 { "Output" small { "the last " (OUTPUT_LINES) " lines" } }
        (output)
    })
}

fn facts<W>(site: &Site<W>, work: &Work<W>) -> Markup {
    let mut short = vec![("Agent", work.agent.clone().unwrap_or_default())];
    match &work.state {
        State::Running(addresses) => {
            let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string));
            short.push(("Addresses", addresses.join(", ")));
        }
        State::Exited(code) => short.push(("Exit code", code.to_string())),
        _ => {}
    }
    short.push(("Runs", work.runs.to_string()));
    short.push(("Fence", work.fence().to_string()));
    short.push(("Restarts", work.restarts.to_string()));
    short.push(("Yet to stop on", work.unconfirmed.join(", ")));
    short.extend(site.columns.iter().map(|it| (it.heading, (it.cell)(work))));

    html! {
        dl.card {
            @for (heading, text) in short.iter().filter(|(_, text)| !text.is_empty()) {
                div { dt { (heading) } dd { (Text(text)) } }
            }
            @if !work.message.is_empty() {
                div.wide { dt { "Message" } dd { (Text(&work.message)) } }
            }
            @if let Some(exit) = &work.last_exit {
                div.wide {
                    dt { "Last exit" }
                    dd {
                        "code " (exit.code) " on " (Text(&exit.agent))
                        @if !exit.message.is_empty() { ": " (Text(&exit.message)) }
                    }
                }
            }
        }
    }
}

fn document(value: &impl Serialize) -> Markup {
    match serde_json::to_string_pretty(value) {
        Ok(json) => html! { div.card.text { pre { (Text(&json)) } } },
        Err(cause) => note(&format!("Cannot encode it: {cause}")),
    }
}

/// Renders what the driver sends within the bounds, and the reason if that is not all.
async fn output<W: Spec>(client: &Client<W>, work: &Work<W>) -> Markup {
    if work.runs == 0 {
        return note("It has not run yet.");
    }
    let mut bytes = vec![];
    let read = read_output(client, work, &mut bytes);
    let remark = match client.env().timeout(OUTPUT_TIMEOUT, read).await {
        Ok(remark) => remark,
        Err(_) => Some(format!(
            "The agent has not sent the output within {OUTPUT_TIMEOUT:?}."
        )),
    };

    if bytes.is_empty() {
        return note(remark.as_deref().unwrap_or("No output."));
    }
    html! {
        div.card.text.output { pre { (Text(&String::from_utf8_lossy(&bytes))) } }
        @if let Some(remark) = remark { p.note { (Text(&remark)) } }
    }
}

/// Appends the output to `bytes`. Returns a remark for the reader if it is incomplete.
async fn read_output<W: Spec>(
    client: &Client<W>,
    work: &Work<W>,
    bytes: &mut Vec<u8>,
) -> Option<String> {
    let options = LogOptions::default()
        .with_tail(OUTPUT_LINES)
        .with_limit(MAX_OUTPUT_BYTES);
    let stream = match client
        .open_run(work, RunRequest::Logs(options).into())
        .await
    {
        Ok(stream) => stream,
        Err(error) if *error.kind() == ErrorKind::Denied => {
            return Some("The output needs a token with the capability stream.".to_owned());
        }
        Err(error) => {
            return Some(format!(
                "The output is not available: {}",
                error_chain(&error)
            ));
        }
    };

    // A driver may ignore the limit.
    match stream.take(MAX_OUTPUT_BYTES).read_to_end(bytes).await {
        Ok(count) if count as u64 == MAX_OUTPUT_BYTES => Some(format!(
            "These are only the first {} KiB of those lines. The command logs prints all.",
            MAX_OUTPUT_BYTES >> 10
        )),
        Ok(_) => None,
        Err(error) => Some(format!(
            "The output has broken off: {}",
            error_chain(&error)
        )),
    }
}
