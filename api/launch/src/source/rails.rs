//! The recipe for Rails.

use super::recipe::{Facts, Recipe, code_lines, words};
use crate::error::Error;

pub(super) fn recipe(facts: &Facts<'_>) -> Result<Option<Recipe>, Error> {
    let project = facts.project;
    if !project.has("bin/rails") {
        return Ok(None);
    }
    let has_line = |path: &str, is_wanted: &dyn Fn(&str) -> bool| {
        Ok::<_, Error>(code_lines(&project.read(path)?.unwrap_or_default()).any(is_wanted))
    };
    let mut edits = Vec::new();
    if facts.has_postgres && !has_line("Gemfile", &|line| line.contains("\"pg\"") || line.contains("'pg'"))? {
        edits.push("the Gemfile has no driver for PostgreSQL: run `bundle add pg`".to_owned());
    }
    // The Dockerfile of Rails runs the production environment. Without one, the app runs as in development.
    let production = "config/environments/production.rb";
    if facts.has_dockerfile && has_line(production, &|line| line.starts_with("config.force_ssl = true"))? {
        edits.push(format!(
            "to serve plain HTTP, set `config.force_ssl` and `config.assume_ssl` to false in {production}"
        ));
    }
    if facts.has_dockerfile && has_line(production, &|line| line.starts_with("config.hosts"))? {
        edits.push(format!("add `config.hosts << \"{}.localhost\"` to {production}", facts.app));
    }

    Ok(Some(Recipe {
        found: "a Rails app, by bin/rails",
        port: 3000,
        command: words("bin/rails server -b 0.0.0.0 -p 3000"),
        release_command: if project.has("config/database.yml") {
            words("bin/rails db:prepare")
        } else {
            Vec::new()
        },
        // Machines share the directory, where the file of one server would keep the others from starting.
        env: &[("PIDFILE", "/tmp/server.pid"), ("RAILS_LOG_TO_STDOUT", "1")],
        secret: Some("SECRET_KEY_BASE"),
        load_path: has_line("config/routes.rb", &|line| line.contains("rails/health#show"))?.then_some("/up"),
        edits,
    }))
}
