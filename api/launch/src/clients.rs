//! Finds clients that look up only IPv4 addresses. The names of other apps have only IPv6 addresses.

use std::path::Path;

use crate::error::Error;
use crate::notes::{NoteKind, Notes};
use crate::project::Project;

const ERLANG: &str = "Erlang looks up only IPv4 addresses: give each client `socket_options: [:inet6]`, as in the \
                      configuration of Ecto's Repo, or set ECTO_IPV6=true if config/runtime.exs reads it";
const IOREDIS: &str = "ioredis 5.4 looks up only IPv4 addresses: use 5.11 or newer, or give it `family: 0`";

/// Notes the edits that the code in a directory needs.
pub(crate) fn check(
    project: &dyn Project,
    directory: &Path,
    app: &str,
    notes: &mut Notes,
) -> Result<(), Error> {
    if ["mix.exs", "rebar.config"].iter().any(|name| project.has(directory.join(name))) {
        notes.add(NoteKind::Edit, app, ERLANG);
    }
    let package = project.read(directory.join("package.json"))?.unwrap_or_default();
    if ["\"ioredis\"", "\"bull\"", "\"bullmq\""].iter().any(|name| package.contains(name)) {
        notes.add(NoteKind::Edit, app, IOREDIS);
    }
    Ok(())
}
