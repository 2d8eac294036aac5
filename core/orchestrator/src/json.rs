//! Changes and comparisons of JSON that another version of its type may have written.

use serde_json::{Value, value::RawValue};
use std::collections::{BTreeMap, VecDeque};

type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// Applies the change from `before` to `after` to `stored`, and keeps the rest of that.
///
/// `before` is `stored` after decoding and encoding, so it lacks what the type does not know.
pub(crate) fn merge(stored: &str, before: &str, after: &str) -> String {
    if stored == before {
        return after.to_owned();
    }
    let texts = [stored, before, after];
    if let [Ok(stored), Ok(before), Ok(after)] = texts.map(serde_json::from_str) {
        return merge_fields(&stored, &before, &after);
    }
    if let [Ok(stored), Ok(before), Ok(after)] = texts.map(serde_json::from_str::<Vec<_>>)
        && stored.len() == before.len()
    {
        return merge_items(&stored, &before, &after);
    }
    if before == after { stored } else { after }.to_owned()
}

fn merge_fields(stored: &Fields, before: &Fields, after: &Fields) -> String {
    let mut fields = BTreeMap::new();
    for (name, value) in stored {
        if !before.contains_key(name) {
            fields.insert(name, value.get().to_owned());
        }
    }
    for (name, value) in after {
        let merged = match (stored.get(name), before.get(name)) {
            (Some(stored), Some(before)) => merge(stored.get(), before.get(), value.get()),
            _ => value.get().to_owned(),
        };
        fields.insert(name, merged);
    }

    let fields = fields
        .iter()
        .map(|(name, value)| format!("{}:{value}", Value::from(name.as_str())));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}

/// Recognizes an unchanged item wherever it has moved, and a changed one by its position.
fn merge_items(stored: &[&RawValue], before: &[&RawValue], after: &[&RawValue]) -> String {
    let is_in_place =
        |at: usize| before.get(at).map(|item| item.get()) == after.get(at).map(|item| item.get());
    let mut unmatched = BTreeMap::<&str, VecDeque<usize>>::new();
    for at in (0..before.len()).filter(|at| !is_in_place(*at)) {
        unmatched.entry(before[at].get()).or_default().push_back(at);
    }
    let origins = Vec::from_iter((0..after.len()).map(|at| {
        if is_in_place(at) {
            return Some(at);
        }
        unmatched.get_mut(after[at].get())?.pop_front()
    }));

    let items = origins.iter().enumerate().map(|(at, origin)| {
        let was_edited =
            || before.len() == after.len() && unmatched[before[at].get()].contains(&at);
        match origin.or_else(|| was_edited().then_some(at)) {
            Some(from) => merge(stored[from].get(), before[from].get(), after[at].get()),
            None => after[at].get().to_owned(),
        }
    });
    format!("[{}]", Vec::from_iter(items).join(","))
}

/// Returns `value` with all arrays sorted, because two encodings of one set may differ in order.
pub(crate) fn unordered(value: &Value) -> Value {
    match value {
        Value::Array(items) => {
            let mut items = Vec::from_iter(items.iter().map(unordered));
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        Value::Object(fields) => {
            let sorted = BTreeMap::from_iter(fields).into_iter();
            sorted
                .map(|(name, value)| (name.clone(), unordered(value)))
                .collect()
        }
        scalar => scalar.clone(),
    }
}

#[cfg(test)]
mod tests {
    use crate::Mirror;
    use luthier_env::Env;
    use luthier_store::{MemoryStore, StoreExt};
    use serde::{Deserialize, Serialize};
    use std::sync::Arc;

    #[derive(Clone, Serialize, Deserialize)]
    struct Tree {
        #[serde(alias = "former")]
        n: u8,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        sub: Vec<Tree>,
    }

    #[tokio::test(start_paused = true)]
    async fn update_keeps_unknown_fields_with_their_owner() {
        let pair = r#"{"n":0,"sub":[{"n":1,"x":1},{"n":2,"x":2}]}"#;
        let cases: [(&str, fn(&mut Tree), &str); 6] = [
            (r#"{"n":0,"x":1.10}"#, |t| t.n = 1, r#"{"n":1,"x":1.10}"#),
            (r#"{"former":0}"#, |t| t.n = 1, r#"{"n":1}"#),
            (pair, |t| t.sub.clear(), r#"{"n":0}"#),
            (
                pair,
                |t| drop(t.sub.remove(0)),
                r#"{"n":0,"sub":[{"n":2,"x":2}]}"#,
            ),
            (
                pair,
                |t| t.sub.reverse(),
                r#"{"n":0,"sub":[{"n":2,"x":2},{"n":1,"x":1}]}"#,
            ),
            (
                pair,
                |t| t.sub[0].n = 2,
                r#"{"n":0,"sub":[{"n":2,"x":1},{"n":2,"x":2}]}"#,
            ),
        ];
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let mirror = Mirror::<Tree>::start(&env, store.clone(), "t/");
        for (stored, change, expected) in cases {
            store.put("t/a", stored).await.unwrap();
            mirror.refresh().await;
            let seen = mirror.get("a").unwrap();
            let mut tree = seen.value().clone();
            change(&mut tree);

            mirror.update(&seen, &tree).await.unwrap().unwrap();

            assert_eq!(store.get("t/a").await.unwrap().unwrap().value, expected);
        }
    }
}
