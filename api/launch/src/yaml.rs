//! Checks Compose files before Compose reads them. Nested aliases would cost it gigabytes of memory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use fly_toml::fields::{Node, Report, Value, parse_yaml};

use crate::error::Error;
use crate::project::{Project, normalize, shown};

/// The most files that a Compose file may bring in. Symbolic links can give one file any number of names.
const MAX_FILES: usize = 200;

/// Checks the syntax and the aliases of Compose files, and of all files that they include or extend.
///
/// # Errors
/// With the line of the first mistake, or when a file can't be checked.
pub fn check_yaml(project: &dyn Project, files: &[PathBuf]) -> Result<(), Error> {
    let absolute = |path: &Path| normalize(&project.root().join(path));
    // In files that are merged, paths are relative to the first one.
    let first = files.first().map(|file| absolute(file)).unwrap_or_default();
    let mut waiting: Vec<_> = files.iter().rev().map(|file| (absolute(file), first.clone())).collect();
    let mut checked = BTreeSet::new();

    while let Some((file, base)) = waiting.pop() {
        if !checked.insert(file.clone()) {
            continue;
        }
        let path = project.inside(&file).unwrap_or(file);
        let refuse = |problem: String| Error::File { path: path.clone(), problem };
        if checked.len() > MAX_FILES {
            return Err(refuse(format!("the Compose file brings in more than {MAX_FILES} files")));
        }
        let text = project.read(&path)?.ok_or_else(|| refuse("there is no such file".to_owned()))?;
        for document in documents(&text) {
            for name in named_files(&parse(&path, &text, &document)?) {
                if name.contains(['$', ':']) {
                    return Err(refuse(format!(
                        "{name} can't be checked before Compose reads it; name a local file, without variables"
                    )));
                }
                let named = normalize(&base.with_file_name(name));
                waiting.push((named.clone(), named));
            }
        }
    }
    Ok(())
}

/// The documents of a file, which Compose merges. Empty lines in front of each keep the numbers of its lines.
fn documents(text: &str) -> impl Iterator<Item = String> {
    let mut starts = vec![0];
    let mut at = 0;
    let mut has_content = false;
    for line in text.split_inclusive(['\n', '\r']) {
        let is_marker = |marker| {
            line.strip_prefix(marker)
                .is_some_and(|rest: &str| !rest.starts_with(|c: char| !c.is_whitespace()))
        };
        if is_marker("---") && has_content {
            starts.push(at);
        }
        at += line.len();
        if is_marker("...") {
            starts.push(at);
        }
        has_content |= !line.trim().is_empty() && !line.starts_with(['#', '%']);
    }
    starts.push(text.len());
    (1..starts.len()).map(move |index| {
        let start = starts[index - 1];
        let end = starts[index];
        "\n".repeat(text[..start].matches('\n').count()) + &text[start..end]
    })
}

fn parse(path: &Path, text: &str, document: &str) -> Result<Node, Error> {
    // Compose accepts a tab after a colon, and the parser does not.
    let document = &document.replace(":\t", ": ");
    let mut report = Report::about(document);
    let root = parse_yaml(document, &mut report);
    if !report.has_errors() {
        return Ok(root);
    }
    let rendered = fly_toml::render(&shown(path), text, &report.finish());
    Err(Error::Syntax(rendered.trim_end().to_owned()))
}

/// The files of `include` and `extends`.
fn named_files(root: &Node) -> Vec<&str> {
    let included = field(root, "include").into_iter().flat_map(items);
    let included = included.flat_map(|item| items(field(item, "path").unwrap_or(item)));
    let services = field(root, "services").into_iter().flat_map(items_of_table);
    let extended = services.filter_map(|service| field(field(service, "extends")?, "file"));
    let names = included.chain(extended).map(|node| &node.value);
    names
        .filter_map(|value| if let Value::String(name) = value { Some(name.as_str()) } else { None })
        .collect()
}

fn field<'a>(node: &'a Node, name: &str) -> Option<&'a Node> {
    let Value::Table(entries) = &node.value else { return None };
    entries.iter().find(|(key, _)| key.name == name).map(|(_, value)| value)
}

/// The items of a list, or else the node itself.
fn items(node: &Node) -> &[Node] {
    if let Value::List(items) = &node.value { items } else { std::slice::from_ref(node) }
}

fn items_of_table(node: &Node) -> Vec<&Node> {
    let Value::Table(entries) = &node.value else { return Vec::new() };
    entries.iter().map(|(_, value)| value).collect()
}
