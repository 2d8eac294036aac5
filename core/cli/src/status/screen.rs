//! The layout of `luthier status`.

use crate::Outcome;

/// The size of the screen, less a line for the prompt.
pub(super) const MAX_LINES: usize = 23;
pub(super) const MAX_COLUMNS: usize = 100;
const VERBOSE_HINT: &str = "`luthier status --verbose` shows every problem in full.";

/// A line of the screen, and the problems below it.
#[derive(Debug, Default)]
pub(super) struct Section {
    pub(super) summary: String,
    /// The most important first.
    pub(super) details: Vec<String>,
}

impl Section {
    pub(super) fn new(summary: impl Into<String>) -> Self {
        Self {
            summary: summary.into(),
            details: Vec::new(),
        }
    }
}

/// Sections with their titles.
type Sections = Vec<(&'static str, Outcome<Section>)>;

/// Formats the sections for one screen. They share the lines for details evenly.
pub(super) fn render(sections: Sections) -> String {
    let sections = with_errors_as_text(sections);
    let wanted = Vec::from_iter(sections.iter().map(|(_, one)| one.details.len()));
    let granted = share(&wanted, MAX_LINES - sections.len() - 1);

    let mut lines = Vec::new();
    for ((title, section), granted) in sections.iter().zip(&granted) {
        lines.push(headline(title, section));
        let is_cut = *granted < section.details.len();
        let shown = granted.saturating_sub(is_cut.into());
        lines.extend(section.details[..shown].iter().map(|text| detail(text)));
        if is_cut && *granted > 0 {
            lines.push(format!("  and {} more", section.details.len() - shown));
        }
    }

    let is_wide = |line: &String| line.chars().count() > MAX_COLUMNS;
    if granted != wanted || lines.iter().any(is_wide) {
        lines.push(VERBOSE_HINT.to_owned());
    }
    for line in lines.iter_mut().filter(|line| is_wide(line)) {
        *line = line.chars().take(MAX_COLUMNS - 3).collect::<String>() + "...";
    }
    lines.join("\n") + "\n"
}

pub(super) fn render_in_full(sections: Sections) -> String {
    let mut lines = Vec::new();
    for (title, section) in with_errors_as_text(sections) {
        lines.push(headline(title, &section));
        lines.extend(section.details.iter().map(|text| detail(text)));
    }
    lines.join("\n") + "\n"
}

fn with_errors_as_text(sections: Sections) -> Vec<(&'static str, Section)> {
    let unknown = |why| Section::new(format!("unknown: {why}"));
    let all = sections.into_iter();
    all.map(|(title, read)| (title, read.unwrap_or_else(unknown)))
        .collect()
}

/// Deals out `lines` one at a time, until each has what it wants.
fn share(wanted: &[usize], mut lines: usize) -> Vec<usize> {
    let mut granted = vec![0; wanted.len()];
    while lines > 0 && granted != wanted {
        for (granted, wanted) in granted.iter_mut().zip(wanted) {
            if lines > 0 && *granted < *wanted {
                *granted += 1;
                lines -= 1;
            }
        }
    }
    granted
}

fn headline(title: &str, section: &Section) -> String {
    format!("{title:14}{}", one_line(&section.summary))
}

fn detail(text: &str) -> String {
    format!("  {}", one_line(text))
}

/// Removes line breaks and escape sequences. Tenants write some of the messages.
fn one_line(text: &str) -> String {
    text.trim().replace(char::is_control, " ")
}
