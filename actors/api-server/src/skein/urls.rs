//! `GET /skein/v1/urls`: where a browser opens each app.

use std::net::SocketAddr;

use axum::extract::State;
use axum::response::Response;
use skein_api_types::{AppUrlsJson, UrlsJson};
use skein_model::cluster_view::AppView;
use skein_model::facts::{AddressKind, Facts};

use super::endpoints::{addresses_at, owner, redirects_to_https};
use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::ok;
use crate::error::ApiError;

/// Lists the apps that serve HTTP at a public address.
pub(super) async fn urls(State(state): State<ApiState>, caller: Caller) -> Result<Response, ApiError> {
    let apps = state.node().reader.load().apps.clone();
    let facts = state.facts();
    let mut all = UrlsJson::new();
    for view in apps.values().filter(|view| caller.can_access_app(&view.app)) {
        all.extend(of_app(&state, &facts, view).await?.map(|urls| (view.app.name.clone(), urls)));
    }
    Ok(ok(&all))
}

async fn of_app(state: &ApiState, facts: &Facts, view: &AppView) -> Result<Option<AppUrlsJson>, ApiError> {
    let node = state.node();
    let addresses = addresses_at(facts, node.number, view.app.id);
    let is_shared = |kind| kind == AddressKind::SharedV4;
    let address = addresses.iter().max_by_key(|(_, kind)| is_shared(*kind));
    let (Some(&(ip, kind)), Some(settings)) = (address, facts.settings()) else { return Ok(None) };
    let mut urls = [None, None];
    for (url, (scheme, port)) in urls.iter_mut().zip([("http", 80), ("https", 443)]) {
        let services = view.machines.values().filter_map(|machine| machine.last_config()?.tcp_service(port));
        if !services
            .into_iter()
            .any(|(_, _, port)| port.handlers.iter().any(|handler| handler.as_str() == "http"))
        {
            continue;
        }
        let mut suffix = String::new();
        if node.app_ports.is_none() {
            let mapped = node.mappings.map(SocketAddr::new(ip, port), owner(kind, &view.app)).await;
            let mapped = mapped
                .map_err(|error| ApiError::unavailable(format!("{}: port {port}: {error:#}", node.name)))?;
            suffix = format!(":{}", mapped.port());
        }
        *url = Some(format!("{scheme}://{}.{}{suffix}/", view.app.name, settings.base_domain));
    }
    let [http, https] = urls;
    let url = if redirects_to_https(view, 80) {
        https.clone().or(http.clone())
    } else {
        http.clone().or(https.clone())
    };
    let own_address = addresses.iter().filter(|(_, kind)| !is_shared(*kind)).map(|(ip, _)| *ip).max();
    Ok(url.map(|url| AppUrlsJson { url, http, https, direct: None, own_address }))
}
