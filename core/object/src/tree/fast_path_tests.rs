//! Compares each shortcut of a tree with the general way.

use super::tests::{any_json, cases};
use super::*;
use proptest::{collection::vec, prelude::*};
use serde_json::Value as Json;

/// Parses with the general parser, to which the space leads.
fn general(text: &str) -> Result<Tree, SyntaxError> {
    Tree::parse(format!(" {text}").into())
}

/// Lists all nodes, without using the text of a container.
fn nodes(tree: &Tree) -> Vec<(usize, Kind, &str, String)> {
    let leaf = |at| {
        if tree.node(at).is_container() {
            String::new()
        } else {
            tree.string_at(at)
        }
    };
    let all = tree.descendants(tree.root());
    all.map(|(at, level)| (level, tree.kind(at), tree.key(at), leaf(at)))
        .collect()
}

fn pick(tree: &Tree, index: usize) -> NodeId {
    let all = Vec::from_iter(tree.descendants(tree.root()));
    all[index % all.len()].0
}

fn edit(tree: &mut Tree, other: &Tree, (operation, here, there): (u8, usize, usize)) {
    let (at, there) = (pick(tree, here), pick(other, there));
    match (operation, tree.kind(at), tree.first(at)) {
        (0, _, Some(child)) => tree.unlink(at, child),
        (1, _, Some(child)) => tree.take_value(at, child),
        (2, _, Some(child)) => tree.reorder(at, &[child]),
        (3, Kind::Object, _) => tree.rename(at, "a", "\""),
        (3, Kind::Array, _) => _ = tree.insert_at(at, 1, true),
        (4, Kind::Object, _) => _ = tree.graft(at, "a", other, there),
        (4, Kind::Array, _) => _ = tree.push_copy(at, other, there),
        (5, ..) => tree.clear(at),
        (6, ..) => tree.replace(at, "\n"),
        (7, ..) => tree.replace_json(at, &other.bytes_at(there)).unwrap(),
        _ => tree.replace_with(at, other, there),
    }
}

/// Entries of `managedFields` whose strings look like the punctuation around them.
fn entries() -> impl Strategy<Value = String> {
    let text = || r#"(a|a|\}|\}\]|,\{|\[|,|"|\\){0,3}"#.prop_map(Json::from);
    let entry = (text(), text(), 0..6).prop_map(|(a, b, form)| match form {
        0 => "{}".to_owned(),
        1 => format!(r#"{{"fieldsV1":{{{a}:{{}}}},"subresource":{b}}}"#),
        2 => format!(r#"{{"fieldsV1":{{{a}:{{}}}},"manager":{b}}}"#),
        3 => format!(r#"{{"fieldsV1":{{{a}:[{{"a":{{}}}},{{"a":{b}}}]}}}}"#),
        _ => format!(r#"{{"manager":"m","fieldsV1":{{{a}:{{{b}:{{}}}}}}}}"#),
    });
    vec(entry, 1..4).prop_map(|entries| entries.join(","))
}

proptest! {
    #![proptest_config(cases(512))]

    #[test]
    fn both_parsers_agree_on_damaged_text(
        value in any_json(),
        place: usize,
        removed in 0..2usize,
        damage in r#"([-01.e\\"\[\]{},: ]|"a":0,"a":1,)?"#,
    ) {
        let mut text = value.to_string();
        let start = text.floor_char_boundary(place % text.len());
        text.replace_range(start..text.ceil_char_boundary(start + removed), &damage);
        match (Tree::parse(text.clone().into()), general(&text)) {
            (Ok(fast), Ok(slow)) => {
                assert_eq!(nodes(&fast), nodes(&slow));
                assert_eq!((fast.bytes(), fast.duplicates()), (slow.bytes(), slow.duplicates()));
                assert_eq!(fast.source().depth, slow.source().depth);
            }
            (fast, slow) => assert_eq!(fast.unwrap_err().message, slow.unwrap_err().message),
        }
    }

    #[test]
    fn edit_leaves_no_stale_text_and_is_counted(
        a in any_json(),
        b in any_json(),
        edits in vec((0..9u8, any::<usize>(), any::<usize>()), 1..8),
    ) {
        let mut tree = Tree::parse(format!("[{a}]").into()).unwrap();
        let mut other = general(&format!("[{b}, {b}]")).unwrap();
        for step in edits {
            let before = tree.clone();
            edit(&mut tree, &other, step);
            assert_eq!(nodes(&general(&tree.to_string()).unwrap()), nodes(&tree));
            assert!(tree.edits() > before.edits() || nodes(&tree) == nodes(&before));
            if step.1 % 3 == 0 {
                std::mem::swap(&mut tree, &mut other);
            }
        }
    }

    #[test]
    fn skipped_fields_v1_ends_where_the_parsed_one_does(
        entries in entries(),
        rest in r#"(,"name":"n")?\}(,"spec":\[\{\},\{"a":\{\}\}\])?\}"#,
    ) {
        let text = format!(r#"{{"metadata":{{"managedFields":[{entries}]{rest}"#);
        let fast = Tree::parse_canonical(text.as_bytes()).unwrap();
        assert_eq!(nodes(&fast), nodes(&general(&text).unwrap()));
    }

    #[test]
    fn tree_vouches_only_for_text_without_a_fault(
        value in r#"\{\}|\[\[1\]\]|\{"a":\{"\}":\{\}\}\}|1e999|\{"\$serde_json::private::a":1\}"#,
        key in "fieldsV1|other",
        depth in 3..9usize,
    ) {
        let from = general(&format!(r#"{{"managedFields":[{{"{key}":{{"a":{value}}}}}]}}"#));
        let (from, mut tree) = (from.unwrap(), Tree::object());
        tree.replace_with(tree.root(), &from, from.root());
        let text = tree.bytes();
        let found = Measure::of(&text);
        let fault = found.number_out_of_range.or(found.reserved_key);
        assert_eq!(tree.is_surely_decodable(&text, depth), found.depth <= depth && fault.is_none());
    }
}

#[test]
fn setting_the_present_value_is_no_edit() {
    let mut tree = Tree::parse(r#"{"a":"x","b":[1]}"#.into()).unwrap();
    let (copy, root) = (tree.clone(), tree.root());
    tree.set(root, "a", "x");
    tree.graft(root, "b", &copy, copy.path(&["b"]).unwrap());
    tree.retain(root, |_, _| true);
    assert_eq!(tree.edits(), copy.edits());
}
