use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;

/// Returns a certificate for `name` with an authority key identifier, its key, and the certificate of the
/// CA that signed it.
fn issue_certificate(name: &str) -> (CertificateDer<'static>, KeyPair, CertificateDer<'static>) {
    let root_key = KeyPair::generate().unwrap();
    let key = KeyPair::generate().unwrap();
    let mut root = CertificateParams::new(Vec::new()).unwrap();
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root_certificate = root.self_signed(&root_key).unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.use_authority_key_identifier_extension = true;
    let signed = params.signed_by(&key, &Issuer::new(root, &root_key)).unwrap();
    (signed.der().clone(), key, root_certificate.der().clone())
}

/// Starts an ACME server with accounts and renewal information. It offers only the challenge type HTTP-01, and
/// every validation fails. Returns the URL of its directory, its root certificate, and a channel with the request
/// lines and bodies that it receives. With a `refusal`, which is the type of a problem, it creates no accounts.
fn start_acme_server(
    refusal: Option<&'static str>,
) -> (String, CertificateDer<'static>, mpsc::Receiver<(String, String)>) {
    let (certificate, key, root) = issue_certificate("localhost");
    let tls = ServerConfig::builder_with_provider(Arc::new(skein_tls::provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let tls = Arc::new(tls.with_single_cert(vec![certificate], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let base = format!("https://localhost:{}", listener.local_addr().unwrap().port());
    let (request_sender, requests) = mpsc::channel();
    let directory = format!("{base}/dir");
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let connection = ServerConnection::new(Arc::clone(&tls)).unwrap();
            let mut client = BufReader::new(StreamOwned::new(connection, client.unwrap()));
            let mut head = String::new();
            let mut length = 0;
            while client.read_line(&mut head).is_ok_and(|read| read > 2) {
                let last = head.lines().last().unwrap_or_default().to_ascii_lowercase();
                if let Some(value) = last.strip_prefix("content-length:") {
                    length = value.trim().parse().unwrap();
                }
            }
            let mut body = vec![0; length];
            client.read_exact(&mut body).unwrap();
            let line = head.lines().next().unwrap_or_default().to_owned();
            let (status, headers, answer) = match line.split(' ').nth(1).unwrap_or_default() {
                "/dir" => {
                    let at = |path: &str| format!("{base}/{path}");
                    let answer = serde_json::json!({
                        "newNonce": at("nonce"), "newAccount": at("account"), "newOrder": at("order"),
                        "revokeCert": at("revoke"), "keyChange": at("key"), "renewalInfo": at("renewal"),
                    });
                    ("200 OK", String::new(), answer.to_string())
                }
                "/account" => match refusal {
                    Some(kind) => {
                        let kind = format!("{PROBLEM_PREFIX}{kind}");
                        let problem = serde_json::json!({"type": kind, "detail": "the key id is not known"});
                        ("403 Forbidden", String::new(), problem.to_string())
                    }
                    None => {
                        let location = format!("Location: {base}/account/1\r\n");
                        ("201 Created", location, r#"{"status":"valid"}"#.to_owned())
                    }
                },
                path @ ("/order" | "/order/1") => {
                    let status = if path == "/order" { "pending" } else { "invalid" };
                    let order = serde_json::json!({
                        "status": status, "authorizations": [format!("{base}/authorization")],
                        "finalize": format!("{base}/finalize"),
                    });
                    ("201 Created", format!("Location: {base}/order/1\r\n"), order.to_string())
                }
                "/authorization" => {
                    let problem = serde_json::json!({"type": format!("{PROBLEM_PREFIX}connection")});
                    let authorization = serde_json::json!({
                        "status": "pending", "identifier": {"type": "dns", "value": "www.example.org"},
                        "challenges": [{
                            "type": "http-01", "url": format!("{base}/challenge"), "token": "token",
                            "status": "invalid", "error": problem,
                        }],
                    });
                    ("200 OK", String::new(), authorization.to_string())
                }
                "/challenge" => {
                    let challenge = serde_json::json!({
                        "type": "http-01", "url": format!("{base}/challenge"), "token": "token",
                        "status": "processing",
                    });
                    ("200 OK", String::new(), challenge.to_string())
                }
                path if path.starts_with("/renewal/") => {
                    let window = r#"{"suggestedWindow":{"start":"1970-01-02T00:00:00Z","end":"1970-01-03T00:00:00Z"}}"#;
                    ("200 OK", "Retry-After: 21600\r\n".to_owned(), window.to_owned())
                }
                _ => ("200 OK", String::new(), String::new()),
            };
            let answer = format!(
                "HTTP/1.1 {status}\r\n{headers}Replay-Nonce: bm9uY2U\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{answer}",
                answer.len()
            );
            // These calls fail if the client has closed the connection or the test has ended.
            let _ = client.get_mut().write_all(answer.as_bytes());
            client.get_mut().conn.send_close_notify();
            let _ = client.get_mut().flush();
            let _ = request_sender.send((line, String::from_utf8_lossy(&body).into_owned()));
        }
    });
    (directory, root, requests)
}

#[tokio::test]
async fn account_has_external_binding_and_reads_renewal_window() {
    let (directory, root, requests) = start_acme_server(None);
    let external = crate::ExternalAccount { kid: "customer-7".into(), key: vec![7; 32] };
    let config = AcmeConfig { external_account: Some(external), roots: vec![root], ..AcmeConfig::default() };
    let (authority, _) = Authority::register(&config, &directory).await.unwrap();
    let (_, account) = requests.iter().find(|(line, _)| line.starts_with("POST /account")).unwrap();
    let decode = |json: &serde_json::Value| -> serde_json::Value {
        let text = data_encoding::BASE64URL_NOPAD.decode(json.as_str().unwrap().as_bytes()).unwrap();
        serde_json::from_slice(&text).unwrap()
    };
    let account: serde_json::Value = serde_json::from_str(&account).unwrap();
    let binding = &decode(&account["payload"])["externalAccountBinding"];
    assert_eq!(decode(&binding["protected"])["kid"], "customer-7");

    const DAY: u64 = 24 * 3_600_000;
    let suggested = authority.suggested_window(&issue_certificate("www.example.org").0).await.unwrap();
    assert_eq!(suggested.window, (DAY, 2 * DAY));
    assert!((21_590..=21_600).contains(&suggested.retry_after.as_secs()), "{suggested:?}");
    assert_eq!(authority.suggested_window(b"no certificate").await, None);
}

#[tokio::test]
async fn wrong_external_account_is_reported_as_a_refused_account() {
    for kind in ["unauthorized", "malformed"] {
        let (directory, root, _requests) = start_acme_server(Some(kind));
        let config = AcmeConfig { roots: vec![root], ..AcmeConfig::default() };
        let failure = Authority::register(&config, &directory).await.err().unwrap();
        let expected = CertificateProblem::new(Reason::AccountRefused, "the key id is not known");
        assert_eq!(failure.trouble, expected, "{kind}");
    }
}

#[tokio::test]
async fn order_fails_without_a_validation_if_the_challenge_type_is_not_offered() {
    let (directory, root, _requests) = start_acme_server(None);
    let config = AcmeConfig { roots: vec![root], ..AcmeConfig::default() };
    let (authority, _) = Authority::register(&config, &directory).await.unwrap();
    let host = "www.example.org".parse().unwrap();
    let request = CertificateRequest::new(&host).unwrap();
    let publish =
        |_: Challenge| -> BoxFuture<'static, Result<(), CertificateProblem>> { Box::pin(async { Ok(()) }) };
    for (kind, has_validated) in [(ChallengeKind::TlsAlpn01, false), (ChallengeKind::Http01, true)] {
        let ordered = authority.order_certificate(&host, &request, kind, None, 0, &publish).await;
        assert_eq!(ordered.unwrap_err().recovery, Recovery::OtherChallenge { has_validated }, "{kind:?}");
    }
}
