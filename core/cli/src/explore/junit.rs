//! Reports in JUnit's XML, as Jenkins, GitLab and GitHub's actions read it.

use std::time::Duration;

/// The search of one scenario.
#[derive(Debug, Default)]
pub(super) struct Suite {
    pub(super) name: String,
    pub(super) time: Duration,
    pub(super) properties: Vec<(&'static str, String)>,
    pub(super) cases: Vec<(String, Status)>,
    pub(super) output: String,
}

/// The result of a test case. The first line of each text is its summary.
#[derive(Debug)]
pub(super) enum Status {
    Passed,
    Failed(String),
    Error(String),
    Skipped(String),
}

impl Status {
    fn element(&self) -> Option<(&'static str, &str)> {
        match self {
            Self::Passed => None,
            Self::Failed(text) => Some(("failure", text)),
            Self::Error(text) => Some(("error", text)),
            Self::Skipped(text) => Some(("skipped", text)),
        }
    }
}

pub(super) fn render(suites: &[Suite]) -> String {
    let mut xml = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n".to_owned();
    // junit-10.xsd, the schema of Jenkins' xUnit plugin, allows `skipped` only on a single suite.
    xml += &format!("<testsuites name=\"luthier explore\" {}>\n", totals(suites));
    xml.extend(suites.iter().map(render_suite));
    xml + "</testsuites>\n"
}

fn render_suite(suite: &Suite) -> String {
    let name = escaped(&suite.name);
    let totals = totals(std::slice::from_ref(suite));
    let skipped = count(std::slice::from_ref(suite), "skipped");
    let mut xml =
        format!("  <testsuite name=\"{name}\" {totals} skipped=\"{skipped}\">\n    <properties>\n");
    for (key, value) in &suite.properties {
        xml += &format!(
            "      <property name=\"{key}\" value=\"{}\"/>\n",
            escaped(value)
        );
    }
    xml += "    </properties>\n";

    for (case, status) in &suite.cases {
        xml += &format!(
            "    <testcase classname=\"{name}\" name=\"{}\">",
            escaped(case)
        );
        if let Some((tag, text)) = status.element() {
            let text = escaped(text);
            let summary = text.lines().next().unwrap_or_default();
            xml += &format!("<{tag} message=\"{summary}\">{text}</{tag}>");
        }
        xml += "</testcase>\n";
    }
    xml += &format!("    <system-out>{}</system-out>\n", escaped(&suite.output));
    xml + "  </testsuite>\n"
}

/// Returns the attributes that suites and their root have in common.
fn totals(suites: &[Suite]) -> String {
    let tests: usize = suites.iter().map(|suite| suite.cases.len()).sum();
    let [failures, errors] = ["failure", "error"].map(|element| count(suites, element));
    let time: Duration = suites.iter().map(|suite| suite.time).sum();
    format!(
        r#"tests="{tests}" failures="{failures}" errors="{errors}" time="{:.3}""#,
        time.as_secs_f64()
    )
}

fn count(suites: &[Suite], element: &str) -> usize {
    let cases = suites.iter().flat_map(|suite| &suite.cases);
    let elements = cases.filter_map(|(_, status)| status.element());
    elements.filter(|(tag, _)| *tag == element).count()
}

/// Escapes markup, and replaces the characters that XML 1.0 forbids, as in a colored log.
fn escaped(text: &str) -> String {
    let mut xml = String::new();
    for character in text.chars() {
        match character {
            '&' => xml += "&amp;",
            '<' => xml += "&lt;",
            '>' => xml += "&gt;",
            '"' => xml += "&quot;",
            '\r' => xml += "&#13;",
            '\t' | '\n' | ' '..='\u{fffd}' | '\u{10000}'.. => xml.push(character),
            _ => xml.push(char::REPLACEMENT_CHARACTER),
        }
    }
    xml
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_counts_its_cases_and_escapes_their_text() {
        let xml = render(&[Suite {
            name: "a&b".to_owned(),
            time: Duration::from_millis(1500),
            properties: vec![],
            cases: vec![
                ("one".to_owned(), Status::Passed),
                (
                    "two".to_owned(),
                    Status::Failed("<\"x\">\n\x1b[0m\r".to_owned()),
                ),
            ],
            output: String::new(),
        }]);

        let root = r#"name="luthier explore" tests="2" failures="1" errors="0" time="1.500">"#;
        assert!(xml.contains(root), "{xml}");
        let head = r#"name="a&amp;b" tests="2" failures="1" errors="0" time="1.500" skipped="0">"#;
        assert!(xml.contains(head), "{xml}");
        assert!(
            xml.contains(r#"<failure message="&lt;&quot;x&quot;&gt;">"#),
            "{xml}"
        );
        assert!(xml.contains("\n\u{fffd}[0m&#13;</failure>"), "{xml}");
    }
}
