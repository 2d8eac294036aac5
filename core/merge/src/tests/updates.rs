//! The rule, as a table.

use super::{Tree, assert_ambiguous, edit, quoted};
use crate::{Error, is_same, reencode};

fn update(stored: &str, new: &str) -> Result<String, Error> {
    let replace = |tree: &mut Tree| *tree = serde_json::from_str(&quoted(new)).unwrap();
    let updated = edit(&quoted(stored), replace).update()?;
    Ok(updated.json.replace('"', ""))
}

fn list(items: &str) -> String {
    format!("{{sub:[{items}]}}")
}

#[test]
fn unknown_fields_survive_aliases_skipped_structs_and_sets() {
    for case in [
        "{n:2,x:1.10} {n:1} {n:1,x:1.10}",
        "{former:2} {n:1} {n:1}",
        "{former:2,x:2} {n:1} {n:1,x:2}",
        "{former:0,x:0} {m:1,n:1} {m:1,n:1,x:0}",
        "{former:2,x:1} {} {x:1}",
        "{n:1,x:null} {n:2} {n:2,x:null}",
        "{children:[{former:1,name:1,x:1}],x:2} {sub:[{n:3,name:1}]} {sub:[{n:3,name:1,x:1}],x:2}",
        "{options:{x:1}} {options:{n:1}} {options:{n:1,x:1}}",
        "{one:{name:1,x:1}} {one:{name:2}} {one:{name:2,x:1}}",
        "{one:{n:1,x:1},options:{}} {one:{n:2},options:{n:1}} {one:{n:2,x:1},options:{n:1}}",
        "{options:{x:1}} {n:1} {n:1,options:{x:1}}",
        "{options:{n:1,x:1}} {} {options:{x:1}}",
        "{one:{n:1,x:1}} {} {}",
        "{sub:[{n:1,x:1}]} {} {}",
        "{set:[{n:2,x:2},{n:1,x:1}]} {set:[{n:2}]} {set:[{n:2,x:2}]}",
        "{set:[{m:2,n:1,x:2},{n:1,x:1}]} {set:[{n:1}]} {set:[{n:1,x:1}]}",
        "{set:[{former:2,x:2},{former:1,x:1}]} {set:[{n:2}]} {set:[{n:2,x:2}]}",
        "{set:[{n:1,x:1},{n:1,x:2}]} {m:1,set:[{n:1}]} {m:1,set:[{n:1,x:1},{n:1,x:2}]}",
    ] {
        let case = Vec::from_iter(case.split(' '));
        assert_eq!(update(case[0], case[1]).unwrap(), case[2], "{case:?}");
    }
}

#[test]
fn unknown_fields_follow_the_key_or_the_whole_value_of_their_item() {
    let plain = "{n:1,x:1},{n:2,x:2}";
    let named = "{n:1,name:1,x:1},{n:2,name:2,x:2}";
    // The type drops `x` from the new value, so that is also the expected one.
    for (stored, new) in [
        (plain, "{n:2,x:2}"),
        (plain, "{n:2,x:2},{n:1,x:1}"),
        (plain, "{n:3},{n:1,x:1},{n:2,x:2}"),
        (plain, "{n:3},{m:5,n:1,x:1},{m:5,n:2,x:2}"),
        ("{n:1,x:1},{n:2}", "{n:1,x:1},{n:9}"),
        ("{n:1},{n:2,x:2}", "{n:2,x:2},{n:3}"),
        (
            "{m:1,n:1,x:1},{m:1,n:2,x:2},{m:2,n:1,x:3}",
            "{m:1,n:1,name:7,x:1},{m:1,n:2,x:2},{m:2,n:1,x:3}",
        ),
        (named, "{n:1,name:2,x:2}"),
        (named, "{n:2,name:2,x:2},{name:3},{n:2,name:1,x:1}"),
        ("{n:1,name:1,x:1},{n:2}", "{n:3},{n:2,name:1,x:1}"),
        ("{n:1,name:1,x:1}", "{n:2,name:1},{n:1,name:1,x:1}"),
        ("{n:1,x:1},{n:1,x:1}", "{n:1,x:1}"),
        ("{n:1,x:1},{n:1,x:2}", "{n:1,x:1},{n:1,x:2},{n:2}"),
        ("{n:1,x:1},{n:1,x:2},{n:2}", "{n:2}"),
    ] {
        assert_eq!(update(&list(stored), &list(new)).unwrap(), list(new));
    }
}

