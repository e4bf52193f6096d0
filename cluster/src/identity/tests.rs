use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

#[test]
fn identity_is_reloaded_and_readable_only_by_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    assert!(Identity::load(&data_dir).unwrap().is_none());
    let created = Identity::create_cluster(&data_dir, name("iad-1")).unwrap();
    let loaded = Identity::load(&data_dir).unwrap().unwrap();
    assert_eq!(loaded.number(), NodeNumber(1));
    assert_eq!(loaded.name(), &name("iad-1"));
    assert_eq!(loaded.key_hash(), created.key_hash());
    assert_eq!(loaded.authority_sha256(), created.authority_sha256());
    for entry in fs::read_dir(&data_dir).unwrap() {
        let entry = entry.unwrap();
        assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
    }
    let debug_output = format!("{loaded:?} {:?} {:?}", loaded.data_key(), loaded.key());
    assert!(!debug_output.contains("key: KeyPair") && debug_output.contains("DataKey(…)"), "{debug_output}");
}

#[test]
fn authority_opens_only_with_the_data_key() {
    let dir = tempfile::tempdir().unwrap();
    let founder = Identity::create_cluster(dir.path(), name("iad-1")).unwrap();
    let sealed = founder.sealed_authority_key().unwrap();
    let authority = Authority::open(&founder.authority_certificate(), sealed, founder.data_key()).unwrap();
    let member = Identity::issue(&authority, founder.data_key(), NodeNumber(2), name("lhr-1")).unwrap();
    let peer = PeerIdentity::verify(&member.certificate(), &founder.authority_certificate()).unwrap();
    assert_eq!(peer, PeerIdentity { number: NodeNumber(2), key_hash: member.key_hash() });

    let error = Authority::open(&founder.authority_certificate(), sealed, &DataKey::generate()).unwrap_err();
    assert_eq!(error, AuthorityError::Decrypt(OpenError));
    let other = Authority::generate().unwrap();
    let mixed = Authority::open(other.certificate(), sealed, founder.data_key()).unwrap_err();
    assert!(matches!(mixed, AuthorityError::Unusable(_)), "{mixed}");
    assert_eq!(
        PeerIdentity::verify(&member.certificate(), other.certificate()),
        Err(UnreadableCertificate::OtherAuthority)
    );
}

#[test]
fn certificate_request_must_be_signed_by_its_key() {
    let authority = Authority::generate().unwrap();
    let key = NodeKey::generate().unwrap();
    let request = key.certificate_request().unwrap();
    assert_eq!(Authority::request_key_hash(&request).unwrap(), key.hash());
    let certificate = authority.sign(&request, NodeNumber(7)).unwrap();
    assert_eq!(PeerIdentity::of_verified(&certificate).unwrap().number, NodeNumber(7));

    let mut forged = request;
    let last = forged.len() - 1;
    forged[last] ^= 1;
    assert!(matches!(authority.sign(&forged, NodeNumber(7)), Err(AuthorityError::Request(_))));
    assert!(matches!(authority.sign(b"hello", NodeNumber(7)), Err(AuthorityError::Request(_))));
}

#[test]
fn join_reply_for_another_key_or_number_is_refused() {
    let authority = Authority::generate().unwrap();
    let key = NodeKey::generate().unwrap();
    let reply = |number: u32, request: &[u8]| JoinReply {
        number: NodeNumber(number),
        name: name("iad-2"),
        certificate: authority.sign(request, NodeNumber(2)).unwrap(),
        authority: authority.certificate().to_vec(),
        data_key: vec![1; 32],
        peers: vec![],
    };
    let other_request = NodeKey::generate().unwrap().certificate_request().unwrap();
    assert!(matches!(Identity::from_reply(key, &reply(2, &other_request)), Err(IdentityError::Mismatch(_))));
    let dir = tempfile::tempdir().unwrap();
    let key = NodeKey::load_or_create(dir.path()).unwrap();
    let own_request = key.certificate_request().unwrap();
    assert!(matches!(Identity::from_reply(key, &reply(3, &own_request)), Err(IdentityError::Mismatch(_))));
    let key = NodeKey::load_or_create(dir.path()).unwrap();
    let identity = Identity::from_reply(key, &reply(2, &own_request)).unwrap();
    identity.save(dir.path()).unwrap();
    assert_eq!(Identity::load(dir.path()).unwrap().unwrap().number(), NodeNumber(2));
}

#[test]
fn errors_name_the_damaged_file() {
    let dir = tempfile::tempdir().unwrap();
    Identity::create_cluster(dir.path(), name("iad-1")).unwrap();
    fs::write(dir.path().join(KEY_FILE), "garbage").unwrap();
    let error = Identity::load(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::Damaged { file: KEY_FILE, .. }), "{error}");
    fs::write(dir.path().join(IDENTITY_FILE), [1, 2, 3]).unwrap();
    let error = Identity::load(dir.path()).unwrap_err();
    assert!(error.to_string().contains("identity"), "{error}");
    NodeKey::load_or_create(dir.path()).unwrap_err();
}

#[test]
fn secrets_open_only_with_the_same_key_and_context() {
    let key = DataKey::generate();
    let sealed = key.seal("a", b"secret");
    assert_eq!(key.open("a", &sealed).unwrap(), b"secret");
    assert_ne!(sealed, key.seal("a", b"secret"), "each has its own nonce");
    assert_eq!(key.open("b", &sealed), Err(OpenError));
    assert_eq!(DataKey::generate().open("a", &sealed), Err(OpenError));
    for cut in 0..sealed.len() {
        assert_eq!(key.open("a", &sealed[..cut]), Err(OpenError));
    }
}
