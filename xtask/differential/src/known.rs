//! The list of expected differences, `data/known.yaml`.

use crate::{
    compare::SKIPPED_CALL,
    json::{items, read_data, text},
};
use luthier_lab::Outcome;
use regex::Regex;

pub(crate) struct Known {
    pub(crate) reason: String,
    difference: Regex,
    context: Regex,
}

impl Known {
    /// Returns the entries that apply to this minor version of kube-apiserver.
    pub(crate) fn load(minor: u64) -> Outcome<Vec<Self>> {
        let mut all = Vec::new();
        for entry in items(&read_data("known")?) {
            if ["reason", "source", "difference"]
                .iter()
                .any(|key| text(&entry[key]).is_empty())
            {
                return Err(format!(
                    "known.yaml: {entry} needs a reason, a source and a difference"
                )
                .into());
            }
            if entry["before"]
                .as_u64()
                .is_none_or(|version| minor < version)
            {
                all.push(Self {
                    reason: text(&entry["reason"]).into(),
                    difference: Regex::new(&format!("^(?:{})$", text(&entry["difference"])))?,
                    context: Regex::new(text(&entry["context"]))?,
                });
            }
        }
        Ok(all)
    }

    /// No entry explains a skipped call to a webhook, however wide its pattern is.
    pub(crate) fn explains(&self, headline: &str, context: &str) -> bool {
        !headline.contains(SKIPPED_CALL)
            && self.difference.is_match(headline)
            && self.context.is_match(context)
    }
}
