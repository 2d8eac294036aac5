//! Parses the Go declarations of the API types for the facts that OpenAPI omits.
//!
//! These are: which fields are serialized even when empty, which distinguish absent from zero,
//! their protobuf numbers, the type names in decode errors, and the values of enumerations.

use std::collections::BTreeMap;

/// The parsed declarations, by package and name.
#[derive(Debug, Default)]
pub(crate) struct Declarations {
    structs: BTreeMap<String, Vec<Field>>,
    /// The underlying type of each named type that is not a struct.
    named: BTreeMap<String, String>,
    /// Values of constants, by their type.
    values: BTreeMap<String, Vec<String>>,
    /// Values of constants, by their name.
    constants: BTreeMap<String, String>,
    /// The type of each constant that converts another, and the name of that other.
    conversions: Vec<(String, String)>,
    enums: Vec<String>,
}

#[derive(Debug, Clone)]
struct Field {
    json: String,
    kind: String,
    inline: bool,
    omit: bool,
    omit_zero: bool,
    number: u32,
}

/// The facts that the Go declaration gives for one field.
#[derive(Debug, Clone)]
pub(crate) struct FieldInfo {
    /// Whether the field is serialized even when empty.
    pub(crate) always: bool,
    /// Whether the field is a pointer, so that absent differs from zero.
    pub(crate) pointer: bool,
    /// The protobuf field number.
    pub(crate) number: u32,
    /// The field numbers of the enclosing protobuf messages that JSON inlines, outermost first.
    pub(crate) within: Vec<u32>,
    /// The type's name in decode errors.
    pub(crate) go: String,
    /// Values of an enumeration, sorted.
    pub(crate) values: Vec<String>,
}

impl Declarations {
    /// Parses one file. Its two innermost directories name the package, as in `core/v1/types.go`.
    pub(crate) fn read(&mut self, path: &str, text: &str) {
        let folders: Vec<&str> = path.rsplit('/').skip(1).take(2).collect();
        let package = format!("{}.{}", folders[1], folders[0]);
        let (mut open, mut enumeration) = (None::<String>, false);

        for line in text.lines() {
            let line = line.trim();
            if line.starts_with("//") {
                enumeration |= line.trim_start_matches('/').trim() == "+enum";
                continue;
            }
            if let Some(declaration) = line.strip_prefix("type ") {
                let (name, rest) = declaration.split_once(' ').unwrap_or((declaration, ""));
                let name = format!("{package}.{name}");
                if rest.starts_with("struct") {
                    self.structs.entry(name.clone()).or_default();
                    open = (!rest.ends_with('}')).then_some(name);
                } else {
                    if enumeration {
                        self.enums.push(name.clone());
                    }
                    self.named
                        .insert(name, rest.trim_start_matches("= ").to_owned());
                }
            } else if line == "}" {
                open = None;
            } else if let (Some(of), Some(field)) = (&open, field(line, &package)) {
                self.structs.entry(of.clone()).or_default().push(field);
            } else if let (None, Some((of, value))) = (&open, constant(line)) {
                let values = self.values.entry(format!("{package}.{of}")).or_default();
                values.push(value.to_owned());
                let name = line.trim_start_matches("const ").split(' ').next();
                self.constants.insert(
                    qualified(name.unwrap_or_default(), &package),
                    value.to_owned(),
                );
            } else if let (None, Some((of, other))) = (&open, conversion(line)) {
                self.conversions
                    .push((qualified(of, &package), qualified(other, &package)));
            }
            enumeration = false;
        }
    }

    /// Returns the fields of the type that `schema` names, including those of inlined structs.
    pub(crate) fn fields(&self, schema: &str) -> BTreeMap<&str, FieldInfo> {
        let mut parts = schema.rsplit('.');
        let (name, version, group) = (parts.next(), parts.next(), parts.next());
        let package = format!(
            "{}.{}",
            group.unwrap_or_default(),
            version.unwrap_or_default()
        );
        let mut found = BTreeMap::new();
        self.collect(
            &format!("{package}.{}", name.unwrap_or_default()),
            &[],
            &mut found,
        );
        found
    }

