//! Reads and edits a native nftables table. The listing's schema is that of libnftables-json(5).

use super::{
    edits::Edit,
    ruleset::{Action, Hook, Rule, Ruleset, Scope},
};
use luthier_net::{Error, ErrorKind, Result};
use serde_json::Value;

/// Returns the script that makes the edits to `table`, which is a family and a name.
pub(super) fn script(table: &str, edits: &[Edit<'_>]) -> String {
    let line = |edit: &Edit<'_>| match edit {
        Edit::Reset(chain) => format!("add chain {table} {chain}\nflush chain {table} {chain}"),
        Edit::Append(chain, rule) => format!("add rule {table} {chain} {}", rule.for_nft()),
        Edit::DeleteChain(chain) => format!("delete chain {table} {chain}"),
        Edit::DeleteJump { chain, handle, .. } => {
            format!("delete rule {table} {chain} handle {handle}")
        }
        Edit::InsertJump {
            chain,
            target,
            before,
        } => match before {
            Some((_, handle)) => {
                format!("insert rule {table} {chain} handle {handle} jump {target}")
            }
            None => format!("add rule {table} {chain} jump {target}"),
        },
    };
    edits.iter().map(|edit| line(edit) + "\n").collect()
}

/// Parses the output of `nft -j list table`.
pub(super) fn parse(listing: &str) -> Result<Ruleset> {
    let document: Value = serde_json::from_str(listing)
        .map_err(|e| Error::new(ErrorKind::Failed(e.to_string()), "parse", "nft's JSON"))?;

    let mut ruleset = Ruleset::default();
    for object in document["nftables"].as_array().into_iter().flatten() {
        let (declared, rule) = (&object["chain"], &object["rule"]);
        if let Some(name) = declared["name"].as_str() {
            let chain = ruleset.chains.entry(name.to_owned()).or_default();
            let is_its_hook = |hook: &Hook| declared["hook"] == hook.name();
            let hook = Hook::ALL.into_iter().find(is_its_hook);
            chain.hook = hook.filter(|_| declared["type"] == "filter");
            chain.has_drop_policy = declared["policy"] == "drop";
        } else if let Some(name) = rule["chain"].as_str() {
            let chain = ruleset.chains.entry(name.to_owned()).or_default();
            chain.rules.push(parse_rule(rule));
        }
    }
    Ok(ruleset)
}

fn parse_rule(object: &Value) -> Rule {
    let mut rule = Rule {
        scope: Scope::All,
        action: Action::None,
        handle: object["handle"].as_u64().unwrap_or_default(),
    };
    let statements = object["expr"].as_array().into_iter().flatten();
    for (kind, body) in statements.filter_map(Value::as_object).flatten() {
        let target = || body["target"].as_str().unwrap_or_default().to_owned();
        match kind.as_str() {
            "counter" => {}
            "match" => rule.scope = rule.scope.max(match_scope(body)),
            "limit" if body["inv"] != true => rule.scope = rule.scope.max(Scope::Broad),
            "log" => rule.action = Action::Log,
            "accept" => rule.action = Action::Accept,
            "drop" | "reject" => rule.action = Action::Deny,
            "xt" if body["name"] == "REJECT" => rule.action = Action::Deny,
            "return" => rule.action = Action::Return,
            "jump" => rule.action = Action::Jump(target()),
            "goto" => rule.action = Action::Goto(target()),
            _ => {
                rule.scope = Scope::Specific;
                rule.action = Action::Unknown;
            }
        }
    }
    rule
}

fn match_scope(body: &Value) -> Scope {
    let (left, right) = (&body["left"], &body["right"]);
    let keys = [
        &left["meta"]["key"],
        &left["ct"]["key"],
        &left["payload"]["field"],
    ];
    let key = keys.into_iter().find_map(Value::as_str).unwrap_or_default();
    let values = right["set"].as_array().or(right.as_array());
    let has =
        |value: &str| right == value || values.is_some_and(|all| all.iter().any(|v| v == value));

    let is_broad = match (key, body["op"].as_str().unwrap_or_default()) {
        ("iif" | "iifname" | "oif" | "oifname", "!=") => right == "lo",
        ("l4proto" | "protocol" | "nexthdr", "==" | "in") => has("tcp") || has("udp"),
        ("state", "==" | "in") => has("new"),
        ("pkttype", "==") => right == "host",
        ("nfproto", "==") => true,
        _ => false,
    };
    if is_broad {
        Scope::Broad
    } else {
        Scope::Specific
    }
}
