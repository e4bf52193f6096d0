//! Every test runs in one of three tiers: `cargo test --workspace`, `just test-ci` or `just test-full`.
//!
//! A tier is a set of Cargo's targets. So each target has to be in a tier, and each test in a target.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::crates::Graph;

const JUSTFILE: &str = include_str!("../../Justfile");
const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The words of a variable of the Justfile.
fn variable(name: &str) -> Vec<&'static str> {
    let value = JUSTFILE.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" := "));
    value.unwrap_or_else(|| panic!("no variable {name}")).trim_matches('"').split(' ').collect()
}

/// The lines of a recipe of the Justfile.
fn recipe(name: &str) -> String {
    let lines = JUSTFILE.lines().skip_while(|line| line.split([':', ' ']).next() != Some(name)).skip(1);
    Vec::from_iter(lines.take_while(|line| line.starts_with(' '))).join("\n")
}

/// The text of each Rust file in or below a directory.
fn sources(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_dir() {
            if !name.starts_with('.') && !["target", "node_modules"].contains(&name.as_str()) {
                found.extend(sources(&path));
            }
        } else if name.ends_with(".rs") {
            found.insert(path.clone(), fs::read_to_string(path).unwrap());
        }
    }
    found
}

fn has_attribute(source: &str, beginnings: &[&str]) -> bool {
    source.lines().any(|line| beginnings.iter().any(|beginning| line.trim_start().starts_with(beginning)))
}

fn has_tests(source: &str) -> bool {
    has_attribute(source, &["#[test]", "#[tokio::test"])
}

fn root_file(target: &Value) -> PathBuf {
    target["src_path"].as_str().unwrap().into()
}

#[test]
fn each_target_that_cargo_test_leaves_out_is_in_one_other_tier() {
    let left_out = Graph::read().targets().filter(|target| target["test"] == false);
    let left_out = left_out.filter(|target| target["kind"][0] != "custom-build");
    let mut left_out: Vec<&str> = left_out.map(|target| target["name"].as_str().unwrap()).collect();
    let mut listed = [variable("ci_suites"), variable("full_suites")].concat();
    left_out.sort_unstable();
    listed.sort_unstable();

    assert_eq!(left_out, listed, "name each such target in `ci_suites` or `full_suites` of the Justfile");
}

#[test]
fn tiers_run_their_targets_whole() {
    let readme_command = "cargo test --workspace";
    assert!(include_str!("../../README.md").lines().any(|line| line.starts_with(readme_command)));
    assert!(include_str!("../../.ci/run").lines().any(|line| line == "just test-ci"));
    for (name, words) in [
        ("test-ci", "just run-ci-tiers"),
        ("run-ci-tiers", readme_command),
        ("run-ci-tiers", "just run-ci-suites"),
        ("run-ci-suites", "{{ prepend('--test=', ci_suites) }}"),
        ("test-full", "test-slow"),
        ("test-slow", "{{ prepend('--test=', full_suites) }}"),
    ] {
        let recipe = recipe(name);
        assert!(recipe.contains(words), "{name} lacks {words}:\n{recipe}");
        assert!(![" -- ", " -E ", "--exclude"].iter().any(|filter| recipe.contains(filter)), "{recipe}");
    }
    assert!(!include_str!("../../.config/nextest.toml").contains("default-filter"));
}

#[test]
fn each_test_is_compiled_into_a_target_and_none_is_ignored() {
    let sources = sources(Path::new(ROOT));
    let roots: Vec<PathBuf> = Graph::read().targets().map(root_file).collect();
    for (path, source) in sources.iter().filter(|(_, source)| has_tests(source)) {
        assert!(
            !has_attribute(source, &["#[ignore"]),
            "{path:?}: move a slow test to a target of a slow tier"
        );

        let mut file = path.clone();
        while !roots.contains(&file) {
            file = declaring_file(&file, &sources).unwrap_or_else(|| panic!("no `mod` names {file:?}"));
        }
    }
}

/// The file whose `mod` line makes `file` a module.
fn declaring_file(file: &Path, sources: &BTreeMap<PathBuf, String>) -> Option<PathBuf> {
    let module = if file.ends_with("mod.rs") { file.parent()?.to_owned() } else { file.with_extension("") };
    let declaration = format!("mod {};", module.file_name()?.display());
    let directory = module.parent()?;
    let inside = ["lib.rs", "main.rs", "mod.rs"].map(|name| directory.join(name));
    inside.into_iter().chain([directory.with_extension("rs")]).find(|parent| {
        let mut lines = sources.get(parent).into_iter().flat_map(|source| source.lines());
        lines.any(|line| line.ends_with(&declaration) && !line.starts_with("//"))
    })
}

/// Each run of rustdoc takes seconds, so crates without examples turn it off.
#[test]
fn crate_without_doctests_has_no_example_in_its_documentation() {
    let libraries = Graph::read().targets().filter(|target| target["kind"][0] == "lib");
    for library in libraries.filter(|library| library["doctest"] == false) {
        for (path, source) in sources(root_file(library).parent().unwrap()) {
            let comments = source.lines().map(str::trim_start);
            let comments = comments.filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
            let fences = comments.filter_map(|comment| comment.trim_start().strip_prefix("```"));
            for language in fences.step_by(2) {
                assert!(
                    ["text", "toml"].contains(&language),
                    "{path:?}: remove `doctest = false` of its crate"
                );
            }
        }
    }
}
