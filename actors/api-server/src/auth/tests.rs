//! Access checks of tokens: each granted request has a refused counterpart.

use axum::http::{HeaderMap, StatusCode, header};
use skein_model::facts::{Command, Facts, Proposal, Scope, Token};
use skein_model::{NetworkName, OrgId, TokenId};
use ulid::Ulid;

use super::*;

struct Fixture {
    state: Facts,
    operator: TokenText,
    shop: TokenText,
}

const PERSONAL: OrgId = OrgId(Ulid(1));
const SHOP: OrgId = OrgId(Ulid(2));

fn apply(state: &mut Facts, request: u128, command: Command) {
    let (outcome, _) = state.apply(&Proposal { request: Ulid(request), now_ms: 1, command });
    outcome.unwrap();
}

fn token(text: &TokenText, scope: Scope) -> Token {
    Token { id: text.id, hash: text.hash(), scope, read_only: false, name: "t".into(), created_ms: 0 }
}

fn fixture() -> Fixture {
    let [operator, shop] = [10, 11].map(|id| TokenText::generate(TokenId(Ulid(id))));
    let settings = skein_model::facts::Settings {
        cluster: Ulid(9),
        base_domain: "localhost".into(),
        shared_v4: "203.0.113.1".parse().unwrap(),
        v4_pool: [198, 51, 100],
        v6_pool: "2001:db8::".parse().unwrap(),
        authority: vec![],
        authority_key: vec![],
    };
    let mut state = Facts::default();
    let first = token(&operator, Scope::Cluster);
    let slug = "personal".parse().unwrap();
    apply(&mut state, 1, Command::Init { settings, org: PERSONAL, slug, token: first });
    let slug = "shop".parse().unwrap();
    apply(&mut state, 2, Command::CreateOrg { id: SHOP, slug, name: "Shop".into() });
    apply(&mut state, 3, Command::CreateToken { token: token(&shop, Scope::Org(SHOP)) });
    for (request, id, name, org) in [(5, 20, "hello", PERSONAL), (6, 21, "till", SHOP)] {
        let network = NetworkName::default_network();
        let id = skein_model::AppId(Ulid(id));
        apply(&mut state, request, Command::CreateApp { id, name: name.parse().unwrap(), org, network });
    }
    Fixture { state, operator, shop }
}

fn authorization(text: &str) -> HeaderMap {
    HeaderMap::from_iter([(header::AUTHORIZATION, text.parse().unwrap())])
}

#[test]
fn valid_tokens_are_admitted_and_invalid_ones_get_the_same_401() {
    let Fixture { state, operator, .. } = fixture();
    for scheme in ["Bearer", "bearer", "FlyV1"] {
        let caller = from_api_token(&state, &authorization(&format!("{scheme} {operator}"))).unwrap();
        assert_eq!(caller.scope, Scope::Cluster);
    }
    let unknown = TokenText::generate(TokenId(Ulid(99)));
    let wrong_secret = TokenText::generate(operator.id);
    let mut bad = vec![
        HeaderMap::new(),
        authorization("Bearer"),
        authorization("Basic eDp5"),
        authorization("Bearer nonsense"),
    ];
    bad.extend([unknown, wrong_secret].map(|text| authorization(&format!("Bearer {text}"))));
    bad.push(authorization(&operator.to_string()));
    bad.push(authorization(&format!("Bearer {}", operator.to_string().to_uppercase())));
    for headers in bad {
        let error = from_api_token(&state, &headers).unwrap_err();
        assert_eq!(error.status, StatusCode::UNAUTHORIZED, "{headers:?}");
        assert_eq!(error.message, "Authenticate: token validation error");
    }
}

#[test]
fn a_revoked_token_is_refused_at_once() {
    let Fixture { mut state, shop, .. } = fixture();
    let headers = authorization(&format!("Bearer {shop}"));
    assert!(from_api_token(&state, &headers).is_ok());
    apply(&mut state, 50, Command::RevokeToken { id: shop.id });
    assert_eq!(from_api_token(&state, &headers).unwrap_err().status, StatusCode::UNAUTHORIZED);
}

#[test]
fn organization_token_reaches_only_its_own_apps() {
    let Fixture { state, operator, shop, .. } = fixture();
    let operator = from_api_token(&state, &authorization(&format!("Bearer {operator}"))).unwrap();
    let shop = from_api_token(&state, &authorization(&format!("Bearer {shop}"))).unwrap();
    for name in ["hello", "till"] {
        assert!(operator.app(&state, name).is_ok());
    }
    assert!(shop.app(&state, "till").is_ok());
    // 403 for the app itself, 404 for resources below it and for an unused name.
    assert_eq!(ApiError::from(shop.app(&state, "hello").unwrap_err()).status, StatusCode::FORBIDDEN);
    assert_eq!(
        ApiError::from(shop.accessible_app(&state, "hello").unwrap_err()).status,
        StatusCode::NOT_FOUND
    );
    assert_eq!(ApiError::from(shop.app(&state, "free-name").unwrap_err()).status, StatusCode::NOT_FOUND);
    assert!(operator.require_operator().is_ok());
    assert_eq!(ApiError::from(shop.require_operator().unwrap_err()).status, StatusCode::FORBIDDEN);
}

#[test]
fn organization_is_found_by_slug_or_token_and_hidden_from_others() {
    let Fixture { state, operator, shop, .. } = fixture();
    let operator = from_api_token(&state, &authorization(&format!("Bearer {operator}"))).unwrap();
    let shop = from_api_token(&state, &authorization(&format!("Bearer {shop}"))).unwrap();
    assert_eq!(shop.org(&state, None).unwrap().id, SHOP);
    assert_eq!(operator.org(&state, Some("shop")).unwrap().id, SHOP);
    assert_eq!(ApiError::from(operator.org(&state, None).unwrap_err()).status, StatusCode::BAD_REQUEST);
    assert_eq!(
        ApiError::from(operator.org(&state, Some("unused")).unwrap_err()).status,
        StatusCode::NOT_FOUND
    );
    let existing = ApiError::from(shop.org(&state, Some("personal")).unwrap_err());
    assert_eq!(existing.status, StatusCode::FORBIDDEN);
    assert_eq!(existing, ApiError::from(shop.org(&state, Some("unused")).unwrap_err()));
}

#[test]
fn token_round_trips_as_text_and_its_debug_output_hides_the_secret() {
    let text = TokenText::generate(TokenId(Ulid(7)));
    assert_eq!(TokenText::parse(&text.to_string()).unwrap(), text);
    let token_text = text.to_string();
    let secret = token_text.rsplit('_').next().unwrap();
    assert_eq!(secret.len(), 64);
    assert!(!format!("{text:?}").contains(secret));
}

proptest::proptest! {
    #[test]
    fn parsed_tokens_round_trip(text in "(skt_)?([0-9A-HJKMNP-TV-Z]{26}_)?([0-9a-f]{64}|.{0,80})") {
        if let Some(token) = TokenText::parse(&text) {
            proptest::prop_assert_eq!(TokenText::parse(&token.to_string()), Some(token));
        }
    }
}