#[test]
fn update_is_refused_if_an_item_with_unknown_fields_may_have_been_edited() {
    for (stored, new) in [
        // Edited or replaced.
        ("{n:1,x:1}", "{n:9}"),
        ("{m:1,n:1,x:1}", "{m:1,n:9}"),
        ("{n:1,x:1},{n:2,x:2}", "{n:8},{n:9}"),
        ("{n:1,x:1},{n:2}", "{n:2},{n:9}"),
        ("{m:1,n:1,x:1},{m:2,n:2,x:2}", "{m:1,n:2},{m:2,n:1}"),
        // Renamed or replaced.
        ("{name:1,x:1}", "{name:2}"),
        ("{n:1,name:1,x:1},{name:2}", "{n:1,name:3},{name:2}"),
        // Either of two equal items.
        ("{n:1,x:1},{n:1,x:2}", "{n:1}"),
        ("{n:1,x:1}", "{n:1},{n:1}"),
        ("{n:1,x:1},{n:2},{n:1,x:3}", "{n:2},{n:1}"),
        ("{n:1,x:1},{n:2},{n:1,x:3}", "{n:1},{n:1},{n:2}"),
        // Either of two items with added fields.
        ("{n:1,x:1}", "{m:1,n:1},{m:2,n:1}"),
        ("{m:1,x:1},{n:1,x:2}", "{m:1,n:1}"),
        ("{n:1,x:1},{m:1,n:1}", "{m:2,n:1}"),
    ] {
        assert_ambiguous(update(&list(stored), &list(new)), "$.sub[*]");
    }
}

#[test]
fn update_is_refused_if_a_holder_of_unknown_fields_may_have_moved() {
    for case in [
        "{sub:[{n:1,x:1}]} {set:[{n:1}]} $.sub[*]",
        "{sub:[{n:1,x:1}]} {one:{n:2}} $.sub[*]",
        "{one:{n:2},sub:[{n:1,x:1}]} {one:{n:1}} $.sub[*]",
        "{one:{n:1,x:1}} {sub:[{m:1,n:1}]} $.one",
        "{one:{n:1,name:1,x:1}} {sub:[{n:2,name:1}]} $.one",
        "{one:{name:1,x:1}} {one:{name:2},sub:[{name:1}]} $.one",
        "{one:{m:1,sub:[{n:1,x:1}]}} {sub:[{n:1}]} $.one.sub[*]",
        "{set:[{n:1,x:1},{n:1,x:2}]} {set:[{n:1},{n:2}]} $.set",
    ] {
        let case = Vec::from_iter(case.split(' '));
        assert_ambiguous(update(case[0], case[1]), case[2]);
    }
}

#[test]
fn removal_is_accepted_beside_changes_that_cannot_be_the_removed_holder() {
    for (stored, new) in [
        ("{sub:[{n:1,x:1}]}", "{m:5,name:7}"),
        ("{one:{n:2},sub:[{n:1,x:1}]}", "{one:{n:3}}"),
        ("{one:{n:1,x:1}}", "{sub:[{n:2}]}"),
    ] {
        assert_eq!(update(stored, new).unwrap(), new);
    }
}

#[test]
fn any_change_is_accepted_if_the_type_reads_all_stored_fields() {
    for stored in ["{n:1},{n:2}", "{former:1},{m:0,n:2}", "{former:1},{n:1}"] {
        for new in ["{n:9}", "{n:8},{n:9}", "{n:2},{n:3}", "{n:1},{n:1},{n:1}"] {
            assert_eq!(update(&list(stored), &list(new)).unwrap(), list(new));
        }
    }
}

#[test]
fn update_reports_the_addresses_that_it_has_kept() {
    let stored = quoted("{m:0,sub:[{n:1,x:1},{n:2,x:2}],y:1}");
    let updated = edit(&stored, |tree: &mut Tree| tree.n = 1).update();
    assert_eq!(Vec::from_iter(updated.unwrap().kept), ["$.sub[*].x", "$.y"]);
}

#[test]
fn unknown_field_of_any_depth_is_kept() {
    let stored = format!("{{n:1,x:{}{}}}", "[".repeat(20_000), "]".repeat(20_000));
    assert!(update(&stored, "{n:2}").unwrap() == stored.replace("n:1", "n:2"));
}

#[test]
fn texts_are_the_same_apart_from_defaults_and_the_order_of_sets() {
    for (a, b, expected) in [
        ("{set:[{n:1},{n:2}]}", "{set:[{n:2},{n:1}]}", true),
        ("{set:[{n:1},{n:2}]}", "{set:[{n:1}]}", false),
        ("{sub:[{n:1},{n:2}]}", "{sub:[{n:2},{n:1}]}", false),
        ("{x:1}", "{x:2}", false),
        ("{x:1,n:1}", "{n:1,x:1}", true),
    ] {
        let is_same = is_same(&quoted(a), &quoted(b), &reencode::<Tree>);
        assert_eq!(is_same, expected, "{a} and {b}");
    }
    assert!(is_same("{}", r#"{"n":0}"#, &reencode::<super::Options>));
}
