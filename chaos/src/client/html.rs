//! What a person sees on a page: its text, its error messages, and whether it asks for a login.

use scraper::{ElementRef, Html, Selector};

use super::one_line;

/// The elements whose content is not shown as text.
const UNSEEN: [&str; 6] = ["script", "style", "template", "noscript", "svg", "textarea"];
/// The classes of error messages in common style sheets, beside those with `error` in their name.
const ERROR_CLASSES: [&str; 3] = ["alert-danger", "is-invalid", "is-danger"];
const HIDING_CLASSES: [&str; 5] = ["hidden", "d-none", "is-hidden", "tw-hidden", "sr-only"];
/// The length at which an error message is cut, in characters.
const MAX_MESSAGE: usize = 200;

pub(crate) fn selector(text: &'static str) -> Selector {
    Selector::parse(text).expect("invariant: the selectors in the code are valid")
}

fn is_hidden(element: ElementRef<'_>) -> bool {
    let style = element.attr("style").unwrap_or_default().replace(' ', "");
    UNSEEN.contains(&element.value().name())
        || element.attr("hidden").is_some()
        || style.contains("display:none")
        || element.value().classes().any(|class| HIDING_CLASSES.contains(&class))
}

/// The text that an element shows.
pub(crate) fn text(root: ElementRef<'_>) -> String {
    let mut text = String::new();
    let mut unvisited = vec![*root];
    while let Some(node) = unvisited.pop() {
        if let Some(part) = node.value().as_text() {
            text.extend([part, " "]);
        } else if ElementRef::wrap(node).is_some_and(|element| !is_hidden(element)) {
            unvisited.extend(node.children().rev());
        }
    }
    text
}

fn is_error(element: ElementRef<'_>) -> bool {
    // Style sheets also color these with the classes of errors, as in a button that deletes.
    if ["a", "button", "html", "body"].contains(&element.value().name()) {
        return false;
    }
    let mut names = element.value().classes().chain(element.value().id());
    element.attr("aria-invalid") == Some("true")
        || names.any(|name| name.to_lowercase().contains("error") || ERROR_CLASSES.contains(&name))
}

/// The error messages that a page shows. A field that is only marked as wrong is named.
pub(crate) fn error_messages(page: &Html) -> Vec<String> {
    let mut messages = Vec::new();
    let mut unvisited = vec![page.root_element()];
    while let Some(element) = unvisited.pop() {
        if is_hidden(element) {
            continue;
        }
        if !is_error(element) {
            unvisited.extend(element.children().rev().filter_map(ElementRef::wrap));
            continue;
        }

        let message = one_line(&text(element), MAX_MESSAGE);
        if !message.is_empty() {
            messages.push(message);
        } else if let Some(name) = element.descendent_elements().find_map(|field| field.attr("name")) {
            messages.push(format!("the field {name} is marked as wrong"));
        }
    }
    messages
}

/// Whether a form asks for one password. Forms that set a password ask for it twice.
pub(crate) fn has_login_form(page: &Html) -> bool {
    let password = selector("input[type=password i]");
    page.select(&selector("form")).any(|form| form.select(&password).count() == 1)
}

/// Whether a field in which a person types has this text.
pub(crate) fn has_field_with(page: &Html, wanted: &str) -> bool {
    page.select(&selector("form input:not([type=hidden i]), form textarea")).any(|field| {
        field.attr("value").into_iter().chain(field.text()).any(|content| content.contains(wanted))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(page: &str) -> Vec<String> {
        error_messages(&Html::parse_document(page))
    }

    #[test]
    fn text_leaves_out_markup_and_scripts() {
        let page = Html::parse_document(
            "<!DOCTYPE html><title>403</title><style>p {}</style><h1>CSRF&nbsp;failed</h1><script>x()</script>",
        );
        assert_eq!(one_line(&text(page.root_element()), 80), "403 CSRF failed");
    }

    #[test]
    fn error_messages_of_common_frameworks_are_found() {
        assert_eq!(messages("<ul class=errorlist><li>Too long</ul>"), ["Too long"]);
        assert_eq!(messages("<div id=error_explanation><h2>1 error</h2></div>"), ["1 error"]);
        assert_eq!(messages("<p class='alert alert-danger'>Not saved"), ["Not saved"]);
        assert_eq!(messages("<input name=title aria-invalid=true>"), ["the field title is marked as wrong"]);
    }

    #[test]
    fn hidden_or_empty_place_for_an_error_is_no_message() {
        let page = "<p class=error></p><div hidden><p class=error>Offline</div>
            <p class=error style='display: none'>Offline</p><button class=is-danger>Delete</button>";
        assert_eq!(messages(page), [""; 0]);
    }
}
