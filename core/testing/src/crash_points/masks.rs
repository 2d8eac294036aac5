//! The replacement of values that a cluster chooses, wherever they occur in a text.

use serde_json::Value;
use std::{cmp::Reverse, collections::BTreeSet};

/// The number of random characters in a generated name.
const SUFFIX_CHARS: usize = 5;
/// The prefix of the generated name of a pod's token volume.
const TOKEN_VOLUME: &str = "kube-api-access-";
/// Labels whose value is a hash of a pod template, which may itself hold masked values.
const HASH_LABELS: [&str; 3] = [
    "controller-revision-hash",
    "controller.kubernetes.io/hash",
    "pod-template-hash",
];
/// In these shapes `d` is a digit, `x` a hexadecimal digit, and `T` also a space.
const UID_SHAPE: &str = "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";
const TIME_SHAPE: &str = "dddd-dd-ddTdd:dd:dd";
pub(crate) const UNKNOWN_UID: &str = "<unknown uid>";

/// The names, addresses and UIDs that one run has chosen.
#[derive(Debug)]
pub(crate) struct Masks {
    /// Each word with its replacement, the longest first.
    words: Vec<(String, String)>,
    uids: BTreeSet<String>,
}

impl Masks {
    /// `generated` holds generated names, whose objects may have been deleted since.
    pub(crate) fn new(objects: &[Value], generated: &[String]) -> Self {
        let (mut words, mut uids) = (BTreeSet::new(), BTreeSet::new());
        for object in objects {
            uids.extend(object["metadata"]["uid"].as_str().map(str::to_owned));
            words.extend(chosen_words(object));
        }
        let known: BTreeSet<_> = words.iter().map(|(word, _)| word.clone()).collect();
        for name in generated.iter().filter(|name| !known.contains(*name)) {
            if let Some(stem) = name.get(..name.len().saturating_sub(SUFFIX_CHARS)) {
                words.insert((name.clone(), format!("{stem}<deleted>")));
            }
        }
        let mut words: Vec<_> = words.into_iter().collect();
        words.sort_by_key(|(word, _)| Reverse(word.len()));
        Self { words, uids }
    }

    pub(crate) fn apply(&self, text: &str) -> String {
        let mut text = mask_pem(text);
        for (word, mask) in &self.words {
            if text.len() >= word.len() && text.contains(word) {
                text = replace_word(&text, word, mask);
            }
        }
        if text.len() < TIME_SHAPE.len() || !text.contains('-') {
            return text;
        }
        let (mut masked, mut rest) = (String::new(), &*text);
        while let Some(next) = rest.chars().next() {
            let length = if has_shape(rest, UID_SHAPE) {
                let exists = self.uids.contains(&rest[..UID_SHAPE.len()]);
                masked.push_str(if exists { "<uid>" } else { UNKNOWN_UID });
                UID_SHAPE.len()
            } else if has_shape(rest, TIME_SHAPE) {
                masked.push_str("<time>");
                let fraction = rest[TIME_SHAPE.len()..]
                    .strip_prefix('.')
                    .unwrap_or_default();
                match fraction.bytes().take_while(u8::is_ascii_digit).count() {
                    0 => TIME_SHAPE.len(),
                    digits => TIME_SHAPE.len() + 1 + digits,
                }
            } else {
                masked.push(next);
                next.len_utf8()
            };
            rest = &rest[length..];
        }
        masked
    }
}

/// Returns the values that the cluster chose for `object`, with their masks.
fn chosen_words(object: &Value) -> Vec<(String, String)> {
    let (metadata, spec, status) = (&object["metadata"], &object["spec"], &object["status"]);
    let mut words = vec![];
    let mut add = |word: &Value, mask: &str| {
        if let Some(word) = word.as_str().filter(|word| !matches!(*word, "" | "None")) {
            words.push((word.to_owned(), mask.to_owned()));
        }
    };
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let name = metadata["name"].as_str().unwrap_or_default();
    let stem = name.get(..name.len().saturating_sub(SUFFIX_CHARS));
    if let Some((prefix, stem)) = metadata["generateName"].as_str().zip(stem)
        // A long prefix is cut to 58 characters. A StatefulSet's pods have one, but fixed names.
        && (stem == prefix || stem.len() == 58 && prefix.starts_with(stem))
    {
        add(&metadata["name"], &format!("{stem}*****"));
    }
    for label in HASH_LABELS {
        add(&metadata["labels"][label], "<hash>");
    }
    match (object["apiVersion"].as_str(), object["kind"].as_str()) {
        (Some("v1"), Some("Node")) => add(&metadata["name"], "<node>"),
        (Some("v1"), Some("Service")) => {
            items(&spec["clusterIPs"])
                .iter()
                .for_each(|ip| add(ip, "<cluster IP>"));
            for ingress in items(&status["loadBalancer"]["ingress"]) {
                add(&ingress["ip"], "<IP>");
            }
        }
        (Some("v1"), Some("Pod")) => {
            add(&status["hostIP"], "<IP>");
            add(&status["podIP"], "<IP>");
            items(&status["podIPs"])
                .iter()
                .for_each(|ip| add(&ip["ip"], "<IP>"));
            for volume in items(&spec["volumes"]) {
                if volume["name"]
                    .as_str()
                    .is_some_and(|name| name.starts_with(TOKEN_VOLUME))
                {
                    add(&volume["name"], &format!("{TOKEN_VOLUME}*****"));
                }
            }
        }
        _ => {}
    }
    words
}

/// Replaces `word` where it is not part of a longer word.
fn replace_word(text: &str, word: &str, mask: &str) -> String {
    let (mut masked, mut copied) = (String::new(), 0);
    for (start, _) in text.match_indices(word) {
        let end = start + word.len();
        let is_inside = text[..start].ends_with(char::is_alphanumeric)
            || text[end..].starts_with(char::is_alphanumeric);
        if !is_inside {
            masked.extend([&text[copied..start], mask]);
            copied = end;
        }
    }
    masked + &text[copied..]
}

/// Removes the content of certificates and keys, which are random.
fn mask_pem(text: &str) -> String {
    let (mut masked, mut rest) = (String::new(), text);
    while let Some((before, block)) = rest.split_once("-----BEGIN ")
        && let Some((_, after)) = block.split_once("-----END ")
    {
        masked.extend([before, "<PEM> "]);
        rest = after;
    }
    masked + rest
}

fn has_shape(text: &str, shape: &str) -> bool {
    text.len() >= shape.len()
        && (text.bytes().zip(shape.bytes())).all(|(byte, expected)| match expected {
            b'd' => byte.is_ascii_digit(),
            b'x' => byte.is_ascii_hexdigit(),
            b'T' => byte == b'T' || byte == b' ',
            _ => byte == expected,
        })
}
