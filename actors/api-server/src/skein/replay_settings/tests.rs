//! Changes of the replay settings: each permitted change has a refused counterpart.

use skein_model::TokenId;
use skein_model::facts::Proposal;
use ulid::Ulid;

use super::*;

const SHOP: OrgId = OrgId(Ulid(2));
const ACME: OrgId = OrgId(Ulid(3));

/// The organizations `shop`, to which `acme` may replay, and `zoo`.
fn facts() -> Facts {
    let org = |id, slug: &str| Command::CreateOrg { id, slug: slug.parse().unwrap(), name: String::new() };
    let mut facts = Facts::default();
    let orgs = [org(SHOP, "shop"), org(ACME, "acme"), org(OrgId(Ulid(4)), "zoo")];
    let allow = Command::AddReplaySources { org: SHOP, sources: [ACME].into() };
    for (request, command) in (1..).zip(orgs.into_iter().chain([allow])) {
        facts.apply(&Proposal { request: Ulid(request), now_ms: 0, command }).0.unwrap();
    }
    facts
}

fn caller(scope: Scope) -> Caller {
    Caller {
        scope,
        read_only: false,
        token: TokenId(Ulid(9)),
        machine_app: None,
        only_app: None,
        release: None,
    }
}

fn slug(text: &str) -> OrgSlug {
    text.parse().unwrap()
}

#[test]
fn adding_a_source_requires_read_access_to_it() {
    let facts = facts();
    let operator = caller(Scope::Cluster);
    let shop = caller(Scope::Org(SHOP));
    assert_eq!(resolve_readable(&facts, &operator, &slug("acme")), Ok(ACME));
    assert_eq!(
        resolve_readable(&facts, &shop, &slug("shop")),
        Ok(SHOP),
        "the cluster store, not this function, refuses an organization as its own source"
    );
    let missing = resolve_readable(&facts, &operator, &slug("absent")).unwrap_err();
    assert_eq!(missing.status, StatusCode::NOT_FOUND);
    assert!(missing.message.contains("absent") && missing.message.contains("skein orgs list"), "{missing:?}");
    let refused = ["acme", "absent"].map(|name| resolve_readable(&facts, &shop, &slug(name)).unwrap_err());
    for (refused, name) in refused.iter().zip(["acme", "absent"]) {
        assert_eq!(refused.status, StatusCode::FORBIDDEN);
        assert!(refused.message.contains(name) && refused.message.contains("whole cluster"), "{refused:?}");
    }
    assert_eq!(
        refused[0].message.replace("acme", ""),
        refused[1].message.replace("absent", ""),
        "the error does not reveal whether the organization exists"
    );
}

#[test]
fn source_can_be_removed_by_callers_that_can_change_the_organization() {
    let facts = facts();
    let org = facts.org(SHOP).unwrap();
    let operator = caller(Scope::Cluster);
    let shop = caller(Scope::Org(SHOP));
    for caller in [&operator, &shop] {
        assert_eq!(resolve_removable(&facts, caller, org, &slug("acme")), Ok(ACME));
    }
    assert_eq!(
        resolve_removable(&facts, &operator, org, &slug("zoo")),
        Ok(OrgId(Ulid(4))),
        "a removal can be repeated"
    );
    assert_eq!(
        resolve_removable(&facts, &operator, org, &slug("absent")).unwrap_err().status,
        StatusCode::NOT_FOUND
    );
    let [unlisted, unknown] =
        ["zoo", "absent"].map(|name| resolve_removable(&facts, &shop, org, &slug(name)).unwrap_err());
    assert_eq!(unlisted.status, StatusCode::NOT_FOUND);
    assert_eq!(unlisted.message.replace("zoo", ""), unknown.message.replace("absent", ""));
}

#[test]
fn slugs_must_be_unique_and_not_empty() {
    let resolve = |slugs: &[&str]| {
        let slugs = slugs.iter().map(|text| slug(text)).collect();
        resolve_slugs(&ReplaySources { slugs }, |_| Ok(ACME)).map(|sources| sources.len())
    };
    assert_eq!(resolve(&["acme", "zoo"]), Ok(2));
    assert_eq!(resolve(&[]).unwrap_err().status, StatusCode::BAD_REQUEST);
    let duplicate = resolve(&["acme", "zoo", "acme"]).unwrap_err();
    assert!(
        duplicate.status == StatusCode::BAD_REQUEST && duplicate.message.contains("acme"),
        "{duplicate:?}"
    );
}

#[test]
fn sources_are_shown_by_slug_in_order() {
    let mut facts = facts();
    let add = Command::AddReplaySources { org: SHOP, sources: [OrgId(Ulid(4))].into() };
    facts.apply(&Proposal { request: Ulid(90), now_ms: 0, command: add }).0.unwrap();
    assert_eq!(source_slugs(&facts, SHOP), [slug("acme"), slug("zoo")].into());
    assert_eq!(source_slugs(&facts, ACME), BTreeSet::new());
}
