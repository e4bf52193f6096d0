//! `/skein/v1`, the calls that Skein adds to the Machines API, `/metrics`, `/ready` and the files of the dashboard.

mod accounts;
mod backups;
mod collector;
mod copies;
mod dig;
mod egress;
mod endpoints;
mod events;
mod explain;
mod faults;
mod logs;
mod metrics;
mod nodes;
mod private;
mod replay_settings;
mod servers;
mod snapshot;
mod streams;
mod urls;
mod view;

pub(super) use self::metrics::export_task;
use super::route::{Access, Route, delete, get, post, put};

/// The routes below `/skein/v1`, the dashboard, `/metrics` and `/ready`.
pub(super) fn routes() -> Vec<Route> {
    use Access::{Everyone, Loopback, Operator, Token};
    vec![
        get("/dashboard", Everyone, skein_dashboard::redirect),
        get(skein_dashboard::PATH, Everyone, skein_dashboard::index),
        get("/dashboard/{file}", Everyone, skein_dashboard::file),
        get("/metrics", Loopback, metrics::metrics),
        get("/ready", Everyone, view::ready),
        get("/skein/v1/status", Token, view::status).serves_one_app(),
        get("/skein/v1/authority", Token, view::authority).serves_one_app(),
        get("/skein/v1/machines", Token, view::machines).serves_one_app(),
        get("/skein/v1/events", Token, events::events),
        get("/skein/v1/requests", Token, events::requests),
        get("/skein/v1/snapshot", Token, snapshot::snapshot),
        get("/skein/v1/explain/{request}", Token, explain::explain),
        get("/skein/v1/logs", Token, logs::logs).serves_one_app(),
        post("/skein/v1/connect", Token, streams::connect),
        post("/skein/v1/machines/{machine}/terminal", Token, streams::terminal).serves_one_app(),
        post("/skein/v1/barrier", Token, view::barrier).reads().repairs().serves_one_app(),
        get("/skein/v1/volume_copies", Token, copies::list).serves_one_app(),
        get("/skein/v1/urls", Token, urls::urls).serves_one_app(),
        get("/skein/v1/dig", Token, dig::dig),
        post("/skein/v1/endpoints", Token, endpoints::endpoints).reads().serves_one_app(),
        get("/skein/v1/apps/{app}/egress_ips", Token, egress::list),
        post("/skein/v1/apps/{app}/egress_ips", Token, egress::allocate),
        delete("/skein/v1/apps/{app}/egress_ips/{ip}", Token, egress::release),
        post("/skein/v1/apps/{app}/egress_ips/{ip}/promote", Token, egress::promote),
        post("/skein/v1/apps/{app}/machines/{machine}/egress_check", Token, egress::check).at_owner(),
        get("/skein/v1/orgs", Token, accounts::orgs),
        post("/skein/v1/orgs", Operator, accounts::create_org),
        delete("/skein/v1/orgs/{org}", Operator, accounts::delete_org),
        get("/skein/v1/orgs/{org}/cross_network_replays", Token, replay_settings::cross_network),
        put("/skein/v1/orgs/{org}/cross_network_replays", Token, replay_settings::set_cross_network),
        get("/skein/v1/orgs/{org}/replay_sources", Token, replay_settings::sources),
        post("/skein/v1/orgs/{org}/replay_sources/add", Token, replay_settings::add_sources),
        post("/skein/v1/orgs/{org}/replay_sources/remove", Token, replay_settings::remove_sources),
        get("/skein/v1/orgs/{org}/networks", Token, private::networks),
        get("/skein/v1/orgs/{org}/wireguard_peers", Token, private::peers),
        post("/skein/v1/orgs/{org}/wireguard_peers", Token, private::create_peer),
        delete("/skein/v1/orgs/{org}/wireguard_peers/{peer}", Token, private::remove_peer),
        get("/skein/v1/wireguard_gateways", Token, private::gateways),
        get("/skein/v1/tokens", Token, accounts::tokens),
        post("/skein/v1/tokens", Token, accounts::create_token),
        delete("/skein/v1/tokens/{token}", Token, accounts::revoke_token),
        get("/skein/v1/join_tokens", Operator, accounts::join_tokens),
        post("/skein/v1/join_tokens", Operator, accounts::create_join_token),
        delete("/skein/v1/join_tokens/{token}", Operator, accounts::revoke_join_token),
        get("/skein/v1/nodes", Token, view::nodes).serves_one_app(),
        delete("/skein/v1/nodes/{node}", Operator, nodes::remove),
        post("/skein/v1/nodes/{node}/drain", Operator, nodes::drain).repairs(),
        post("/skein/v1/nodes/{node}/evacuate", Operator, nodes::evacuate),
        post("/skein/v1/nodes/{node}/catch_up", Operator, nodes::catch_up),
        get("/skein/v1/nodes/{node}/holdings", Operator, servers::holdings),
        post("/skein/v1/nodes/{node}/hand_over", Operator, servers::hand_over),
        post("/skein/v1/nodes/{node}/undrain", Operator, nodes::undrain).repairs(),
        get("/skein/v1/nodes/{node}/limits", Operator, nodes::limits),
        get("/skein/v1/nodes/{node}/actors", Operator, nodes::actors).repairs(),
        post("/skein/v1/nodes/{node}/check", Operator, servers::check).reads().repairs(),
        get("/skein/v1/nodes/{node}/ignored_settings", Operator, servers::ignored_settings).repairs(),
        post("/skein/v1/nodes/{node}/probe", Operator, servers::probe),
        post("/skein/v1/server_settings", Operator, servers::settings),
        post("/skein/v1/keys/rotate", Operator, servers::rotate_keys),
        get("/skein/v1/collector", Operator, collector::get),
        put("/skein/v1/collector", Operator, collector::set),
        delete("/skein/v1/collector", Operator, collector::unset),
        get("/skein/v1/nodes/{node}/collectors", Operator, collector::of_node).repairs(),
        post("/skein/v1/spans/flush", Operator, collector::flush_spans).repairs(),
        get("/skein/v1/backups", Operator, backups::list),
        post("/skein/v1/backups", Operator, backups::create),
        get("/skein/v1/backups/plan", Operator, backups::plan),
        put("/skein/v1/backups/plan", Operator, backups::set_plan),
        post("/skein/v1/backups/search", Operator, backups::search),
        post("/skein/v1/backups/restore", Operator, backups::restore),
        post("/skein/v1/backups/contents", Operator, backups::contents).reads(),
        post("/skein/v1/backups/verify", Operator, backups::verify),
        delete("/skein/v1/backups/volumes/{volume}", Operator, backups::forget),
        get("/skein/v1/links", Operator, faults::links).repairs(),
        put("/skein/v1/links", Operator, faults::set_links).repairs(),
        post("/skein/v1/links/distances", Operator, faults::begin_distances).repairs(),
        get("/skein/v1/faults", Operator, faults::faults).repairs(),
        put("/skein/v1/faults", Operator, faults::set_faults).repairs(),
        put("/skein/v1/faults/apps", Operator, faults::set_app_faults).repairs(),
        get("/skein/v1/faults/dependencies", Operator, faults::used_dependencies).repairs(),
        put("/skein/v1/faults/dependencies", Operator, faults::record_dependencies).repairs(),
        put("/skein/v1/faults/events", Operator, faults::learn_of_faults).repairs(),
        post("/skein/v1/faults/crash_actor", Operator, faults::crash_actor).repairs(),
    ]
}
