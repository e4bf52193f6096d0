//! Recognizes logins by the words that frameworks use for them.

use url::Url;

/// Segments of the path of a login page, in lower case, without `-`, `_` and an extension.
const PAGES: [&str; 8] =
    ["login", "signin", "logon", "wplogin", "authorize", "authenticate", "sso", "sessions/new"];
/// Words in the path or the body of a request that gets a session or a token.
const CREDENTIALS: [&str; 13] = [
    "login",
    "signin",
    "session",
    "sessions",
    "token",
    "tokens",
    "auth",
    "oauth",
    "authenticate",
    "jwt",
    "password",
    "passwd",
    "pwd",
];
/// Parts of a request that creates an account.
const SIGNUPS: [&str; 3] = ["signup", "register", "registration"];

fn simplified(text: &str) -> String {
    text.to_lowercase().replace(['-', '_'], "")
}

/// Whether a redirect to this URL asks for a login.
pub(crate) fn is_login_url(url: &Url) -> bool {
    let segments: Vec<&str> = url.path().split('/').filter_map(|segment| segment.split('.').next()).collect();
    let path = simplified(&segments.join("/")).replace("session/new", "sessions/new") + "/";
    PAGES.iter().any(|page| path.contains(&format!("/{page}/")))
}

/// Whether a request with this path and body logs in. A token in a body is no sign of that, since forms carry one.
pub(super) fn has_credentials(path: &str, body: &str) -> bool {
    let has_word = |text: &str, is_wanted: &dyn Fn(&str) -> bool| {
        let joined = simplified(text);
        let split = text.to_lowercase();
        let mut words =
            [&joined, &split].into_iter().flat_map(|text| text.split(|char: char| !char.is_alphabetic()));
        words.any(|word| CREDENTIALS.contains(&word) && is_wanted(word))
    };
    let is_signup = SIGNUPS.iter().any(|word| simplified(path).contains(word));
    !is_signup && (has_word(path, &|_| true) || has_word(body, &|word| !word.starts_with("token")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_page_is_known_by_a_whole_segment_of_its_path() {
        let is_login = |path: &str| is_login_url(&format!("http://app{path}").parse().unwrap());
        for path in ["/login?next=/", "/admin/Login/", "/users/sign_in", "/session/new", "/wp-login.php"] {
            assert!(is_login(path), "{path}");
        }
        for path in ["/", "/logins/7", "/sessions/7", "/notes?from=/login", "/authors/1"] {
            assert!(!is_login(path), "{path}");
        }
    }
}
