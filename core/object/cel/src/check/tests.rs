use crate::{Declaration, Environment};
use luthier_object::tree::Tree;

/// The first line of the file is the schema of `self`. Each other line has an expression after the
/// cost that kube-apiserver 1.36 estimates for it, or after `error`.
#[test]
fn expression_is_rejected_or_estimated_as_by_kubernetes() {
    let (schema, cases) = include_str!("cases.txt").split_once('\n').unwrap();
    let schema = Tree::parse(schema.into()).unwrap();
    let declaration = Declaration::from_openapi(&schema, schema.root(), false);
    let environment = Environment::new().with_variable("self", declaration);
    for (wanted, source) in cases.lines().map(|line| line.split_once(' ').unwrap()) {
        let found = match environment
            .compile(source)
            .map(|program| program.max_cost())
        {
            Ok(1001..) => ">1000".to_owned(),
            Ok(cost) => cost.to_string(),
            Err(_) => "error".to_owned(),
        };
        assert_eq!(found, wanted, "{source}");
    }
}

#[test]
fn type_that_doubles_in_each_step_stays_small() {
    let source = format!("[1]{}", ".map(a, {a: a})".repeat(16));
    let program = Environment::new().compile(&source).unwrap();
    assert!(program.result_type().to_string().len() < 2_000);
}
