use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use time::Duration;

use super::*;
use skein_clock as clock;

const RSA: (&str, &str) = (include_str!("testdata/rsa.pem"), include_str!("testdata/rsa.key"));
/// A key file in the format of `openssl ecparam`, with the curve's parameters before the key. The
/// certificate has only a common name.
const EC: (&str, &str) = (include_str!("testdata/ec.pem"), include_str!("testdata/ec.key"));
const P521: (&str, &str) = (include_str!("testdata/p521.pem"), include_str!("testdata/p521.key"));

fn host(text: &str) -> HostName {
    text.parse().unwrap()
}

/// Returns a certificate for these names and its key (both PEM). `begins` and `ends` are in days
/// from now.
fn self_signed(names: &[&str], begins: i64, ends: i64) -> (String, String) {
    let mut params =
        CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
    let now = OffsetDateTime::from_unix_timestamp((clock::unix_ms() / 1000) as i64).unwrap();
    params.not_before = now + Duration::days(begins);
    params.not_after = now + Duration::days(ends);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "anything");
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

fn check(name: &str, fullchain: &str, key: &str) -> Result<Certificate, ImportError> {
    import(&host(name), fullchain, key, &DataKey::from_bytes([1; 32]), clock::unix_ms())
}

#[test]
fn valid_certificate_is_imported_with_its_key_encrypted() {
    let (pem, key) = self_signed(&["www.example.org", "*.api.example.org"], -1, 30);
    for name in ["www.example.org", "a.api.example.org", "*.api.example.org"] {
        let certificate = check(name, &pem, &key).unwrap();
        assert_eq!(
            (certificate.host.as_str(), certificate.source, certificate.chain.len()),
            (name, Source::Custom, 1)
        );
        assert!(
            certificate.not_before_ms < certificate.created_ms
                && certificate.created_ms < certificate.not_after_ms
        );
        let plain_key = KeyPair::from_pem(&key).unwrap().serialize_der();
        assert!(!certificate.key.windows(32).any(|window| window == &plain_key[36..68]));
        let decrypted =
            DataKey::from_bytes([1; 32]).open(key_context(&certificate.host), &certificate.key).unwrap();
        assert_eq!(decrypted, plain_key);
    }
    // A chain with text between its certificates, as `openssl` writes it.
    let chain =
        format!("subject=CN = www\n{pem}\nissuer=CN = x\n{}", self_signed(&["ca.example.org"], -1, 30).0);
    assert_eq!(check("www.example.org", &chain, &key).unwrap().chain.len(), 2);
    assert!(check("ec.example.org", EC.0, EC.1).is_ok());
}

#[test]
fn import_errors_name_the_cause() {
    let good = self_signed(&["www.example.org"], -1, 30);
    let pem = good.0.as_str();
    let key = good.1.as_str();
    let other = self_signed(&["www.example.org"], -1, 30);
    let expired = self_signed(&["www.example.org"], -9, -1);
    let not_yet_valid = self_signed(&["www.example.org"], 1, 30);
    let key_broken_off = &key[..key.len() - 30];
    let pem_broken_off = &pem[..pem.len() / 2];
    let second_broken_off = format!("{pem}{}", &other.0[..other.0.len() / 2]);
    let no_base64 = pem.replacen("MII", "M!I", 1);
    let no_certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let many = pem.repeat(MAX_CHAIN + 1);
    let encrypted =
        [include_str!("testdata/encrypted-pkcs8.key"), include_str!("testdata/encrypted-sec1.key")];
    let cases = [
        (expired.0.as_str(), expired.1.as_str(), "has expired: it ended on 20"),
        (&not_yet_valid.0, &not_yet_valid.1, "is not valid yet: it begins on 20"),
        (pem, &other.1, "does not belong to the certificate"),
        (pem_broken_off, key, "fullchain is truncated"),
        (&second_broken_off, key, "fullchain is truncated"),
        (pem, key_broken_off, "private_key is truncated"),
        (pem, encrypted[0], "the private key is encrypted; decrypt it first"),
        (pem, encrypted[1], "the private key is encrypted; decrypt it first"),
        (&no_base64, key, "fullchain is damaged: the text between BEGIN and END is not base64"),
        (no_certificate, key, "the first certificate is damaged"),
        ("", key, "fullchain holds no certificate"),
        (key, key, "fullchain holds no certificate"),
        (pem, "", "private_key holds no private key"),
        (pem, pem, "private_key holds no private key"),
        (&many, key, "more than 10 certificates"),
    ];
    for (fullchain, key, expected) in cases {
        let error = check("www.example.org", fullchain, key).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
        let secret = key.lines().nth(1).unwrap_or("nothing");
        assert!(!error.contains(secret), "{error}");
    }
    let large = "x".repeat(MAX_BYTES + 1);
    assert_eq!(check("www.example.org", &large, key), Err(ImportError::TooLarge("fullchain")));
    assert_eq!(check("www.example.org", pem, &large), Err(ImportError::TooLarge("private_key")));
    let curve = check("p521.example.org", P521.0, P521.1).unwrap_err();
    assert!(matches!(curve, ImportError::Key(_)), "{curve}");
}

