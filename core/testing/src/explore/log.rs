//! The log of a run, as an excerpt for a report and as a whole.

use super::{candidates::count, symptom::role};
use crate::{Request, process::Log};
use std::collections::BTreeMap;

const FOLDED_LINES: usize = 1000;
const REPORTED_LINES: usize = 15;
const MAX_REPORTED_CHARS: usize = 400;

/// Returns the last lines. Of those that differ only in numbers, it keeps the latest two.
pub(super) fn excerpt(log: &Log) -> Vec<String> {
    let mut counts = BTreeMap::new();
    let mut lines = vec![];
    let mut kept = 0;
    let mut has_gap = false;
    for line in log.last(FOLDED_LINES).iter().rev() {
        if count(&mut counts, role(line, &[])) > 2 {
            has_gap = true;
            continue;
        }
        if std::mem::take(&mut has_gap) {
            lines.push("...".to_owned());
        }
        lines.push(line.clone());
        kept += 1;
        if kept == REPORTED_LINES {
            break;
        }
    }
    lines.reverse();
    lines
}

/// Leaves out the middle of a long line, whose end often has the cause of an error.
pub(super) fn clip(line: &str) -> String {
    let chars = Vec::from_iter(line.chars());
    if chars.len() <= MAX_REPORTED_CHARS {
        return line.to_owned();
    }
    let half = MAX_REPORTED_CHARS / 2;
    let [start, end] = [&chars[..half], &chars[chars.len() - half..]].map(String::from_iter);
    format!("{start} ... {end}")
}

/// Merges the lines and the requests by the time that each starts with, such as `0.828s`.
pub(super) fn whole<'a>(log: &Log, requests: impl Iterator<Item = &'a Request>) -> Vec<String> {
    let mut lines = log.last(usize::MAX);
    lines.extend(requests.map(|request| request.to_string().replacen(": ", ": [request] ", 1)));
    lines.sort_by_cached_key(|line| {
        let (seconds, _) = line.split_once('s')?;
        seconds.replace('.', "").parse::<u64>().ok()
    });
    lines
}
