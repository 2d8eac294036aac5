//! Types that read more or less than they write, or write it in another form.

use super::{assert_ambiguous, edit, update};
use crate::{Edit, Error, reencode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering},
};

#[derive(Clone, Serialize, Deserialize)]
struct Account {
    user: String,
    #[serde(default, skip_serializing)]
    password: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hash: Option<usize>,
}

fn hash(account: &mut Account) {
    account.hash = account.password.take().map(|password| password.len());
}

#[test]
fn field_that_is_read_and_never_written_is_dropped() {
    let stored = json!({ "user": "a", "password": "plain", "x": 1 });
    let expected = json!({ "user": "a", "hash": 5, "x": 1 });
    assert_eq!(update(&stored, hash).unwrap(), expected);
}

#[test]
fn required_field_that_is_never_written_is_dropped() {
    #[derive(Serialize, Deserialize)]
    struct Login {
        #[serde(skip_serializing)]
        #[expect(dead_code, reason = "it only has to be decoded")]
        password: String,
    }
    let updated = update(&json!({ "password": "plain", "x": 1 }), |_: &mut Login| {});
    assert_eq!(updated.unwrap(), json!({ "x": 1 }));
}

#[test]
fn large_collections_are_probed_within_the_bound() {
    #[derive(Serialize, Deserialize)]
    struct Accounts {
        listed: Vec<Account>,
        named: BTreeMap<String, Account>,
        note: String,
    }
    let accounts = |account: fn(usize) -> Value| {
        let named = BTreeMap::from_iter((0..1000).map(|n| (n.to_string(), account(n))));
        json!({ "listed": Vec::from_iter(named.values()), "named": named, "note": "n".repeat(200_000) })
    };

    let stored = accounts(|n| json!({ "user": n.to_string(), "password": "plain", "x": n }));
    let updated = update(&stored, |all: &mut Accounts| {
        all.listed.iter_mut().for_each(hash);
        all.named.values_mut().for_each(hash);
    });
    let expected = accounts(|n| json!({ "user": n.to_string(), "hash": 5, "x": n }));
    assert!(updated.unwrap() == expected);
}

#[test]
fn edit_is_refused_if_the_type_accepts_no_small_variation_of_a_large_value() {
    let items = vec![json!({ "x": 1 }); 400];
    let stored = json!({ "items": items, "note": "n".repeat(1 << 20) }).to_string();
    let known = json!({ "items": vec![json!({}); 400] }).to_string();
    let only_whole = |text: &str| (text.len() > 1 << 20).then(|| known.clone());

    let edit = || Edit::new(&stored, &known, "{}", &only_whole);
    assert!(matches!(edit().update(), Err(Error::TooLarge)));
    assert!(matches!(edit().patch(), Err(Error::TooLarge)));
}

#[test]
fn one_name_is_known_in_one_variant_and_unknown_in_another() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Step {
        Wait {
            #[serde(skip_serializing_if = "Option::is_none")]
            x: Option<u8>,
        },
        Run,
    }
    let stored = json!([{ "type": "Wait", "x": null }, { "type": "Run", "x": null }]);
    let updated = update(&stored, |steps: &mut Vec<Step>| steps.reverse());
    let expected = json!([{ "type": "Run", "x": null }, { "type": "Wait" }]);
    assert_eq!(updated.unwrap(), expected);

    let wait = |step: &mut Step| *step = Step::Wait { x: None };
    let updated = update(&json!({ "type": "Run", "x": 1 }), wait);
    assert!(matches!(updated, Err(Error::Incompatible { .. })));
}

#[test]
fn unknown_fields_go_with_their_variant_unless_its_value_moves() {
    #[derive(Serialize, Deserialize)]
    enum State {
        Waiting { since: u8 },
        Running { since: u8 },
    }
    let stored = json!({ "Waiting": { "since": 1, "x": 1 } });
    let run = |since| {
        update(&stored, |state: &mut State| {
            *state = State::Running { since }
        })
    };
    assert_eq!(run(2).unwrap(), json!({ "Running": { "since": 2 } }));
    assert_ambiguous(run(1), "$.Waiting");
}

#[test]
fn variant_that_the_type_reads_as_another_is_kept() {
    #[derive(Serialize, Deserialize)]
    enum Mode {
        On,
        #[serde(other)]
        Other,
    }
    let updated = update(&json!(["Paused"]), |modes: &mut Vec<Mode>| {
        modes.push(Mode::On);
    });
    assert_eq!(updated.unwrap(), json!(["Paused", "On"]));
}

#[test]
fn object_that_is_written_as_a_string_keeps_unknown_fields_or_is_refused() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Account", into = "String")]
    struct User(String);
    impl From<Account> for User {
        fn from(account: Account) -> Self {
            Self(account.user)
        }
    }
    impl From<User> for String {
        fn from(user: User) -> Self {
            user.0
        }
    }

    let rename = |user: &mut User| user.0 = "b".into();
    assert_eq!(update(&json!({ "user": "a" }), rename).unwrap(), "b");
    assert_ambiguous(update(&json!({ "user": "a", "x": 1 }), rename), "$");
}

#[test]
fn map_entry_keeps_unknown_fields_if_the_type_respells_its_key() {
    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Hosts(BTreeMap<std::net::Ipv6Addr, Account>);

    let stored = json!({ "0::1": { "user": "a", "x": 1 } });
    let updated = update(&stored, |_: &mut Hosts| {});
    assert_eq!(updated.unwrap(), json!({ "::1": { "user": "a", "x": 1 } }));
}

