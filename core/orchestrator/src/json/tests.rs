//! Updates by a type that does not know the field `x`.

use crate::Mirror;
use luthier_env::{Env, error_chain};
use luthier_store::{ErrorKind, MemoryStore, StoreExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{cell::Cell, collections::BTreeSet, sync::Arc};

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Tree {
    #[serde(skip_serializing_if = "is_default")]
    m: u8,
    #[serde(alias = "former", skip_serializing_if = "is_default")]
    n: u8,
    #[serde(skip_serializing_if = "is_default")]
    name: u8,
    #[serde(skip_serializing_if = "is_default")]
    one: Option<Box<Tree>>,
    #[serde(skip_serializing_if = "is_default")]
    options: Options,
    #[serde(skip_serializing_if = "is_default")]
    set: BTreeSet<Tree>,
    #[serde(alias = "children", skip_serializing_if = "is_default")]
    sub: Vec<Tree>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Options {
    n: u8,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Turns `{n:1}` into JSON.
fn quoted(text: &str) -> String {
    let pieces = text.split_inclusive(['{', ',']);
    pieces
        .map(|piece| match piece.split_once(':') {
            Some((name, rest)) => format!("\"{name}\":{rest}"),
            None => piece.to_owned(),
        })
        .collect()
}

/// Returns what is stored after the update, or the error.
async fn update(stored: &str, new: &str) -> Result<String, String> {
    let env = Env::simulated(1);
    let store = Arc::new(MemoryStore::new(&env));
    store.put("t/a", quoted(stored)).await.unwrap();
    let mirror = Mirror::<Tree>::start(&env, store.clone(), "t/");
    mirror.ready().await;

    let new = serde_json::from_str(&quoted(new)).unwrap();
    let result = mirror.update(&mirror.get("a").unwrap(), &new).await;
    let now = store.get("t/a").await.unwrap().unwrap().value;
    let now = String::from_utf8_lossy(&now).replace('"', "");
    if let Err(error) = result {
        assert_eq!((error.kind(), &*now), (&ErrorKind::Invalid, stored));
        return Err(error_chain(&error));
    }
    Ok(now)
}

fn list(items: &str) -> String {
    format!("{{sub:[{items}]}}")
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_survive_aliases_skipped_structs_and_sets() {
    for case in [
        "{n:2,x:1.10} {n:1} {n:1,x:1.10}",
        "{former:2} {n:1} {n:1}",
        "{former:2,x:2} {n:1} {n:1,x:2}",
        "{former:0,x:0} {m:1,n:1} {m:1,n:1,x:0}",
        "{former:2,x:1} {} {x:1}",
        "{children:[{former:1,m:1,x:1}],x:2} {sub:[{m:1,n:3}]} {sub:[{m:1,n:3,x:1}],x:2}",
        "{options:{x:1}} {options:{n:1}} {options:{n:1,x:1}}",
        "{options:{n:1,x:1}} {} {options:{x:1}}",
        "{one:{n:1,x:1}} {} {}",
        "{sub:[{n:1,x:1}]} {} {}",
        "{set:[{n:2,x:2},{n:1,x:1}]} {set:[{n:2}]} {set:[{n:2,x:2}]}",
        "{set:[{m:2,n:1,x:2},{n:1,x:1}]} {set:[{n:1}]} {set:[{n:1,x:1}]}",
        "{set:[{former:2,x:2},{former:1,x:1}]} {set:[{n:2}]} {set:[{n:2,x:2}]}",
    ] {
        let case = Vec::from_iter(case.split(' '));
        assert_eq!(
            update(case[0], case[1]).await.as_deref(),
            Ok(case[2]),
            "{case:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_fields_follow_their_item() {
    let plain = "{n:1,x:1},{n:2,x:2}";
    let wide = "{m:1,n:1,x:1},{m:2,n:2,x:2}";
    let named = "{n:1,name:1,x:1},{n:2,name:2,x:2}";
    // The type drops `x` from the new value, so that is also the expected one.
    for (stored, new) in [
        (plain, "{n:2,x:2}"),
        (plain, "{n:2,x:2},{n:1,x:1}"),
        (plain, "{n:3},{n:1,x:1},{n:2,x:2}"),
        (plain, "{m:5,n:1,x:1},{n:2,x:2},{n:3}"),
        ("{n:2},{n:1,x:1}", "{n:1},{n:2},{n:1,x:1}"),
        ("{n:1,x:1},{n:2}", "{n:1,x:1},{n:9}"),
        ("{m:1,n:1,x:1}", "{m:1,n:9,x:1}"),
        ("{n:1,x:1}", "{n:9,x:1}"),
        (plain, "{n:8,x:1},{n:9,x:2}"),
        ("{m:1,n:1,x:1},{m:1,n:2,x:2}", "{m:1,n:9,x:1},{m:1,n:2,x:2}"),
        (
            "{m:1,n:1,x:1},{m:1,n:2,x:2},{m:2,n:1,x:3}",
            "{m:1,n:1,name:7,x:1},{m:1,n:2,x:2},{m:2,n:1,x:3}",
        ),
        (wide, "{m:2,n:9,x:2}"),
        (wide, "{m:3},{m:2,n:8,x:2},{m:1,n:9,x:1}"),
        (named, "{n:1,name:2,x:2}"),
        (named, "{n:1,name:3,x:1},{n:4,name:4}"),
        ("{n:1,x:1},{n:2},{n:1,x:3}", "{n:2},{n:1,x:3}"),
        ("{n:1,x:1},{n:1,x:1}", "{n:1,x:1}"),
        ("{m:0,n:1},{former:2}", "{n:9}"),
    ] {
        assert_eq!(
            update(&list(stored), &list(new)).await,
            Ok(list(new)),
            "{stored}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn update_is_refused_if_the_owner_of_an_unknown_field_is_unclear() {
    for (stored, new) in [
        ("{n:1,x:1},{n:2,x:2}", "{n:9}"),
        ("{n:1,x:1},{n:1,x:2}", "{n:1}"),
        ("{m:1,n:1,x:1},{m:2,n:2,x:2}", "{m:1,n:2},{m:2,n:1}"),
        // Replaced.
        ("{m:1,n:1,x:1}", "{m:8,n:9}"),
        // Renamed or replaced.
        ("{name:1,x:1}", "{name:2}"),
        // Changed and moved, or removed.
        ("{n:1,x:1},{n:2}", "{n:2},{n:9}"),
        ("{n:1,name:1,x:1},{name:2}", "{name:2},{n:1,name:3}"),
        // Both counted up, or the list was shifted.
        ("{n:1},{n:2,x:2}", "{n:2},{n:3}"),
        // Either of two equal items.
        ("{n:1,x:1},{n:2,x:2}", "{n:2},{n:2}"),
        ("{n:1,x:1},{n:2},{n:1,x:3}", "{n:1},{n:1},{n:2}"),
    ] {
        let error = update(&list(stored), &list(new)).await.unwrap_err();
        assert!(error.contains("which items of $.sub"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn any_change_is_accepted_if_the_type_reads_all_stored_fields() {
    let stored = ["{n:1},{n:2}", "{former:1},{m:0,n:2}", "{former:1},{n:1}"];
    for stored in stored {
        for new in ["{n:9}", "{n:8},{n:9}", "{n:2},{n:3}", "{n:1},{n:1},{n:1}"] {
            let updated = update(&list(stored), &list(new)).await.unwrap();
            assert_eq!(updated.replace("m:0,", ""), list(new), "{stored}");
        }
    }
}

#[test]
fn item_that_changes_beyond_recognition_is_ambiguous_unless_places_are_trusted() {
    let meaning = |text: &str| {
        let tree: Tree = serde_json::from_str(text).ok()?;
        serde_json::to_value(tree).ok()
    };
    for (stored, new) in [
        ("{n:1,x:1}", "{n:9}"),
        ("{n:1,x:1},{n:2,x:2}", "{n:8},{n:9}"),
        ("{m:1,n:1,x:1},{m:1,n:2,x:2}", "{m:1,n:9},{m:1,n:2}"),
        ("{m:1,n:1,one:{n:1},x:1}", "{m:1,n:9,one:{n:9}}"),
    ] {
        let [stored, after] = [stored, new].map(|items| quoted(&list(items)));
        let before = meaning(&stored).unwrap().to_string();
        let merge = |trusts_places| super::merge(&stored, &before, &after, &meaning, trusts_places);

        let error = merge(false).unwrap_err().to_string();
        assert!(error.contains("which items of $.sub"), "{error}");
        assert!(merge(true).unwrap().contains("\"x\":1"));
    }
}

/// Merges as a type does whose default reads a clock, so that no probe of an item has an answer.
fn merge_unprobed(stored: &str, new: &str) -> Option<String> {
    let known = |text: &str| serde_json::to_value(serde_json::from_str::<Tree>(text).ok()?).ok();
    let decodings = Cell::new(0);
    let meaning = |text: &str| {
        // The clock moves with each decoding of the stored text.
        let is_stored = text == quoted(stored);
        decodings.set(decodings.get() + u32::from(is_stored));
        Some(json!([known(text)?, decodings.get()]))
    };

    let stored = quoted(stored);
    let [before, after] = [&stored, &quoted(new)].map(|text| known(text).unwrap().to_string());
    let merged = super::merge(&stored, &before, &after, &meaning, true);
    Some(merged.ok()?.replace('"', ""))
}

#[test]
fn items_that_cannot_be_probed_keep_their_own_fields_or_are_refused() {
    for case in [
        // A sequence keeps its order.
        "{sub:[{options:{},x:1},{options:{},x:2}]} {sub:[{},{},{n:3}]} \
         {sub:[{options:{},x:1},{options:{},x:2},{n:3}]}",
        "{sub:[{m:0,n:1,x:1},{n:1}]} {n:1,sub:[{n:1},{n:1}]} {n:1,sub:[{m:0,n:1,x:1},{n:1}]}",
        // In a set, only the values can identify an item.
        "{set:[{n:2,x:2},{n:1,x:1}]} {set:[{n:2}]} {set:[{n:2,x:2}]}",
        "{set:[{former:2,x:2},{former:1,x:1}]} {set:[{n:2}]} refused",
    ] {
        let case = Vec::from_iter(case.split(' '));
        let merged = merge_unprobed(case[0], case[1]);
        assert_eq!(merged.as_deref().unwrap_or("refused"), case[2]);
    }
}
