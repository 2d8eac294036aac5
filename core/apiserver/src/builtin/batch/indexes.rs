//! Sets of completion indexes, such as `1,3-5`.
//!
//! Source: `validateIndexesFormat` in `pkg/apis/batch/validation/validation.go`.

/// Returns the number of indexes, which must ascend and be below `completions`.
pub(super) fn count(text: &str, completions: i64) -> Result<i64, String> {
    let mut total = 0;
    let mut previous = -1;
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = interval(part, completions)?;
        if first <= previous {
            return Err(format!(
                "indexes must ascend, but {first} follows {previous}"
            ));
        }
        (total, previous) = (total + last - first + 1, last);
    }
    Ok(total)
}

/// Returns the first index that is in both sets. Malformed intervals are skipped.
pub(super) fn first_common(sets: [&str; 2], completions: i64) -> Option<i64> {
    let valid = |part| interval(part, completions).ok();
    let [mut left, mut right] = sets.map(|text| text.split(',').filter_map(valid));
    let (mut a, mut b) = (left.next()?, right.next()?);
    loop {
        if a.1 < b.0 {
            a = left.next()?;
        } else if b.1 < a.0 {
            b = right.next()?;
        } else {
            return Some(a.0.max(b.0));
        }
    }
}

fn interval(text: &str, completions: i64) -> Result<(i64, i64), String> {
    let index = |part: &str| match part.parse() {
        Ok(index) if (0..completions).contains(&index) => Ok(index),
        _ => Err(format!("{part:?} is not an index below {completions}")),
    };
    let Some((first, last)) = text.split_once('-') else {
        return index(text).map(|only| (only, only));
    };
    match (index(first)?, index(last)?) {
        (first, last) if first < last => Ok((first, last)),
        _ => Err(format!("the interval {text:?} must ascend")),
    }
}
