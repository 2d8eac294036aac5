//! The builder of a [`Schema`].

use std::collections::BTreeMap;

use super::{Field, ListKind, Name, Schema, Shape, Type, TypeId};

/// A builder of a [`Schema`], in which a type can be referred to before it is defined.
#[derive(Debug, Default)]
pub struct Builder {
    schema: Schema,
    /// The existing unnamed types, by their debug text.
    known: BTreeMap<String, TypeId>,
}

impl Builder {
    /// Declares a type whose shape is set later by [`define`](Self::define).
    pub fn declare(&mut self, name: Name) -> TypeId {
        self.schema.types.push(Type {
            name,
            shape: Shape::Any,
            rules: None,
            defaults: Box::default(),
            filled: false,
            always_count: 0,
        });
        TypeId(self.schema.types.len() as u32 - 1)
    }

    /// Sets the shape of a declared type.
    pub fn define(&mut self, id: TypeId, shape: Shape) {
        self.schema.types[id.0 as usize].shape = shape;
    }

    /// Adds an unnamed type, or returns an equal one that exists.
    pub fn unnamed(&mut self, shape: Shape) -> TypeId {
        let printed = format!("{shape:?}");
        if let Some(id) = self.known.get(&printed) {
            return *id;
        }
        let id = self.declare(Name::Borrowed(""));
        self.define(id, shape);
        self.known.insert(printed, id);
        id
    }

    /// Returns the type `id` for modification.
    pub fn get(&mut self, id: TypeId) -> &mut Type {
        &mut self.schema.types[id.0 as usize]
    }

    /// Returns the shape of an object with these fields.
    pub fn structure(&mut self, mut fields: Vec<Field>, atomic: bool, open: bool) -> Shape {
        fields.sort_by(|a, b| (a.hash, &a.name).cmp(&(b.hash, &b.name)));
        let start = self.schema.fields.len() as u32;
        self.schema.fields.append(&mut fields);
        Shape::Struct {
            fields: start..self.schema.fields.len() as u32,
            atomic,
            open,
        }
    }

    /// Copies a type from another schema, with all the types that it refers to.
    pub fn import(&mut self, other: &Schema, id: TypeId) -> TypeId {
        self.import_known(other, id, &mut BTreeMap::new())
    }

    fn import_known(
        &mut self,
        other: &Schema,
        id: TypeId,
        done: &mut BTreeMap<TypeId, TypeId>,
    ) -> TypeId {
        if let Some(known) = done.get(&id) {
            return *known;
        }
        let of = other.get(id);
        let copy = self.declare(of.name.clone());
        done.insert(id, copy);
        let shape = match &of.shape {
            Shape::Struct { atomic, open, .. } => {
                let fields = other.fields(id).iter().map(|field| {
                    let of = self.import_known(other, field.of, done);
                    Field {
                        of,
                        ..field.clone()
                    }
                });
                let fields = fields.collect();
                self.structure(fields, *atomic, *open)
            }
            Shape::Map { value, atomic } => Shape::Map {
                value: self.import_known(other, *value, done),
                atomic: *atomic,
            },
            Shape::List { item, list } => Shape::List {
                item: self.import_known(other, *item, done),
                list: list.clone(),
            },
            Shape::Either { object } => Shape::Either {
                object: self.import_known(other, *object, done),
            },
            scalar => scalar.clone(),
        };
        let target = self.get(copy);
        target.shape = shape;
        target.rules.clone_from(&of.rules);
        target.defaults.clone_from(&of.defaults);
        copy
    }

    /// Returns the finished schema.
    pub fn build(mut self) -> Schema {
        self.mark_filled();
        self.index_fields();
        self.schema.types.shrink_to_fit();
        self.schema.fields.shrink_to_fit();
        self.schema
    }
}

impl Builder {
    fn index_fields(&mut self) {
        let schema = &mut self.schema;
        schema.slots = vec![u32::MAX; (4 * schema.fields.len()).next_power_of_two()].into();
        for id in 0..schema.types.len() {
            let Shape::Struct { fields, .. } = &schema.types[id].shape else {
                continue;
            };
            for index in fields.clone() {
                let field = &schema.fields[index as usize];
                let slot = schema.slot(TypeId(id as u32), field.hash);
                schema.slots[slot] = index;
                schema.types[id].always_count += u32::from(field.always);
            }
        }
    }

    /// Marks the types that have defaults, and transitively the types that contain them.
    fn mark_filled(&mut self) {
        let schema = &mut self.schema;
        for of in &mut schema.types {
            of.filled = !of.defaults.is_empty();
        }
        loop {
            let mut changed = false;
            for id in 0..schema.types.len() {
                let of = TypeId(id as u32);
                let leads = |to: TypeId| schema.get(to).filled;
                let filled = schema.get(of).filled
                    || schema.additional(of).is_some_and(leads)
                    || match schema.shape(of) {
                        Shape::Struct { .. } => {
                            schema.fields(of).iter().any(|field| leads(field.of))
                        }
                        Shape::Map { value: inner, .. } | Shape::List { item: inner, .. } => {
                            leads(*inner)
                        }
                        _ => false,
                    };
                changed |= filled != schema.types[id].filled;
                schema.types[id].filled = filled;
            }
            if !changed {
                return;
            }
        }
    }
}

impl From<&str> for ListKind {
    /// Parses a list type. Anything but `set` is atomic, because a map list also needs its keys.
    fn from(name: &str) -> Self {
        if name == "set" {
            Self::Set
        } else {
            Self::Atomic
        }
    }
}
