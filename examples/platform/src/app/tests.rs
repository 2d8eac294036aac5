use super::*;

const WEB: &str = include_str!("../../web.yaml");

#[test]
fn file_from_a_windows_editor_gives_the_same_app() {
    let expected = App::parse(WEB.as_bytes()).unwrap();
    let text = format!("\u{feff}{}", WEB.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));

    assert_eq!(App::parse(text.as_bytes()).unwrap(), expected);
    assert_eq!(App::parse(&utf16).unwrap(), expected);
}

#[test]
fn unquoted_variable_keeps_its_spelling() {
    for value in ["1.10", "007", "no", "true"] {
        let app = App::parse(WEB.replace("hello", value).as_bytes()).unwrap();
        assert_eq!(app.container.env["GREETING"], value);
    }
}

#[test]
fn mistake_is_refused_with_its_place() {
    for (right, wrong, expected) in [
        ("update:", "updates:", "`updates`"),
        ("  health:", "  heath:", "`heath`"),
        ("path:", "url:", "`url`"),
        ("healthy_seconds", "healthy", "`healthy`"),
        ("name: web", "name: Web", "name: expected"),
        ("replicas: 3", "replicas: 3000", "at most 1000"),
        ("replicas: 3", "replicas: 3\nreplicas: 4", "duplicate"),
        ("8080", "80800", "line 15"),
        ("120", "3", "more than healthy_seconds"),
        ("120", "120\n---\nname: second", "multiple"),
    ] {
        let error = App::parse(WEB.replace(right, wrong).as_bytes()).unwrap_err();
        assert!(error.to_string().contains(expected), "{wrong}: {error}");
    }
}
