//! The reduction of a case to a smaller one with the same difference.

use crate::{
    case::Case,
    json::{child, edit, fields, items},
};
use serde_json::Value;
use std::collections::VecDeque;

/// Removes steps, and then parts of the object from the top down, while the case `still_differs`.
pub(crate) fn shrink(
    mut case: Case,
    mut attempts: usize,
    still_differs: &mut dyn FnMut(&Case) -> bool,
) -> Case {
    let mut attempt = |case: &mut Case, change: &dyn Fn(&mut Case)| {
        if attempts == 0 {
            return;
        }
        attempts -= 1;
        let mut smaller = case.clone();
        change(&mut smaller);
        if still_differs(&smaller) {
            *case = smaller;
        }
    };
    for index in (0..case.steps.len().saturating_sub(1)).rev() {
        attempt(&mut case, &|case| _ = case.steps.remove(index));
    }
    let mut parents = VecDeque::from([String::new()]);
    while let Some(parent) = parents.pop_front() {
        for pointer in children(&case.object, &parent).iter().rev() {
            if !matches!(
                &**pointer,
                "/apiVersion" | "/kind" | "/metadata" | "/metadata/name"
            ) {
                attempt(&mut case, &|case| edit(&mut case.object, pointer, None));
            }
        }
        parents.extend(children(&case.object, &parent));
    }
    case
}

fn children(root: &Value, pointer: &str) -> Vec<String> {
    let parent = root.pointer(pointer).unwrap_or(&Value::Null);
    let indexes = (0..items(parent).len()).map(|index| format!("{pointer}/{index}"));
    fields(parent)
        .map(|(key, _)| child(pointer, key))
        .chain(indexes)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{case::Step, servers::Request};
    use serde_json::json;

    #[test]
    fn only_the_parts_that_cause_the_difference_remain() {
        let steps = ["/a", "/b", "/c"]
            .map(|path| Step::Send(Request::get(path)))
            .into();
        let object = json!({"x": 1, "y": [2, {"z": "fault", "w": 3}, 4]});
        let mut differs = |case: &Case| {
            ["fault", "GET/b"]
                .iter()
                .all(|part| case.to_string().contains(part))
        };
        let small = shrink(
            Case {
                object,
                is_dry_run: false,
                steps,
                actor: None,
            },
            100,
            &mut differs,
        );
        assert_eq!(small.object, json!({"y": [{"z": "fault"}]}));
        assert_eq!(
            Vec::from_iter(small.steps.iter().map(Step::title)),
            ["GET/b", "GET/c"]
        );
    }
}
