//! The status page.
//!
//! Its frame, style sheet and script are public, and show nothing of the fleet. The script keeps the
//! token, and polls for the [`view`] that the address's fragment names. Since there is no cookie,
//! another site cannot make a browser use the token.

mod list;
mod machines;
mod parts;
mod work;

use crate::{api_error::ApiError, site::Site};
use luthier_orchestrator::fleet::{Client, Spec, kit::Phase};
use maud::{DOCTYPE, Markup, html};
use std::collections::BTreeMap;

pub(crate) const HTML: &str = "text/html; charset=utf-8";
/// The paths of the files that need no token.
pub(crate) const ASSET_PATHS: [&str; 3] = ["/", STYLE_PATH, SCRIPT_PATH];
/// The path of [`view`].
pub(crate) const VIEW_PATH: &str = "/ui/view";
/// The names of its query parameters. The API refuses any other.
pub(crate) const VIEW_PARAMETERS: &[&str] = &["phase", "after", "agents", "work"];

const STYLE_PATH: &str = "/ui/page.css";
const SCRIPT_PATH: &str = "/ui/page.js";
const STYLE: &str = include_str!("../assets/page.css");
const SCRIPT: &str = include_str!("../assets/page.js");

#[derive(Debug, PartialEq)]
enum Selection<'a> {
    /// The machines, and the work in a phase whose names follow this one.
    Overview(Option<Phase>, &'a str),
    /// The agents whose names follow this one.
    Agents(&'a str),
    Work(&'a str),
}

/// Returns the media type and the content of one of the [`ASSET_PATHS`].
pub(crate) fn asset<W>(site: &Site<W>, path: &str) -> (&'static str, String) {
    match path {
        STYLE_PATH => ("text/css; charset=utf-8", STYLE.to_owned()),
        SCRIPT_PATH => ("text/javascript; charset=utf-8", SCRIPT.to_owned()),
        _ => (HTML, frame(site.name).into_string()),
    }
}

/// Renders the view that `query` selects, with the rights of `client`.
pub(crate) async fn view<W: Spec>(
    site: &Site<W>,
    client: &Client<W>,
    query: &BTreeMap<String, String>,
) -> Result<Markup, ApiError> {
    match Selection::parse(query)? {
        Selection::Overview(phase, after) => overview(site, client, phase, after).await,
        Selection::Agents(after) => machines::agents(client, after).await,
        Selection::Work(name) => work::view(site, client, name).await,
    }
}

async fn overview<W: Spec>(
    site: &Site<W>,
    client: &Client<W>,
    phase: Option<Phase>,
    after: &str,
) -> Result<Markup, ApiError> {
    let grant = client.grant().await?;
    let machines = match grant.scope() {
        None => machines::overview(client).await?,
        Some(_) => Markup::default(),
    };
    let works = list::view(site, client, phase, after).await?;

    Ok(html! {
        section #machines { (machines) }
        section #works {
            h2 { "Work" @if let Some(scope) = grant.scope() { small { "in the scope " (scope) } } }
            (works)
        }
    })
}

/// Returns the document. Its addresses are relative, so that a proxy can serve it below a path.
fn frame(name: &str) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (name) }
                link rel="icon" href="data:,";
                link rel="stylesheet" href={ "." (STYLE_PATH) };
                script type="module" src={ "." (SCRIPT_PATH) } {}
            }
            body {
                header {
                    a.brand href="#" { (name) }
                    span.state.live { "live" }
                    span.state.paused { "paused while text is selected" }
                    span.state.stale { "not current" }
                    form #find role="search" {
                        input #name name="name" required placeholder="Go to work by name"
                            aria-label="Name of a work" autocomplete="off" autocapitalize="none";
                    }
                    button #sign-out { "Sign out" }
                }
                p #problem role="alert" {}
                main {
                    noscript { p { "This page needs JavaScript." } }
                    form #sign-in .card {
                        h1 { label for="token" { "Enter a token" } }
                        small { "This tab keeps it until it is closed. The page only reads." }
                        input #token name="token" type="password" required autocomplete="off";
                        button { "Sign in" }
                    }
                    div #view {}
                }
            }
        }
    }
}

impl<'a> Selection<'a> {
    fn parse(query: &'a BTreeMap<String, String>) -> Result<Self, ApiError> {
        let get = |name: &str| query.get(name).map(String::as_str);
        match (get("work"), get("agents"), query.len()) {
            (Some(name), _, 1) => Ok(Self::Work(name)),
            (_, Some(after), 1) => Ok(Self::Agents(after)),
            (None, None, _) => {
                let phase = get("phase").map(parse_phase).transpose()?;
                Ok(Self::Overview(phase, get("after").unwrap_or_default()))
            }
            _ => Err(ApiError::new(
                400,
                "the parameters work and agents allow no other",
            )),
        }
    }
}

fn parse_phase(text: &str) -> Result<Phase, ApiError> {
    let found = Phase::ALL.into_iter().find(|it| it.as_str() == text);
    found.ok_or_else(|| {
        let known = Phase::ALL.map(Phase::as_str).join(", ");
        ApiError::new(
            400,
            format!("unknown phase {text:?}; expected one of {known}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_selects_one_view_or_is_refused() {
        for (text, expected) in [
            ("", Ok(Selection::Overview(None, ""))),
            (
                "phase=failed&after=a",
                Ok(Selection::Overview(Some(Phase::Failed), "a")),
            ),
            ("agents", Ok(Selection::Agents(""))),
            ("work=a", Ok(Selection::Work("a"))),
            ("phase=lost", Err(400)),
            ("work=a&phase=failed", Err(400)),
            ("work=a&agents", Err(400)),
        ] {
            let query = form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .collect();
            assert_eq!(
                Selection::parse(&query).map_err(|it| it.status()),
                expected,
                "{text}"
            );
        }
    }
}
