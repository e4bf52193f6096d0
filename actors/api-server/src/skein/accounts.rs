//! Organizations and tokens.

use std::net::SocketAddr;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use skein_api_types::{
    CreateJoinToken, CreateOrg, CreateToken, JoinTokenJson, ListedJoinTokenJson, OrgJson, TokenJson,
};
use skein_clock as clock;
use skein_cluster::token::JoinTokenText;
use skein_entropy::{self as entropy, Entropy};
use skein_model::facts::{Command, Facts, JoinToken, Org, Scope, Token, TokenLimits};
use skein_model::{NodeNumber, OrgId, TokenId};
use skein_node::TokenText;

use crate::ApiState;
use crate::auth::Caller;
use crate::body::complete::{json, ok};
use crate::body::{JsonBody, no_content};
use crate::error::ApiError;

/// The maximum number of addresses of members that a join token contains.
const MAX_SEEDS: usize = 5;

fn org_json(org: &Org) -> OrgJson {
    OrgJson { slug: org.slug.clone(), name: org.name.clone(), id: org.id.to_string() }
}

/// Lists the organizations that the caller can access.
pub(super) async fn orgs(State(state): State<ApiState>, caller: Caller) -> Response {
    let facts = state.facts();
    ok(&facts.orgs().filter(|org| caller.can_access_org(org.id)).map(|org| org_json(org)).collect::<Vec<_>>())
}

pub(super) async fn create_org(
    State(state): State<ApiState>,
    JsonBody(body): JsonBody<CreateOrg>,
) -> Result<Response, ApiError> {
    let CreateOrg { slug, name } = body;
    let name = if name.is_empty() { slug.to_string() } else { name };
    let id = OrgId::generate(clock::unix_ms(), &mut Entropy::default());
    state.propose(Command::CreateOrg { id, slug: slug.clone(), name: name.clone() }).await?;
    Ok(json(StatusCode::CREATED, &OrgJson { slug, name, id: id.to_string() }))
}

pub(super) async fn delete_org(
    State(state): State<ApiState>,
    caller: Caller,
    Path(org): Path<String>,
) -> Result<Response, ApiError> {
    let id = caller.org(&state.facts(), Some(&org))?.id;
    state.propose(Command::DeleteOrg { id }).await?;
    Ok(no_content())
}

fn token_json(facts: &Facts, token: &Token) -> TokenJson {
    let org = match token.scope {
        Scope::Cluster => None,
        Scope::Org(org) => facts.org(org).map(|org| org.slug.clone()),
    };
    let limits = facts.token_limits(token.id);
    TokenJson {
        expires_at: limits.expires_ms.map(clock::rfc3339),
        app: limits.app.and_then(|app| facts.app(app)).map(|app| app.name.clone()),
        id: token.id.to_string(),
        name: token.name.clone(),
        org,
        read_only: token.read_only,
        created_at: clock::rfc3339(token.created_ms),
        token: None,
    }
}

/// Whether a caller can see and revoke a token: organizations their own tokens, operators all.
fn can_manage(caller: &Caller, token: &Token) -> bool {
    match token.scope {
        Scope::Cluster => caller.is_operator(),
        Scope::Org(org) => caller.can_access_org(org),
    }
}

pub(super) async fn tokens(State(state): State<ApiState>, caller: Caller) -> Response {
    let facts = state.facts();
    let manageable = facts.tokens().filter(|token| can_manage(&caller, token));
    ok(&manageable.map(|token| token_json(&facts, token)).collect::<Vec<_>>())
}

pub(super) async fn create_token(
    State(state): State<ApiState>,
    caller: Caller,
    JsonBody(body): JsonBody<CreateToken>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let app = body.app.as_ref().map(|app| caller.accessible_app(&facts, app.as_str())).transpose()?;
    let org = body.org.map(|slug| caller.org(&facts, Some(slug.as_str())).map(|org| org.id)).transpose()?;
    let scope = match (org, app) {
        (Some(org), Some(app)) if org != app.org => {
            return Err(ApiError::bad_request(format!(
                "{} belongs to another organization; leave org out",
                app.name
            )));
        }
        (_, Some(app)) => Scope::Org(app.org),
        (Some(org), None) => Scope::Org(org),
        (None, None) => caller.require_operator().map(|()| Scope::Cluster)?,
    };
    if body.ttl_seconds == Some(0) {
        return Err(ApiError::bad_request("ttl_seconds must be at least 1"));
    }
    let created_ms = clock::unix_ms();
    let wanted_ms = body.ttl_seconds.map(|seconds| created_ms.saturating_add(seconds.saturating_mul(1_000)));
    let expires_ms = wanted_ms.into_iter().chain(facts.token_limits(caller.token).expires_ms).min();
    let text = TokenText::generate(TokenId::generate(created_ms, &mut Entropy::default()));
    let name = body.name.chars().take(80).collect();
    let token = Token { id: text.id, hash: text.hash(), scope, read_only: body.read_only, name, created_ms };
    let limits = TokenLimits { token: token.id, expires_ms, app: app.map(|app| app.id) };
    let command = match limits.expires_ms.is_some() || limits.app.is_some() {
        true => Command::CreateLimitedToken { token: token.clone(), limits },
        false => Command::CreateToken { token: token.clone() },
    };
    state.propose(command).await?;
    let created = TokenJson { token: Some(text.to_string()), ..token_json(&state.facts(), &token) };
    Ok(json(StatusCode::CREATED, &created))
}

