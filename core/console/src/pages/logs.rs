//! The log of a container.

use super::{object::Object, pod};
use crate::{
    api::Fields,
    error::{Error, Result},
    request::url,
    stream::Output,
    view,
};
use http_body_util::BodyExt;
use maud::{Markup, html};
use serde_json::json;

const TAIL_LINES: &str = "2000";

pub(super) fn tab(pod: &Object<'_>) -> Markup {
    let params = &pod.cx.params;
    html! {
        form.toolbar data-filter {
            (pod::container_select(pod))
            (view::checkbox("previous", "Previous run", params.has("previous")))
            (view::checkbox("timestamps", "Timestamps", params.has("timestamps")))
            button { "Reload" }
        }
        pre.screen id="log" tabindex="0" aria-label="Log" {}
    }
}

/// Streams the log. While the container has not started, fails with 503, which the page retries.
pub(super) async fn follow(pod: &Object<'_>, output: &Output) -> Result<String> {
    if pod.value.text("/spec/nodeName").is_empty() {
        return Err(Error::new(503, "The pod has no node yet"));
    }
    let flag = |name| (name, if pod.cx.params.has(name) { "true" } else { "" });
    let options = [
        ("container", pod::chosen_container(pod)),
        ("follow", "true"),
        ("tailLines", TAIL_LINES),
        flag("previous"),
        flag("timestamps"),
    ];
    let log = pod
        .cx
        .api
        .open(&url(&(pod.api_path() + "/log"), &options), "*/*")
        .await;
    let mut log = log.map_err(
        |error| match (error.code, pod.value.text("/status/phase")) {
            (400 | 404, "Pending") => Error::new(503, error.message),
            _ => error,
        },
    )?;
    output.html(&html! {}).await;
    let mut pending = Vec::new();
    while let Some(frame) = log.frame().await {
        pending.extend_from_slice(&frame?.into_data().unwrap_or_default());
        let text = take_text(&mut pending);
        output.send(json!({ "text": text })).await;
    }
    Ok("The log has ended.".into())
}

/// Takes all bytes but those of a character that the next chunk may complete.
fn take_text(bytes: &mut Vec<u8>) -> String {
    let partial = bytes.utf8_chunks().last().map_or(0, |c| c.invalid().len());
    let complete = bytes.drain(..bytes.len() - partial);
    String::from_utf8_lossy(complete.as_slice()).into_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn character_split_between_chunks_is_kept_whole() {
        let mut bytes = b"\xffa\xe2\x82".to_vec();
        assert_eq!(super::take_text(&mut bytes), "\u{fffd}a");
        bytes.push(0xac);
        assert_eq!(super::take_text(&mut bytes), "€");
    }
}
