//! Tests of the layout.

use super::screen::{self, MAX_COLUMNS, MAX_LINES, Section};

fn section(details: usize) -> Section {
    Section {
        summary: "summary".to_owned(),
        details: (0..details)
            .map(|n| format!("{n} {}", "é".repeat(n % 200)))
            .collect(),
    }
}

#[test]
fn thousands_of_problems_fit_the_screen_and_leave_room_for_each_section() {
    let sections = || {
        let counts = [0, 1, 5000, 5000, 5000, 5000, 5000, 2];
        Vec::from(counts.map(|count| ("Title", Ok(section(count)))))
    };

    let text = screen::render(sections());

    assert_eq!(text.lines().count(), MAX_LINES, "{text}");
    assert_eq!(text.matches("\n  0").count(), 7, "{text}");
    assert!(
        text.contains("and 4999 more") && text.contains("--verbose"),
        "{text}"
    );
    assert_eq!(
        screen::render_in_full(sections()).lines().count(),
        8 + 25_003
    );
}

#[test]
fn long_message_is_cut_and_cannot_control_the_terminal() {
    let mut hostile = Section::new("summary");
    hostile
        .details
        .push(format!("a\n\u{1b}[2J{}", "é".repeat(500)));

    let text = screen::render(vec![
        ("Pods", Ok(hostile)),
        ("Nodes", Err("forbidden".into())),
    ]);

    let lines = Vec::from_iter(text.lines());
    assert_eq!(lines[1].chars().count(), MAX_COLUMNS);
    assert_eq!(lines[2], "Nodes         unknown: forbidden");
    assert!(
        !text.contains('\u{1b}') && lines[3].contains("--verbose"),
        "{text}"
    );
}

#[test]
fn more_sections_with_problems_than_spare_lines_fit_the_screen() {
    let sections = (0..13).map(|_| ("Title", Ok(section(3))));

    let text = screen::render(sections.collect());

    assert_eq!(text.lines().count(), MAX_LINES, "{text}");
}
