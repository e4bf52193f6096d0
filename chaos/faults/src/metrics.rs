//! Reads Prometheus' text format, as far as nodes use it.

use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sample<'t> {
    pub(crate) name: &'t str,
    pub(crate) labels: BTreeMap<&'t str, String>,
    pub(crate) value: f64,
}

/// The samples of a page. Lines that can't be read are left out.
pub(crate) fn samples(page: &str) -> impl Iterator<Item = Sample<'_>> {
    page.lines().filter(|line| !line.starts_with('#')).filter_map(sample)
}

fn sample(line: &str) -> Option<Sample<'_>> {
    let name_end = line.find(['{', ' '])?;
    let (name, mut rest) = line.split_at(name_end);
    let mut labels = BTreeMap::new();
    if let Some(inner) = rest.strip_prefix('{') {
        rest = inner;
        while !rest.starts_with('}') {
            let (label, after) = rest.trim_start_matches(',').split_once("=\"")?;
            let (value, after) = quoted(after)?;
            labels.insert(label, value);
            rest = after;
        }
        rest = &rest[1..];
    }
    Some(Sample { name, labels, value: rest.split_whitespace().next()?.parse().ok()? })
}

/// Reads a value up to its closing quotation mark, and returns what follows.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.char_indices();
    while let Some((index, char)) = chars.next() {
        match char {
            '"' => return Some((value, &text[index + 1..])),
            '\\' => match chars.next()?.1 {
                'n' => value.push('\n'),
                escaped => value.push(escaped),
            },
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_read_with_their_labels() {
        let page = "# HELP a b\na 1\nb{x=\"1\",y=\"a\\\"}b\"} 2.5\nc{} 3 1700000000\nbroken{x=\"\nd NaN\n";
        let read: Vec<Sample<'_>> = samples(page).collect();
        let names: Vec<&str> = read.iter().map(|sample| sample.name).collect();
        assert_eq!(names, ["a", "b", "c", "d"]);
        assert_eq!((read[1].value, read[1].labels["y"].as_str()), (2.5, "a\"}b"));
        assert_eq!(read[2].value, 3.0);
    }
}
