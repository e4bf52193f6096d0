//! Finds the known word that is closest to a misspelled one.

/// The maximum number of characters of a word that are compared.
const MAX_LENGTH: usize = 64;

/// Returns the number of edits between two words, ignoring case: insertions, deletions, replacements and
/// swaps of neighbouring characters.
fn distance(a: &str, b: &str) -> usize {
    let normalize =
        |word: &str| -> String { word.chars().take(MAX_LENGTH).flat_map(char::to_lowercase).collect() };
    strsim::osa_distance(&normalize(a), &normalize(b))
}

/// Returns the candidate that is closest to `text`, if at most a third of the characters differ. One difference is
/// always allowed, and more than four never are.
pub(crate) fn nearest<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let length = text.chars().take(MAX_LENGTH).count();
    candidates
        .map(|candidate| (distance(text, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= (candidate.len().max(length) / 3).clamp(1, 4))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Returns the end of a message that suggests the closest candidate, or an empty string if none is close.
pub fn did_you_mean<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> String {
    nearest(text, candidates).map_or_else(String::new, |near| format!("; did you mean {near:?}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_added_wrong_or_swapped_letter_is_one_edit() {
        for (text, meant) in
            [("iad", "iad"), ("ID", "id"), ("lrh", "lhr"), ("intrnal", "internal"), ("envv", "env")]
        {
            assert!(distance(text, meant) <= 1, "{text} {meant}");
        }
        assert_eq!(distance("abc", "xyz"), 3);
        assert_eq!(nearest("internal_prot", ["ports", "internal_port"].into_iter()), Some("internal_port"));
        assert_eq!(nearest("zzzzzz", ["ports", "internal_port"].into_iter()), None);
    }
}
