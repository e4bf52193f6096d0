//! The check of Compose files.

use super::Files;
use crate::{Error, check_yaml};

fn check(files: &[(&str, &str)]) -> Result<(), Error> {
    check_yaml(&Files::new(files), &["compose.yaml".into()])
}

/// Ten levels of ten aliases each.
fn nested_aliases() -> String {
    let level = |n: usize| format!("x-{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 10].join(", "));
    "x-0: &a0 [text]\n".to_owned() + &String::from_iter((1..10).map(level))
}

#[test]
fn anchors_tags_and_several_documents_pass() {
    let text = "---\nx: &a {image: nginx}\nservices:\n  web:\n    <<: *a\n    ports: !reset []\n---\ninclude: [compose.yaml]\n";
    check(&[("compose.yaml", text)]).unwrap();
}

#[test]
fn bad_syntax_is_refused_with_its_line() {
    let error = check(&[("compose.yaml", "services:\n  web:\n\timage: nginx\n")]).unwrap_err().to_string();
    assert!(error.starts_with("compose.yaml:3:") && error.contains("tab"), "{error}");
}

#[test]
fn excessive_aliases_are_refused_in_each_document_and_file() {
    let aliases = nested_aliases();
    for (text, place) in [
        (aliases.clone(), "compose.yaml:4:"),
        (format!("services: {{}}\n---\n{aliases}"), "compose.yaml:6:"),
        (format!("services: {{}}\n...\n{aliases}"), "compose.yaml:6:"),
        ("include: [{path: [parts/a.yaml]}]".to_owned(), "parts/b.yaml:4:"),
        ("services: {web: {extends: {file: parts/b.yaml, service: b}}}".to_owned(), "parts/b.yaml:4:"),
    ] {
        let files =
            [("compose.yaml", &*text), ("parts/a.yaml", "include: [b.yaml]"), ("parts/b.yaml", &aliases)];
        let error = check(&files).unwrap_err().to_string();
        assert!(error.starts_with(place) && error.contains("aliases"), "{error}");
    }
}

#[test]
fn file_that_cannot_be_checked_is_refused() {
    for name in ["${PART}.yaml", "oci://example.com/shop"] {
        let error = check(&[("compose.yaml", &format!("include: ['{name}']"))]).unwrap_err().to_string();
        assert!(error.contains("name a local file"), "{error}");
    }
}
