//! `/v1/apps/{app}/machines` of the Machines API.
//!
//! A call about one Machine is answered by that Machine's node. [`at_owner`] forwards it there before the handler runs,
//! so the handlers of such calls, for example those in [`verbs`], see only Machines of this node.

mod exec;
mod leases;
mod list;
mod metadata;
mod owner;
mod processes;
mod verbs;
mod wait;

pub(super) use owner::at_owner;

use super::route::{Access, Route, any, delete, get, patch, post, put};

/// The routes for Machines.
///
/// A program in a Machine, which has no token, can read its app's Machines, start, stop and cordon them, and change
/// their metadata. It cannot create or reconfigure Machines or run commands in them, because a configuration and a
/// command name the user that they run as. It cannot take leases either, with which it could keep all other callers
/// from changing a Machine.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Machine, Token};
    let of_app = [
        get("/v1/apps/{app}/machines", Machine, list::list),
        post("/v1/apps/{app}/machines", Token, verbs::create),
    ];
    let of_one = [
        get("/v1/apps/{app}/machines/{machine}", Machine, verbs::show),
        post("/v1/apps/{app}/machines/{machine}", Token, verbs::update),
        delete("/v1/apps/{app}/machines/{machine}", Token, verbs::destroy).frees_space(),
        post("/v1/apps/{app}/machines/{machine}/start", Machine, verbs::start).repairs(),
        post("/v1/apps/{app}/machines/{machine}/stop", Machine, verbs::stop).repairs().frees_space(),
        post("/v1/apps/{app}/machines/{machine}/suspend", Machine, verbs::suspend).repairs(),
        post("/v1/apps/{app}/machines/{machine}/restart", Machine, verbs::restart).repairs(),
        post("/v1/apps/{app}/machines/{machine}/signal", Machine, verbs::signal),
        post("/v1/apps/{app}/machines/{machine}/cordon", Machine, verbs::cordon).repairs(),
        post("/v1/apps/{app}/machines/{machine}/uncordon", Machine, verbs::uncordon).repairs(),
        post("/v1/apps/{app}/machines/{machine}/exec", Token, exec::exec),
        get("/v1/apps/{app}/machines/{machine}/wait", Machine, wait::wait),
        get("/v1/apps/{app}/machines/{machine}/events", Machine, verbs::events),
        get("/v1/apps/{app}/machines/{machine}/lease", Token, leases::show),
        post("/v1/apps/{app}/machines/{machine}/lease", Token, leases::take).repairs(),
        delete("/v1/apps/{app}/machines/{machine}/lease", Token, leases::release).repairs(),
        get("/v1/apps/{app}/machines/{machine}/metadata", Machine, metadata::all),
        put("/v1/apps/{app}/machines/{machine}/metadata", Machine, metadata::change),
        patch("/v1/apps/{app}/machines/{machine}/metadata", Machine, metadata::change),
        get("/v1/apps/{app}/machines/{machine}/metadata/{key}", Machine, metadata::show),
        post("/v1/apps/{app}/machines/{machine}/metadata/{key}", Machine, metadata::set),
        delete("/v1/apps/{app}/machines/{machine}/metadata/{key}", Machine, metadata::remove),
        any("/v1/apps/{app}/machines/{machine}/memory", Machine, verbs::not_supported),
        any("/v1/apps/{app}/machines/{machine}/memory/reclaim", Machine, verbs::not_supported),
        get("/v1/apps/{app}/machines/{machine}/ps", Machine, processes::list),
        any("/v1/apps/{app}/machines/{machine}/versions", Machine, verbs::not_supported),
    ];
    of_app.into_iter().chain(of_one.map(Route::at_owner)).collect()
}
