//! The expected results are those of Go 1.26's `regexp` package.

use super::*;

fn pattern(source: &str) -> Arc<Pattern> {
    Patterns::default().get(source)
}

/// A pattern, a text that it matches, and one that it does not.
const MATCHES: &[(&str, &str, &str)] = &[
    (r"^\w{1,253}$", "good_1", "é"),
    (r"^\d+$", "3", "\u{663}"),
    (r"^\s$", "\x0c", "\x0b"),
    (r"^\S\W\D$", "\u{a0}é\u{663}", "a_1"),
    (r"\bx", "éx", "ax"),
    (r"é\Bé", "éé", "é é"),
    (r"\B", "é", "aéa"),
    (r"^[\w-.]+$", "a.b-c", "a,b"),
    (r"^[\d-z]$", "-", "a"),
    (r"^\Qa.b\E+$", "a.bb", "axb"),
    (r"^\Q[a", "[a", "a"),
    (r"^{[a-z]+}$", "{good}", "good"),
    (r"^{{.*}}$", "{{a}}", "a"),
    (r"^a{,2}$", "a{,2}", "a"),
    (r"^a{01}$", "a{01}", "a"),
    (r"^a{1, 2}$", "a{1, 2}", "a"),
    (r"a\b{start}", "a{start}", "a start"),
    (r"^[a[b]c]$", "[c]", "b"),
    (r"^[a&&b]$", "&", "c"),
    (r"^[a~~b]$", "~", "c"),
    (r"^[+--]$", ",", "a"),
    (r"^[]a]$", "]", "b"),
    (r"^[^]a]$", "\n", "]"),
    (r"^[[:alpha:][:digit:]]+$", "a1", "é"),
    (r"^[[:^space:]]$", "é", "\x0b"),
    (r"^[:alpha:]$", ":", "b"),
    (r"^[\pL\p{Nd}]{1,1000}$", "é漢\u{663}", "é!"),
    (r"^\p{Greek}\P{Greek}\p{^Han}$", "αaa", "αα漢"),
    (r"^\p{lowercase letter}$", "é", "É"),
    (r"^\p{Zl}$", "\u{2028}", "\u{2029}"),
    (r"^\p{Cn}$", "\u{1c89}", "a"),
    (r"^\101\0\x42\x{43}$", "A\0BC", "ABC"),
    (r"^\<\_\ \>$", "<_ >", "_ "),
    (r"^[\x{D800}a]$", "a", "b"),
    (r"^a$", "a", "a\n"),
    (r"(?m)^a$", "b\na\nb", "a\r\n"),
    (r"^.$", "\r", "\n"),
    (r"(?s)^.$", "\n", ""),
    (r"(?i)^k$", "\u{212a}", "x"),
    (r"(?i)^[^k]$", "x", "\u{212a}"),
    (r"(?i)^\W$", "é", "\u{17f}"),
    (r"^(a(?i)b|c)d$", "Cd", "CD"),
    (r"^a(?i)*$", "aa", "A"),
    (r"^(?P<n>a)(?<n>b)(?<1>c)$", "abc", "ab"),
    (r"^(?:a+)?(|b)$", "", "c"),
    (r"^(a{2}){3}$", "aaaaaa", "aaaa"),
    (r"^*a", "ba", "b"),
    ("^a #b$", "a #b", "a"),
];

#[test]
fn patterns_match_what_they_match_in_go() {
    for (source, good, bad) in MATCHES {
        let pattern = pattern(source);
        assert_eq!(pattern.is_match(good), Ok(true), "{source} {good:?}");
        assert_eq!(pattern.is_match(bad), Ok(false), "{source} {bad:?}");
    }
}

#[test]
fn patterns_that_go_rejects_are_rejected_with_its_message() {
    for (source, message) in [
        ("^(", "missing closing ): `^(`"),
        ("a)", "unexpected ): `a)`"),
        ("[a", "missing closing ]: `[a`"),
        ("[]", "missing closing ]: `[]`"),
        ("^(?!a)", "invalid or unsupported Perl syntax: `(?!`"),
        ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
        ("(?i-)a", "invalid or unsupported Perl syntax: `(?i-)`"),
        ("(?<=a)b", "invalid named capture: `(?<=a)b`"),
        ("(?P<a.b>c)", "invalid named capture: `(?P<a.b>`"),
        (r"(a)\1", r"invalid escape sequence: `\1`"),
        (r"\u0041", r"invalid escape sequence: `\u`"),
        (r"a\Z", r"invalid escape sequence: `\Z`"),
        (r"[\b]", r"invalid escape sequence: `\b`"),
        (r"[a-\d]", r"invalid escape sequence: `\d`"),
        (r"\x{110000}", r"invalid escape sequence: `\x{110000`"),
        (r"a\", "trailing backslash at end of expression: ``"),
        ("[z-a]", "invalid character class range: `z-a`"),
        ("[a--b]", "invalid character class range: `a--`"),
        ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
        (r"\p{Grek}", r"invalid character class range: `\p{Grek}`"),
        (r"\p{IsL}", r"invalid character class range: `\p{IsL}`"),
        (r"\p{Emoji}", r"invalid character class range: `\p{Emoji}`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("a++", "invalid nested repetition operator: `++`"),
        ("a{2}{3}", "invalid nested repetition operator: `{2}{3}`"),
        ("*a", "missing argument to repetition operator: `*`"),
        ("a|{1}", "missing argument to repetition operator: `{1}`"),
        ("a{1001}", "invalid repeat count: `{1001}`"),
        ("a{2,1}", "invalid repeat count: `{2,1}`"),
        ("(a{100}b*){11}", "invalid repeat count: `{11}`"),
    ] {
        let expected = format!("error parsing regexp: {message}");
        assert_eq!(pattern(source).is_match(""), Err(&*expected), "{source}");
    }
}

#[test]
fn nesting_is_bounded_without_overflowing_the_stack() {
    let nested = |open: &str, depth| pattern(&(open.repeat(depth) + "a" + &")".repeat(depth)));
    assert_eq!(nested("(", 999).is_match("a"), Ok(true));
    assert_eq!(nested("(b|", 100).is_match("a"), Ok(true));
    for (open, depth, cause) in [
        ("(", 1000, "nests too deeply"),
        ("(", 1_000_000, "too large"),
        ("(b|", 400, "nested"),
    ] {
        let pattern = nested(open, depth);
        assert!(pattern.error().unwrap().contains(cause), "{open} {depth}");
    }
}

#[test]
fn pattern_past_the_instruction_limit_is_rejected() {
    let large = pattern(&r"\pL{1000}".repeat(101));
    assert!(large.error().unwrap().contains("100000 instructions"));
}

#[test]
fn distinct_patterns_of_a_definition_share_one_limit() {
    let mut patterns = Patterns::default();
    let large = |n: usize| format!("{n}{}", "a{1000}".repeat(90));
    for n in 0..100 {
        assert!(patterns.get(&large(n % 11)).translation.is_ok());
    }
    let last = patterns.get(&large(11));
    assert!(last.error().unwrap().contains("1000000 instructions"));
}

#[test]
fn case_folding_of_many_wide_classes_is_bounded() {
    let wide = pattern(&format!("(?i){}", r"[A-\x{1E943}]".repeat(200)));
    assert!(wide.error().unwrap().contains("steps"));
}
