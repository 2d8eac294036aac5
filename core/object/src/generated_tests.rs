//! Compares the shortcuts of a write with the general way, on generated objects of every kind.

use crate::body::{Validation, complete_changed};
use crate::kinds::{Kind, Table};
use crate::managed_fields::{Manager, update};
use crate::schema::{Schema, Shape, TypeId, fill_changed};
use crate::tree::{NodeId, Tree, Value, hash};
use crate::{patch, wire};

const OBJECTS_PER_KIND: u32 = 8;

struct Generator<'a> {
    schema: &'a Schema,
    state: u32,
    tree: Tree,
}

impl Generator<'_> {
    fn object(kind: &Kind, seed: u32) -> Tree {
        let mut generator = Generator {
            schema: &kind.schema,
            state: seed,
            tree: Tree::object(),
        };
        generator.value(kind.root, generator.tree.root(), 0);
        generator.tree
    }

    fn below(&mut self, bound: usize) -> usize {
        self.state = hash(&self.state.to_le_bytes());
        self.state as usize % bound
    }

    fn value(&mut self, of: TypeId, at: NodeId, depth: usize) {
        let schema = self.schema;
        let choices: &[&str] = match schema.shape(of) {
            Shape::Struct { .. } => {
                self.tree.replace(at, Value::Object);
                let fields = schema.fields(of).iter();
                for field in fields
                    .filter(|field| !matches!(&*field.name, "managedFields" | "resourceVersion"))
                {
                    if depth < 7 && self.below(3 + depth) < 3 {
                        let child = self.tree.set(at, &field.name, ());
                        self.value(field.of, child, depth + 1);
                    }
                }
                return;
            }
            Shape::List { item, .. } => {
                self.tree.replace(at, Value::Array);
                return (0..self.below(3)).for_each(|_| {
                    let child = self.tree.push(at, ());
                    self.value(*item, child, depth + 1);
                });
            }
            Shape::Map { value, .. } => {
                self.tree.replace(at, Value::Object);
                let name = ["a", "\"b"][self.below(2)];
                let child = self.tree.set(at, name, ());
                return self.value(*value, child, depth + 1);
            }
            Shape::String => &[r#""a""#, r#""""#, r#""é\"\n},{""#],
            Shape::Bytes => &[r#""AAE=""#],
            Shape::Int32 | Shape::Int64 => &["0", "300", "-1"],
            Shape::Double => &["1.5"],
            Shape::Bool => &["true", "false"],
            Shape::Quantity { .. } => &[r#""1000m""#, r#""512Mi""#, "2"],
            Shape::IntOrString => &["80", r#""25%""#],
            Shape::Time | Shape::MicroTime => &[r#""2020-01-01T00:00:00.500000Z""#, "null"],
            Shape::Duration => &[r#""90s""#],
            _ => &["{}"],
        };
        let json = choices[self.below(choices.len())];
        self.tree.replace_json(at, json.as_bytes()).unwrap();
    }
}

/// Returns a tree without text of containers, passes or unparsed `fieldsV1`.
fn without_shortcuts(tree: &Tree) -> Tree {
    let text = tree.to_string().replace("\"managedFields\"", "\"entries\"");
    let mut tree = Tree::parse(wire::indented(text.as_bytes()).unwrap().into()).unwrap();
    tree.rename(
        tree.path(&["metadata"]).unwrap(),
        "entries",
        "managedFields",
    );
    tree
}

/// Runs the stages of a write, each on the result of `prepare`.
fn write(kind: &Kind, old: Option<&Tree>, mut new: Tree, prepare: fn(&Tree) -> Tree) -> Tree {
    let old = old.map(prepare);
    for _ in 0..2 {
        new = prepare(&new);
        complete_changed(
            kind,
            old.as_ref(),
            &mut new,
            Validation::Ignore,
            &mut |_| {},
        )
        .unwrap();
        fill_changed(&kind.schema, kind.root, old.as_ref(), &mut new);
    }
    let name = if old.is_some() { "second" } else { "first" }.into();
    let manager = Manager {
        name,
        applies: false,
        api_version: kind.api_version(),
        subresource: String::new(),
    };
    update(
        kind,
        old.as_ref(),
        &mut new,
        &manager,
        "2020-01-01T00:00:00Z",
    );
    Tree::parse_canonical(&new.bytes()).unwrap()
}

fn for_each_stored(check: fn(&Kind, u32, Tree)) {
    for kind in Table::builtin().iter() {
        for seed in 0..OBJECTS_PER_KIND {
            check(
                kind,
                seed,
                write(kind, None, Generator::object(kind, seed), Tree::clone),
            );
        }
    }
}

#[test]
fn skipping_unchanged_values_does_not_change_the_result_of_a_patch() {
    for_each_stored(|kind, seed, old| {
        let mut new = old.clone();
        let mut change = Generator::object(kind, seed + 100);
        // Small patches leave the most to skip.
        for at in Vec::from_iter(change.members(change.root())) {
            change.retain(at, |tree, child| tree.key_hash(child) % (seed + 1) == 0);
        }
        patch::merge(&mut new, &change);
        let [fast, slow] = [Tree::clone, without_shortcuts]
            .map(|prepare| write(kind, Some(&old), new.clone(), prepare));
        assert!(
            fast.equal(fast.root(), &slow, slow.root()),
            "{fast}\n{slow}"
        );
    });
}

#[test]
fn transcoded_object_decodes_like_the_encoded_tree() {
    for_each_stored(|kind, _, mut object| {
        let mut message = Vec::new();
        wire::protobuf::transcode(kind, &object.bytes(), 7, &mut message);
        object.set(object.path(&["metadata"]).unwrap(), "resourceVersion", "7");
        let fast = wire::protobuf::envelope(&kind.api_version(), &kind.kind, &message);
        let slow = wire::to_protobuf(&kind.schema, kind.root, &object, object.root());
        let [fast, slow] = [fast, slow]
            .map(|message| wire::from_protobuf(&kind.schema, kind.root, &message).unwrap());
        assert!(
            fast.equal(fast.root(), &slow, slow.root()),
            "{fast}\n{slow}"
        );
    });
}
