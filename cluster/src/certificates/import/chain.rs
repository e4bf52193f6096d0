//! Sorts certificate chains and finds missing issuers (RFC 8446 section 4.4.2).

use rustls_pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

/// Moves the certificate at `leaf_index` to the front, followed by its issuer, the issuer's issuer and so
/// on. Other certificates, such as the second certificate of a cross-signed issuer, keep their
/// order at the end.
pub(super) fn sort(
    mut chain: Vec<CertificateDer<'static>>,
    leaf_index: usize,
) -> Vec<CertificateDer<'static>> {
    let mut ordered = vec![chain.remove(leaf_index)];
    loop {
        let issuer = ordered.last().and_then(|last| names(last)).map(|(_, issuer)| issuer);
        let next =
            chain.iter().position(|certificate| names(certificate).map(|(subject, _)| subject) == issuer);
        match next.filter(|_| issuer.is_some()) {
            Some(next) => ordered.push(chain.remove(next)),
            None => break,
        }
    }
    ordered.extend(chain);
    ordered
}

/// Returns the name of the first issuer that is neither in the chain (DER) nor among the public
/// roots. `None` if the chain is complete or the certificate is self-signed. The root of a private
/// CA counts as missing, although its clients may trust it.
pub fn missing_issuer<C: AsRef<[u8]>>(chain: &[C]) -> Option<String> {
    let all: Vec<_> = chain.iter().filter_map(|certificate| names(certificate.as_ref())).collect();
    let (_, mut issuer) = all.first()?.clone();
    for _ in &all {
        match all.iter().find(|(subject, _)| *subject == issuer) {
            Some((subject, next)) if subject != next => issuer.clone_from(next),
            Some(_) => return None,
            None => break,
        }
    }
    // `root.subject` lacks the header of the outer DER sequence, which `issuer` has.
    let is_public = webpki_roots::TLS_SERVER_ROOTS
        .iter()
        .any(|root| issuer.ends_with(&root.subject) && !root.subject.is_empty());
    if is_public {
        return None;
    }
    let certificate = chain
        .iter()
        .find(|certificate| names(certificate.as_ref()).is_some_and(|(_, name)| name == issuer))?;
    let (_, parsed) = parse_x509_certificate(certificate.as_ref()).ok()?;
    Some(parsed.issuer().to_string())
}

/// Returns the subject and the issuer of a certificate, DER-encoded.
fn names(certificate: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, parsed) = parse_x509_certificate(certificate).ok()?;
    Some((parsed.subject().as_raw().to_vec(), parsed.issuer().as_raw().to_vec()))
}
