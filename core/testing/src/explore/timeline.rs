//! The course of a disturbed run, in a column beside that of the undisturbed one.

use crate::faults::Trace;
use std::time::Duration;

/// The number of entries of each run that are aligned, after those that both start with.
const MAX_ALIGNED: usize = 1000;
const MAX_ROWS: usize = 60;
/// The number of equal rows that are shown on each side of one that differs.
const CONTEXT_ROWS: usize = 3;
const MAX_LEFT_CHARS: usize = 100;
/// An entry that repeats one of this many before it is counted there, which folds a retry loop.
const MAX_LOOP_ENTRIES: usize = 8;

struct Entry {
    time: Duration,
    text: String,
    count: usize,
}

/// The entries of the undisturbed and of the disturbed run in one line.
type Row<'a> = [Option<&'a Entry>; 2];

pub(super) fn render(undisturbed: &Trace, disturbed: &Trace) -> String {
    let [left, right] = [undisturbed, disturbed].map(entries);
    let rows = align(&left, &right);
    let differs = |row: &Row<'_>| row.iter().any(Option::is_none);

    let mut lines = vec![("undisturbed".to_owned(), ' ', "disturbed".to_owned())];
    let gap = ("...".to_owned(), ' ', "...".to_owned());
    for (index, row) in rows.iter().enumerate() {
        let near = index.saturating_sub(CONTEXT_ROWS)..rows.len().min(index + CONTEXT_ROWS + 1);
        if lines.len() <= MAX_ROWS && rows[near].iter().any(differs) {
            let sign = match row {
                [Some(_), None] => '<',
                [None, Some(_)] => '>',
                _ => '|',
            };
            lines.push((cell(row[0]), sign, cell(row[1])));
        } else if lines.last() != Some(&gap) {
            lines.push(gap.clone());
        }
    }

    let widest = lines.iter().map(|(left, ..)| left.chars().count()).max();
    let width = widest.unwrap_or(0).min(MAX_LEFT_CHARS);
    let lines = lines.iter().map(|(left, sign, right)| {
        format!("{left:width$.width$} {sign} {right}")
            .trim_end()
            .to_owned()
    });
    Vec::from_iter(lines).join("\n")
}

/// Returns the writes, the failures and the notes of a run.
fn entries(trace: &Trace) -> Vec<Entry> {
    let mut all = Vec::from_iter(
        trace
            .notes
            .iter()
            .map(|(time, text)| (*time, text.clone(), true)),
    );
    for request in &trace.requests {
        let has_failed = !request.is_success() && request.status != Some(404);
        if has_failed || request.is_outside_write || request.is_write && !request.is_event {
            let status = request
                .status
                .map_or("no response".to_owned(), |code| code.to_string());
            all.push((
                request.time,
                format!("{}: {}: {status}", request.actor, request.summary),
                false,
            ));
        }
    }
    all.sort_by_key(|(time, ..)| *time);

    let mut entries: Vec<Entry> = vec![];
    let mut since_note = 0;
    for (time, text, is_note) in all {
        let mut recent = entries
            .iter_mut()
            .rev()
            .take(since_note.clamp(1, MAX_LOOP_ENTRIES));
        if let Some(same) = recent.find(|entry| entry.text == text) {
            same.count += 1;
        } else {
            since_note = if is_note { 0 } else { since_note + 1 };
            entries.push(Entry {
                time,
                text,
                count: 1,
            });
        }
    }
    entries
}

/// Pairs the entries along their longest common subsequence.
fn align<'a>(left: &'a [Entry], right: &'a [Entry]) -> Vec<Row<'a>> {
    let start = left.iter().zip(right).take_while(|(a, b)| a.text == b.text);
    let mut rows = Vec::from_iter(start.map(|(a, b)| [Some(a), Some(b)]));
    let [left, right] =
        [left, right].map(|all| &all[rows.len()..all.len().min(rows.len() + MAX_ALIGNED)]);

    let mut common = vec![vec![0u16; right.len() + 1]; left.len() + 1];
    for (i, a) in left.iter().enumerate().rev() {
        for (j, b) in right.iter().enumerate().rev() {
            common[i][j] = if a.text == b.text {
                common[i + 1][j + 1] + 1
            } else {
                common[i + 1][j].max(common[i][j + 1])
            };
        }
    }

    let [mut i, mut j] = [0, 0];
    while i < left.len() || j < right.len() {
        let row = match [left.get(i), right.get(j)] {
            [Some(a), Some(b)] if a.text == b.text => [Some(a), Some(b)],
            [Some(a), Some(_)] if common[i + 1][j] > common[i][j + 1] => [Some(a), None],
            [Some(_), Some(b)] => [None, Some(b)],
            rest => rest,
        };
        i += usize::from(row[0].is_some());
        j += usize::from(row[1].is_some());
        rows.push(row);
    }
    rows
}

fn cell(entry: Option<&Entry>) -> String {
    let Some(Entry { time, text, count }) = entry else {
        return String::new();
    };
    let line = format!("{:8.3}s {text}", time.as_secs_f64());
    if *count == 1 {
        line
    } else {
        format!("{line} ({count} times)")
    }
}