#[test]
fn host_must_match_a_name_and_a_wildcard_covers_one_label() {
    let (pem, key) = self_signed(&["*.example.org", "*.b.example.org"], -1, 30);
    for wrong in ["example.org", "a.b.c.example.org", "www.example.com", "*.example.com", "*.c.example.org"] {
        let Err(ImportError::Host { names, .. }) = check(wrong, &pem, &key) else {
            panic!("{wrong} was accepted")
        };
        assert!(names.contains(&"*.example.org".to_owned()), "{names:?}");
    }
    let only_one = self_signed(&["www.example.org"], -1, 30);
    assert!(check("*.example.org", &only_one.0, &only_one.1).is_err());
}

#[test]
fn error_for_another_host_lists_each_name_once() {
    // The common name of this certificate is `anything`, too.
    let (pem, key) = self_signed(&["anything", "b.example.org"], -1, 30);
    let error = check("www.example.org", &pem, &key).unwrap_err().to_string();
    assert_eq!(error, "the certificate is not for www.example.org: its names are anything, b.example.org");
    let without_names = ImportError::Host { host: host("www.example.org"), names: Vec::new() };
    assert_eq!(without_names.to_string(), "the certificate is not for www.example.org: it has no host names");
}

#[test]
fn rsa_certificate_is_accepted_and_recognized() {
    let rsa = check("rsa.example.org", RSA.0, RSA.1).unwrap();
    let details = describe(&rsa.chain[0]).unwrap();
    assert_eq!(details, CertificateDetails { issuer: "rsa.example.org".into(), kind: KeyKind::Rsa });
    let curve = describe(&check("ec.example.org", EC.0, EC.1).unwrap().chain[0]).unwrap();
    assert_eq!(curve, CertificateDetails { issuer: "Test".into(), kind: KeyKind::Curve });
    assert_eq!(describe(b"nothing"), None);
}

/// Returns a chain of a certificate for `www.example.org`, its issuer and the root, in this order,
/// and the certificate's key (all PEM).
fn issued() -> ([String; 3], String) {
    let params_for = |name: &str, is_ca: bool| {
        let mut params = CertificateParams::new(vec!["www.example.org".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        if is_ca {
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        }
        params
    };
    let keys = [(); 3].map(|()| KeyPair::generate().unwrap());
    let root = params_for("Root", true).self_signed(&keys[0]).unwrap();
    let by_root = rcgen::Issuer::new(params_for("Root", true), &keys[0]);
    let middle = params_for("Middle", true).signed_by(&keys[1], &by_root).unwrap();
    let by_middle = rcgen::Issuer::new(params_for("Middle", true), &keys[1]);
    let own = params_for("Own", false).signed_by(&keys[2], &by_middle).unwrap();
    ([own.pem(), middle.pem(), root.pem()], keys[2].serialize_pem())
}

#[test]
fn chain_is_sorted_and_missing_issuer_is_named() {
    let ([own, middle, root], key) = issued();
    let sorted = check("www.example.org", &[&*own, &middle, &root].concat(), &key).unwrap().chain;
    assert_eq!((sorted.len(), missing_issuer(&sorted)), (3, None));
    for order in [[&own, &root, &middle], [&root, &middle, &own], [&middle, &own, &root]] {
        let text: String = order.into_iter().map(String::as_str).collect();
        assert_eq!(check("www.example.org", &text, &key).unwrap().chain, sorted);
    }
    for (chain, missing) in [(own.clone(), "CN=Middle"), (format!("{middle}{own}"), "CN=Root")] {
        let certificate = check("www.example.org", &chain, &key).unwrap();
        assert_eq!(missing_issuer(&certificate.chain).as_deref(), Some(missing));
    }
    let alone = self_signed(&["www.example.org"], -1, 30);
    assert_eq!(missing_issuer(&check("www.example.org", &alone.0, &alone.1).unwrap().chain), None);
}

#[test]
fn joined_files_are_read_completely_and_duplicates_are_dropped() {
    let ([own, middle, root], key) = issued();
    let chain = check("www.example.org", &[&*own, &middle, &root].concat(), &key).unwrap().chain;
    let without_line_breaks = [own.trim_end(), middle.trim_end(), root.trim_end()].concat();
    let with_duplicates = [&*own, &own, &middle, &root, &middle].concat();
    for text in [without_line_breaks, with_duplicates] {
        assert_eq!(check("www.example.org", &text, &key).unwrap().chain, chain, "{text}");
    }
}

#[test]
fn pem_from_editors_and_environment_variables_is_accepted() {
    let (pem, key) = self_signed(&["www.example.org"], -1, 30);
    let clean = check("www.example.org", &pem, &key).unwrap().chain;
    let variants: [fn(&str) -> String; 6] = [
        |text| format!("\u{feff}{text}"),
        |text| text.replace('\n', "\r\n"),
        |text| text.replace('\n', "\r"),
        |text| text.replace('\n', "\\n"),
        |text| text.lines().map(|line| format!("    {line}\t\n\n")).collect(),
        |text| format!("\"{text}\""),
    ];
    for variant in variants {
        assert_eq!(
            check("www.example.org", &variant(&pem), &variant(&key)).unwrap().chain,
            clean,
            "{}",
            variant(&pem)
        );
    }
}