    fn collect<'a>(&'a self, name: &str, within: &[u32], found: &mut BTreeMap<&'a str, FieldInfo>) {
        for field in self.structs.get(name).into_iter().flatten() {
            let (pointer, kind) = match field.kind.strip_prefix('*') {
                Some(kind) => (true, kind),
                None => (false, field.kind.as_str()),
            };
            if field.inline {
                let mut path = within.to_vec();
                path.extend((field.number != 0).then_some(field.number));
                self.collect(kind, &path, found);
                continue;
            }
            let is_struct = !pointer
                && !kind.starts_with('[')
                && !kind.starts_with("map[")
                && self.is_struct(kind);
            let fact = FieldInfo {
                always: (is_struct || !field.omit) && !field.omit_zero,
                pointer,
                // `apiVersion` and `kind` are in the protobuf envelope, not in the message.
                number: if name.ends_with(".TypeMeta") {
                    0
                } else {
                    field.number
                },
                within: within.to_vec(),
                go: go_name(kind),
                values: self.values_of(kind),
            };
            found.insert(&field.json, fact);
        }
    }

    fn is_struct(&self, kind: &str) -> bool {
        kind.contains('.') && !self.named.contains_key(kind) && !kind.starts_with("types.")
    }

    fn values_of(&self, kind: &str) -> Vec<String> {
        let kind = kind.strip_prefix("[]").unwrap_or(kind);
        let value = kind
            .strip_prefix("map[")
            .and_then(|rest| rest.split_once(']'));
        let kind = value.map_or(kind, |(_, value)| value);
        let target = self.named.get(kind).map(|to| {
            let package = kind.rsplit_once('.').map_or("", |(package, _)| package);
            format!("{package}.{to}")
        });
        let target = target
            .filter(|to| self.enums.contains(to))
            .unwrap_or_else(|| kind.to_owned());
        if !self.enums.contains(&target) {
            return Vec::new();
        }
        let mut values = self.values.get(&target).cloned().unwrap_or_default();
        let converted = self.conversions.iter().filter(|(of, _)| *of == target);
        values.extend(converted.filter_map(|(_, other)| self.constants.get(other).cloned()));
        values.sort();
        values.dedup();
        values
    }
}

/// Parses the type and value of a constant: `Name Type = "value"` or `Name = Type("value")`.
fn constant(line: &str) -> Option<(&str, &str)> {
    let (left, right) = line.trim_start_matches("const ").split_once(" = ")?;
    let (of, value) = right.split_once('"')?;
    let of = match of.strip_suffix('(') {
        Some(of) => of,
        None if of.is_empty() => left.split_whitespace().nth(1)?,
        None => return None,
    };
    Some((of, value.split('"').next()?))
}

/// Parses the type and the operand of `Name = Type(OtherConstant)`.
fn conversion(line: &str) -> Option<(&str, &str)> {
    line.split_once(" = ")?.1.strip_suffix(')')?.split_once('(')
}

/// Parses a field declaration: its name (none if embedded), type and tag.
fn field(line: &str, package: &str) -> Option<Field> {
    let (before, tag) = line.split_once('`')?;
    let words: Vec<&str> = before.split_whitespace().collect();
    let kind = qualified(words.last()?, package);
    let of = |key: &str| {
        let start = tag.find(&format!("{key}:\""))? + key.len() + 2;
        tag[start..].split('"').next()
    };
    let json = of("json")?;
    let mut parts = json.split(',');
    let name = parts.next().unwrap_or_default().to_owned();
    let options: Vec<&str> = parts.collect();
    if name == "-" {
        return None;
    }
    Some(Field {
        inline: name.is_empty(),
        json: name,
        kind,
        omit: options.contains(&"omitempty"),
        omit_zero: options.contains(&"omitzero"),
        number: of("protobuf")
            .and_then(|p| p.split(',').nth(1)?.parse().ok())
            .unwrap_or(0),
    })
}

/// Qualifies each name in a type with its package.
fn qualified(kind: &str, package: &str) -> String {
    for prefix in ["*", "[]"] {
        if let Some(rest) = kind.strip_prefix(prefix) {
            return format!("{prefix}{}", qualified(rest, package));
        }
    }
    if let Some((key, value)) = kind
        .strip_prefix("map[")
        .and_then(|rest| rest.split_once(']'))
    {
        return format!(
            "map[{}]{}",
            qualified(key, package),
            qualified(value, package)
        );
    }
    match kind.split_once('.') {
        Some(("metav1", name)) => format!("meta.v1.{name}"),
        Some(("v1" | "corev1" | "apiv1", name)) if package != "core.v1" => {
            format!("core.v1.{name}")
        }
        Some(_) => kind.to_owned(),
        None if kind.starts_with(|c: char| c.is_ascii_uppercase()) => format!("{package}.{kind}"),
        None => kind.to_owned(),
    }
}

/// Formats a type as Go's decode errors do: the last segment of its package, then its name.
fn go_name(kind: &str) -> String {
    for prefix in ["[]", "*"] {
        if let Some(rest) = kind.strip_prefix(prefix) {
            return format!("{prefix}{}", go_name(rest));
        }
    }
    if let Some((key, value)) = kind
        .strip_prefix("map[")
        .and_then(|rest| rest.split_once(']'))
    {
        return format!("map[{}]{}", go_name(key), go_name(value));
    }
    match kind.rsplit('.').collect::<Vec<_>>()[..] {
        [name, package, ..] => format!("{package}.{name}"),
        _ => {
            if kind == "byte" {
                "uint8".to_owned()
            } else {
                kind.to_owned()
            }
        }
    }
}
