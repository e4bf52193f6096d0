//! Lists with pages and with caps.

use super::*;

const PAGE: usize = 10;

/// The newest rows come first, so each write shifts the pages. The path says how the next page is named.
fn paged_app(database: &mut Database, call: &Call) -> Reply {
    if call.is_write() {
        return database.insert(&call.body);
    }
    let mut items = database.items();
    items.reverse();
    let before =
        call.number("before").and_then(|id| items.iter().position(|item| item["id"] == id)).map(|at| at + 1);
    let number = call.number("page").unwrap_or(1);
    let start = call.number("offset").or(before).unwrap_or((number - 1) * PAGE).min(items.len());
    let next = (start + PAGE < items.len())
        .then(|| format!("http://app.localhost:81{}?page={}", call.uri.path(), number + 1));
    let items = &items[start..items.len().min(start + PAGE)];

    match (call.uri.path(), next) {
        ("/field", next) => reply(200, json!({ "next": next, "results": items })),
        ("/other-header", Some(next)) => ([("next-page", next)], reply(200, json!(items))).into_response(),
        ("/unusual", next) => reply(200, json!({ "older": next, "results": items })),
        ("/header", Some(next)) => {
            ([("link", format!("<{next}>; rel=\"next\""))], reply(200, json!(items))).into_response()
        }
        ("/html" | "/clamped", _) if items.is_empty() && number > 1 => redirect(302, call.uri.path()),
        ("/html" | "/clamped", next) => {
            let rows = items
                .iter()
                .map(|item| format!("<tr><td><a href=/notes/{}>{}</a>", item["id"], item["text"]));
            let link = next.map(|next| format!("<a rel=next href={next}>more</a>")).unwrap_or_default();
            page(format!("<table>{}</table>{link}", String::from_iter(rows)))
        }
        (_, _) => reply(200, json!({ "items": items, "last": items.last().map(|item| &item["id"]) })),
    }
}

async fn assert_true_verdicts(list: &str) {
    let keys = format!("{WRITE}{list}\nexpect.read_your_writes = true");
    let (intact, lost, doubled) = tokio::join!(
        run(&keys, paged_app, |_| ()),
        run(&keys, paged_app, Database::lose_a_row),
        run(&keys, paged_app, Database::double_a_row),
    );

    intact.unwrap().assert_survived();
    let lost = lost.unwrap();
    assert_eq!(
        (lost.broken(), lost.record.analysis.lost.count),
        (vec!["no_lost_writes".to_owned()], 1),
        "{list}"
    );
    assert_eq!(doubled.unwrap().broken(), ["no_duplicates"], "{list}");
}

#[tokio::test]
async fn links_to_further_pages_are_followed() {
    for path in ["field", "header", "other-header", "html"] {
        assert_true_verdicts(&format!("list = 'GET /{path}'")).await;
    }
    assert_true_verdicts("list = 'GET /unusual'\nnext = 'older'").await;
}

#[tokio::test]
async fn pages_are_fetched_by_number_offset_and_cursor() {
    for list in [
        "list = 'GET /notes?page={page}'",
        "list = 'GET /clamped?page={page}'",
        "list = 'GET /notes?offset={offset}'",
        "list = 'GET /notes?before={cursor}'\ncursor = 'last'",
    ] {
        assert_true_verdicts(list).await;
    }
}

/// Lists the newest or the oldest rows only, and finds each one by its id.
fn capped_app(database: &mut Database, call: &Call) -> Reply {
    let mut items = database.items();
    match (call.uri.path(), call.number("id")) {
        _ if call.is_write() => return database.insert(&call.body),
        (_, Some(id)) => {
            return items
                .iter()
                .find(|item| item["id"] == id)
                .map_or(reply(404, ""), |item| reply(200, item));
        }
        ("/newest", None) => items.reverse(),
        (_, None) => {}
    }
    items.truncate(PAGE);
    reply(200, json!({ "items": items, "next": "http://elsewhere.invalid/?page=2" }))
}

#[tokio::test]
async fn capped_list_without_a_read_is_no_loss_and_no_pass() {
    for path in ["newest", "oldest"] {
        let keys = format!("{WRITE}list = 'GET /{path}'\nexpect.read_your_writes = true");
        assert_eq!(run(&keys, capped_app, |_| ()).await.unwrap().broken(), ["no_lost_writes?"], "{path}");
    }
}

#[tokio::test]
async fn capped_list_passes_only_if_read_finds_each_missing_item() {
    let keys = format!("{WRITE}list = 'GET /oldest'\nread = 'GET /note?id={{id}}'");

    run(&keys, capped_app, |_| ()).await.unwrap().assert_survived();
    assert_eq!(run(&keys, capped_app, Database::lose_a_row).await.unwrap().broken(), ["no_lost_writes"]);
}

#[tokio::test]
async fn item_that_an_uncapped_list_lacks_is_lost_although_read_finds_it() {
    let keys = format!("{WRITE}list = 'GET /all'\nread = 'GET /note?id={{id}}'");
    let app = |database: &mut Database, call: &Call| match call.uri.path() {
        "/all" => {
            reply(200, json!(Vec::from_iter(database.items().into_iter().filter(|item| item["id"] != 7))))
        }
        _ => capped_app(database, call),
    };

    assert_eq!(run(&keys, app, |_| ()).await.unwrap().broken(), ["no_lost_writes"]);
}