#[test]
fn items_of_a_fixed_array_keep_their_own_fields() {
    let stored = json!([{ "user": "a", "password": "p", "x": 1 }, { "user": "b", "x": 2 }]);
    let updated = update(&stored, |pair: &mut [Account; 2]| pair.reverse());
    let expected = json!([{ "user": "b", "x": 2 }, { "user": "a", "x": 1 }]);
    assert_eq!(updated.unwrap(), expected);
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Stamped {
    n: u8,
    #[serde(default = "tick")]
    at: u64,
}

fn tick() -> u64 {
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    CLOCK.fetch_add(1, Ordering::Relaxed)
}

#[test]
fn items_with_a_default_from_a_clock_keep_their_own_fields_or_are_refused() {
    let stored = json!([{ "n": 2, "x": 2 }, { "n": 1, "x": 1 }]);

    let updated = update(&stored, |list: &mut Vec<Stamped>| list.reverse()).unwrap();
    assert_eq!([&updated[0]["x"], &updated[1]["x"]], [1, 2]);

    let shorten = |set: &mut BTreeSet<Stamped>| set.retain(|item| item.n == 2);
    assert_ambiguous(update(&stored, shorten), "$");
}

#[test]
fn keyless_item_is_recognized_if_only_the_order_of_a_set_differs() {
    #[derive(Serialize, Deserialize)]
    struct Rule {
        tags: BTreeSet<u8>,
        route: Vec<u8>,
    }
    let update = |after| {
        let stored = r#"[{"tags":[1,2,3,4],"route":[1,2],"x":1}]"#;
        let before = r#"[{"tags":[2,1,4,3],"route":[1,2]}]"#;
        Edit::new(stored, before, after, &reencode::<Vec<Rule>>).update()
    };

    let updated = update(r#"[{"tags":[4,3,2,1],"route":[1,2]}]"#).unwrap();
    assert_eq!(updated.json, r#"[{"tags":[4,3,2,1],"route":[1,2],"x":1}]"#);
    assert_ambiguous(update(r#"[{"tags":[2,1,4,3],"route":[2,1]}]"#), "$[*]");
}

#[test]
fn flattened_map_lets_an_edit_of_a_keyless_item_keep_its_fields() {
    #[derive(Serialize, Deserialize)]
    struct Member {
        user: String,
        #[serde(flatten)]
        others: BTreeMap<String, Value>,
    }
    let rename = |members: &mut Vec<Member>| members[0].user = "b".into();
    let updated = update(&json!([{ "user": "a", "x": 1 }]), rename);
    assert_eq!(updated.unwrap(), json!([{ "user": "b", "x": 1 }]));
}

#[test]
fn update_keeps_the_order_in_which_the_type_writes_a_map() {
    let stored = r#"{"b":{"user":"b","x":1},"a":{"user":"a"}}"#;
    let known = r#"{"b":{"user":"b"},"a":{"user":"a"}}"#;
    let reencode = reencode::<BTreeMap<String, Account>>;
    let updated = Edit::new(stored, known, known, &reencode).update();
    assert_eq!(updated.unwrap().json, stored);
}

#[test]
fn decoder_that_panics_at_a_variation_counts_as_reading_the_field() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "BTreeMap<String, Value>")]
    struct Length {
        length: usize,
    }
    impl From<BTreeMap<String, Value>> for Length {
        fn from(fields: BTreeMap<String, Value>) -> Self {
            let length = fields
                .get("text")
                .map_or(0, |it| it.as_str().unwrap().len());
            Self { length }
        }
    }
    let updated = edit(r#"{"text":"abc","x":1}"#, |_: &mut Length| {}).update();
    assert_eq!(updated.unwrap().json, r#"{"length":3,"x":1}"#);
}

#[test]
fn struct_that_the_type_omits_keeps_unknown_fields_or_is_refused() {
    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Limits {
        n: u8,
    }
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Job {
        #[serde(skip_serializing_if = "super::is_default")]
        limits: Limits,
        #[serde(skip_serializing)]
        secret: Option<Limits>,
    }
    let reset = |job: &mut Job| job.limits.n = 0;

    let blank = json!({ "limits": { "n": 0, "x": 1 } });
    assert_eq!(update(&blank, reset).unwrap(), blank);
    let secret = json!({ "secret": { "n": 1, "x": 1 } });
    assert_eq!(super::patch(&secret, reset).unwrap(), secret);
    for name in ["limits", "secret"] {
        let stored = json!({ name: { "n": 1, "x": 1 } });
        assert_ambiguous(update(&stored, reset), &format!("$.{name}"));
    }
}

#[test]
fn list_beside_a_large_neighbor_of_small_collections_is_probed_within_the_bound() {
    #[derive(Serialize, Deserialize)]
    struct Plan {
        stages: BTreeMap<u8, BTreeMap<u8, String>>,
        accounts: Vec<Account>,
    }
    let stage = BTreeMap::from_iter((0..30).map(|n| (n, "s".repeat(400))));
    let stages = BTreeMap::from_iter((0..30).map(|n| (n, &stage)));
    let accounts = vec![json!({ "user": "a", "hash": null }); 300];
    let stored = json!({ "stages": stages, "accounts": accounts });
    assert!(update(&stored, |plan: &mut Plan| plan.accounts.truncate(1)).is_ok());
}

#[test]
fn unchanged_list_keeps_the_items_that_the_type_skips() {
    let only_known = |text: &str| {
        let mut modes: Vec<String> = serde_json::from_str(text).ok()?;
        modes.retain(|mode| mode == "on");
        serde_json::to_string(&modes).ok()
    };
    let (stored, known) = (r#"["on","new"]"#, r#"["on"]"#);
    let updated = Edit::new(stored, known, known, &only_known).update();
    assert_eq!(updated.unwrap().json, stored);
}