pub(super) async fn revoke_token(
    State(state): State<ApiState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let facts = state.facts();
    let token = id.parse().ok().and_then(|id| facts.token(id)).filter(|token| can_manage(&caller, token));
    let id = token.ok_or_else(|| ApiError::not_found("token"))?.id;
    state.propose(Command::RevokeToken { id }).await?;
    Ok(no_content())
}

/// Creates a join token for new nodes. It contains addresses of members, the hash of the CA and a secret.
pub(super) async fn create_join_token(
    State(state): State<ApiState>,
    JsonBody(body): JsonBody<CreateJoinToken>,
) -> Result<Response, ApiError> {
    let CreateJoinToken { uses, ttl_seconds } = body;
    if uses == 0 || ttl_seconds == 0 {
        return Err(ApiError::bad_request("uses and ttl_seconds must be at least 1"));
    }
    let node = state.node();
    let cluster_view = state.node().reader.load();
    let alive = |number| cluster_view.nodes.get(&number).is_some_and(|node| node.alive);
    let own = (node.number, node.record.borrow().backhaul);
    let now_ms = clock::unix_ms();
    let text = JoinTokenText {
        seeds: seeds(own, &state.facts(), alive),
        authority_sha256: node.identity.authority_sha256(),
        id: TokenId::generate(now_ms, &mut Entropy::default()),
        secret: entropy::secret(),
    };
    let expires_ms = now_ms.saturating_add(ttl_seconds.saturating_mul(1000));
    let token = JoinToken { id: text.id, hash: text.hash(), expires_ms, uses_left: uses };
    state.propose(Command::CreateJoinToken { token }).await?;
    Ok(json(StatusCode::CREATED, &JoinTokenJson { token: text.to_string(), id: text.id.to_string() }))
}

/// Lists the join tokens with which a node can still join.
pub(super) async fn join_tokens(State(state): State<ApiState>) -> Response {
    let facts = state.facts();
    let now_ms = clock::unix_ms();
    let usable = facts.join_tokens().filter(|token| token.uses_left > 0 && token.expires_ms > now_ms);
    let listed = usable.map(|token| ListedJoinTokenJson {
        id: token.id.to_string(),
        uses_left: token.uses_left,
        created_at: clock::rfc3339(token.id.0.timestamp_ms()),
        expires_at: clock::rfc3339(token.expires_ms),
    });
    ok(&listed.collect::<Vec<_>>())
}

pub(super) async fn revoke_join_token(
    State(state): State<ApiState>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let id = id.parse().map_err(|_| ApiError::not_found("join token"))?;
    state.propose(Command::RevokeJoinToken { id }).await?;
    Ok(no_content())
}

/// The addresses that a new node contacts. This node comes first, because it already knows the token. Its address is
/// included even if the cluster store does not have it yet. Other live members follow.
fn seeds(
    (own, backhaul): (NodeNumber, SocketAddr),
    facts: &Facts,
    alive: impl Fn(NodeNumber) -> bool,
) -> Vec<SocketAddr> {
    let others = facts.nodes().filter(|member| member.number != own && alive(member.number));
    std::iter::once(backhaul).chain(others.map(|member| member.backhaul)).take(MAX_SEEDS).collect()
}

#[cfg(test)]
mod tests {
    use skein_model::facts::{Fact, Node};

    use super::*;

    #[test]
    fn join_token_lists_this_node_first_and_then_live_members() {
        let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let own = (NodeNumber(1), address(1));
        assert_eq!(seeds(own, &Facts::default(), |_| false), [address(1)]);
        let node = |number: u32| {
            Fact::Node(Node {
                number: NodeNumber(number),
                name: format!("iad-{number}").parse().unwrap(),
                region: "iad".parse().unwrap(),
                key: [number as u8; 32],
                backhaul: address(number as u16),
                joined_ms: 0,
            })
        };
        let facts = Facts::from_facts([1, 2, 3].map(node));
        assert_eq!(seeds(own, &facts, |number| number == NodeNumber(3)), [address(1), address(3)]);
    }

    fn token(scope: Scope) -> Token {
        let id = TokenId(ulid::Ulid(1));
        Token { id, hash: [0; 32], scope, read_only: false, name: String::new(), created_ms: 0 }
    }

    #[test]
    fn caller_can_manage_tokens_of_its_own_scope() {
        let [one, two] = [1, 2].map(|id| Scope::Org(OrgId(ulid::Ulid(id))));
        let caller = |scope| Caller {
            scope,
            read_only: false,
            token: TokenId(ulid::Ulid(9)),
            machine_app: None,
            only_app: None,
            release: None,
        };
        for scope in [one, two, Scope::Cluster] {
            assert!(can_manage(&caller(Scope::Cluster), &token(scope)));
        }
        assert!(can_manage(&caller(one), &token(one)));
        assert!(!can_manage(&caller(one), &token(two)));
        assert!(
            !can_manage(&caller(one), &token(Scope::Cluster)),
            "an organization can't manage operator tokens"
        );
    }
}
