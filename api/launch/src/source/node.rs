//! The recipe for a `package.json`.

use serde_json::Value;

use super::recipe::{Facts, Recipe};
use crate::error::Error;

pub(super) fn recipe(facts: &Facts<'_>) -> Result<Option<Recipe>, Error> {
    let project = facts.project;
    let Some(text) = project.read("package.json")? else { return Ok(None) };
    let package: Value = serde_json::from_str(&text)
        .map_err(|error| Error::File { path: "package.json".into(), problem: error.to_string() })?;

    let command = if package["scripts"]["start"].is_string() {
        Vec::new()
    } else {
        let mut mains = ["server.js"].into_iter().chain(package["main"].as_str());
        let is_usable = |main: &&str| project.inside(main).is_some_and(|path| project.has(path));
        let Some(main) = mains.find(is_usable) else { return Ok(None) };
        vec!["node".to_owned(), format!("./{}", main.trim_start_matches("./"))]
    };

    let mut edits = Vec::new();
    if !facts.has_dockerfile && package["dependencies"].is_object() && !project.has("node_modules") {
        edits.push("install the dependencies, as with `npm install`".to_owned());
    }
    if !facts.has_dockerfile && package["scripts"]["build"].is_string() {
        edits.push("run `npm run build` before each deploy".to_owned());
    }
    Ok(Some(Recipe {
        found: "a Node.js app, by package.json",
        port: 3000,
        command,
        edits,
        ..Recipe::default()
    }))
}
