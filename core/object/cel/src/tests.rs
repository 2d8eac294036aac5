use crate::{Budget, Environment, REQUEST_COST_BUDGET};

fn run(source: &str) -> Result<Option<bool>, String> {
    let program = Environment::new()
        .compile(source)
        .map_err(|error| error.to_string())?;
    let result = program.evaluate(&[], &mut Budget::new(REQUEST_COST_BUDGET));
    result
        .map(|value| value.as_bool())
        .map_err(|error| error.to_string())
}

#[test]
fn macros_optionals_and_logic_evaluate_as_specified() {
    let cases = "1 / 0 == 1 || true
        !(1 / 0 == 1 && false)
        ![0, 1].all(n, 1 / n == 7)
        [0, 1].exists(n, 1 / n == 1)
        [1, 2, 3].filter(n, n != 2).map(n, [n].map(n, n * 2)) == [[2], [6]]
        [5, 6].all(i, n, n - i == 5) && [5, 6].existsOne(i, n, i == 1)
        {'a': 1, 'b': 2}.transformMap(k, v, v > 1, k) == {'b': 'b'}
        ['a'].transformMapEntry(i, v, {v: i}) == {'a': 0}
        ['bb', 'a'].sortBy(s, s.size()) == ['a', 'bb']
        {'a': {'b': 1}}.?x.b.orValue(2) == 2 && [?[1][?3], ?[1][?0]] == [1]
        optional.of(1).optMap(n, n + 1).orValue(1 / 0) == 2
        has({'a': 1}.a) && !has({'a': 1}.b) && type(1u) == uint";
    for source in cases.lines() {
        assert_eq!(run(source), Ok(Some(true)), "{source}");
    }
}

#[test]
fn faulty_or_unbounded_expression_fails_with_its_cause() {
    let loops = |body: &str| format!("[lists.range(9999)].all(l, l.all(a, l.all(b, {body})))");
    for (source, cause) in [
        ("1 +".into(), "Syntax error"),
        (
            "true &&\n  other".into(),
            "<input>:2:3: undeclared reference to 'other'",
        ),
        (
            "1 > 'a'".into(),
            "<input>:1:3: found no matching overload for '_>_'",
        ),
        (
            "[1, 2].transformMapEntry(i, v, {0: v})".into(),
            "key 0 already exists",
        ),
        ("{'a': 1}.b".into(), "no such key: b"),
        (loops("true") + " || true", "cost limit"),
        (
            format!("['a']{}", ".map(s, s + s)".repeat(60)),
            "cost limit",
        ),
        (
            format!("[[1]]{}.all(l, l == l)", ".map(l, dyn([l, l]))".repeat(60)),
            "cost limit",
        ),
        (format!("1{}", "+1".repeat(40_000)), "recursion limit"),
        (format!("'a'{}", ".trim()".repeat(190)), "recursion limit"),
        (
            format!("{}1{}", "[".repeat(300), "]".repeat(300)),
            "recursion",
        ),
        (
            format!("{}x{}", "[".repeat(15), "]".repeat(15)),
            "undeclared",
        ),
        (
            format!("{}1 / 0{}", "int(".repeat(90), ")".repeat(90)),
            "by zero",
        ),
    ] {
        let error = run(&source).unwrap_err();
        assert!(error.contains(cause), "{source:.80}: {error}");
    }
}
