use crate::{Budget, Declaration, Environment, REQUEST_COST_BUDGET, Type, Value, device};
use luthier_object::tree::Tree;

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
        ("(1".into(), "Syntax error"),
        ("é".into(), "token recognition error at: 'é'"),
        ("a && b".into(), "1:6: undeclared reference to 'b'"),
        (
            format!("{}size(1){}", "[".repeat(30), "]".repeat(30)),
            "1:35: found no matching overload",
        ),
        ("a || a ? a : ".repeat(7_000) + "a", "recursion limit"),
        (
            format!("[1]{}", ".map(x, [[[[[[[[x]]]]]]]])".repeat(20)),
            "nested too deeply",
        ),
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
            format!("['a']{}", ".map(s, s + s)".repeat(40)),
            "cost limit",
        ),
        (
            format!("[[1]]{}.all(l, l == l)", ".map(l, dyn([l, l]))".repeat(40)),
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

#[test]
fn standard_library_gives_the_results_of_kubernetes() {
    for case in include_str!("library/standard/cases.txt").lines().skip(1) {
        let Some(source) = case.strip_prefix("fails ") else {
            assert_eq!(run(case), Ok(Some(true)), "{case}");
            continue;
        };
        assert!(Environment::new().compile(source).is_ok(), "{case}");
        assert!(run(source).is_err(), "{case}");
    }
}

/// The figures are those of cel-go 0.26 in the environment of Kubernetes 1.36.
#[test]
fn estimated_and_actual_costs_equal_those_of_kubernetes() {
    let environment = Environment::new().with_variable("self", Declaration::object("Empty", &[]));
    for (source, estimate, cost) in [
        ("[1, 2, 3].exists_one(n, n == 2)", 21, 10),
        ("'b' in ['a', 'b', 'c']", 13, 0),
        ("duration('1h') > duration('1s')", 3, 1),
        ("[{'a': 1}].all(m, m.all(k, m[k] > 0))", 46, 12),
        ("{'a': 1}.?b.orValue(2) == 2", 33, 2),
        ("[1][?0].optMap(n, n + 1).hasValue()", 38, 10),
        ("has({'a': 1}.a)", 30, 1),
        ("dyn([3, 1, 2]).sort()[0] == 1", 42, 4),
    ] {
        let program = environment.compile(source).unwrap();
        let mut budget = Budget::new(1000);
        program.evaluate(&[], &mut budget).unwrap();
        assert_eq!(
            (program.max_cost(), 1000 - budget.remaining()),
            (estimate, cost),
            "{source}"
        );
    }
}

fn run_on(json: &str, source: &str, budget: &mut Budget) -> Result<Option<bool>, String> {
    let tree = Tree::parse(json.to_owned().into()).unwrap();
    let program = Environment::new()
        .with_variable("self", Declaration::of(Type::Dyn))
        .compile(source)
        .unwrap();
    let result = program.evaluate(&[Value::json(&tree, tree.root())], budget);
    result
        .map(|value| value.as_bool())
        .map_err(|error| error.to_string())
}

#[test]
fn large_collections_and_field_sets_are_readable() {
    let joined = |item: fn(u32) -> String| Vec::from_iter((0..15_000).map(item)).join(",");
    let lookups = "self.all(k, v, self[k] == v && size(self) == 15000)";
    for (json, source) in [
        (format!("[{}]", joined(|n| n.to_string())), lookups),
        (
            format!("{{{}}}", joined(|n| format!("\"{n}\":{n}"))),
            lookups,
        ),
        (
            r#"{"metadata":{"managedFields":[{"fieldsV1":{"f:a":{}}}]}}"#.into(),
            "self == self && 'f:a' in self.metadata.managedFields[0].fieldsV1",
        ),
    ] {
        assert_eq!(
            run_on(&json, source, &mut Budget::new(REQUEST_COST_BUDGET)),
            Ok(Some(true)),
            "{source}"
        );
    }
}

#[test]
fn cheap_expression_that_needs_much_time_or_memory_is_stopped() {
    let json = format!(r#"["{}\n"]"#, "a".repeat(2 << 20));
    for source in [
        "lists.range(999).all(i, type(self[0]) == string)",
        "self[0].matches('a{999}b')",
    ] {
        let error = run_on(&json, source, &mut Budget::new(REQUEST_COST_BUDGET)).unwrap_err();
        assert!(
            error.contains("too much time or memory"),
            "{source}: {error}"
        );
    }
    let mut budget = Budget::new(REQUEST_COST_BUDGET);
    let error = (0..40).find_map(|_| run_on(&json, "self[0]", &mut budget).err());
    assert!(error.unwrap().contains("the results are too large"));
}

#[test]
fn bind_exists_only_in_device_selectors() {
    let source = "cel.bind(n, 2, n * n == 4)";
    assert_eq!(
        device::matches(&device::compile(source).unwrap(), "gpu.io", vec![], vec![]),
        Ok(true)
    );
    assert!(
        run(source)
            .unwrap_err()
            .contains("undeclared reference to 'cel'")
    );
}
