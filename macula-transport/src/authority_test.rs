use std::fs;
use std::path::Path;
use std::process::Command;

use super::*;
use crate::Refusal;

const UNTIL: UnixMillis = UnixMillis(4_000_000_000_000);

fn checker(authority: &Authority) -> ChainChecker {
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    ChainChecker::new(&trust).unwrap()
}

fn claims() -> Claims {
    let realms = ["default", "home.eu-1"].map(|name| name.parse::<Realm>().unwrap());
    Claims { realms: Some(realms.into()), roles: vec!["sensor".into(), "Admin_2".into()] }
}

#[test]
fn claims_are_readable_after_expiry() {
    let authority = Authority::generate("home");
    let node = SecretKey::generate(&mut rand::rng());
    let again = Authority::from_pem(authority.certificate_pem().as_bytes(), authority.key_pem().as_bytes());
    for authority in [&authority, &again.unwrap()] {
        for (until, is_expired) in [(UNTIL, false), (UnixMillis(1_700_000_000_000), true)] {
            let from = UnixMillis(1_600_000_000_999);
            let certificate = authority.certify(&node.public_key(), &claims(), from, until).unwrap();
            let certified = checker(authority).check(&[certificate]).unwrap();
            assert_eq!((certified.id, certified.claims), (node.node_id(), claims()));
            assert_eq!((certified.issued, certified.expires), (UnixMillis(1_600_000_000_000), until));
            assert_eq!(certified.is_expired, is_expired);
        }
    }
    assert_eq!(crate::certificate_name(authority.certificate()), "home");
    let certificate = authority.certify(&node.public_key(), &claims(), UnixMillis(0), UNTIL).unwrap();
    let others = [ChainChecker::new(&Trust::Open).unwrap(), checker(&Authority::generate("home"))];
    for other in others {
        assert_eq!(other.check(std::slice::from_ref(&certificate)), Err(Refusal::UnknownAuthority));
    }
}

#[test]
fn invalid_requests_return_specific_errors() {
    let authority = Authority::generate("home");
    let key = SecretKey::generate(&mut rand::rng()).public_key();
    let error =
        |claims: &Claims, until| authority.certify(&key, claims, UnixMillis(5_000), until).unwrap_err();
    assert_eq!(error(&claims(), UnixMillis(5_999)), AuthorityError::Dates);
    let roles = |roles: Vec<String>| Claims { roles, ..Claims::default() };
    assert_eq!(
        error(&roles(vec!["a b".into()]), UNTIL),
        AuthorityError::Claims(ClaimsError::Role("a b".into()))
    );
    assert_eq!(error(&roles(vec!["a".into(); 65]), UNTIL), AuthorityError::Claims(ClaimsError::Roles(65)));
    let nowhere = Claims { realms: Some(Vec::new()), roles: Vec::new() };
    assert_eq!(error(&nowhere, UNTIL), AuthorityError::Claims(ClaimsError::Realms(0)));
    assert!(!nowhere.is_in(&Realm::default()) && Claims::default().is_in(&Realm::default()));

    let pem = authority.certificate_pem();
    let other = Authority::generate("home");
    let from_pem = |pem: &str, key: &str| Authority::from_pem(pem.as_bytes(), key.as_bytes()).unwrap_err();
    assert_eq!(from_pem(&pem, &other.key_pem()), AuthorityError::OtherKey);
    let node = crate::Identity::generate();
    assert_eq!(from_pem(&node.chain_pem(), &node.key_pem()), AuthorityError::NoAuthority);
    let found = "a certificate".into();
    let no_key = CredentialError::OtherKind { wanted: "private key", found };
    assert_eq!(from_pem(&pem, &pem), AuthorityError::Content(no_key));
}

#[test]
fn realm_keys_are_distinct_and_reproducible() {
    let authority = Authority::generate("home");
    let other = Authority::generate("home");
    let again = Authority::from_pem(authority.certificate_pem().as_bytes(), authority.key_pem().as_bytes());
    let [one, two] = ["one", "two"].map(|name| name.parse::<Realm>().unwrap());
    let key = authority.realm_key(&one, 0);
    assert!(again.unwrap().realm_key(&one, 0) == key);
    assert!(authority.realm_key(&one, 1) != key && authority.realm_key(&two, 0) != key);
    assert!(other.realm_key(&one, 0) != key);
}

/// Runs `openssl` in `dir` and returns its output.
fn openssl(dir: &Path, args: &str) -> String {
    let run = Command::new("openssl").current_dir(dir).args(args.split(' ')).output().unwrap();
    let said = String::from_utf8_lossy(&run.stdout).into_owned();
    assert!(run.status.success(), "openssl {args}: {said}{}", String::from_utf8_lossy(&run.stderr));
    said
}

#[test]
#[ignore = "needs openssl"]
fn keys_and_certificates_interoperate_needs_openssl() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let request = "req -x509 -new -key made.key -days 9 -out made.pem -subj /C=DE/O=Example/CN=Mesh";
    openssl(dir, "genpkey -algorithm ed25519 -out made.key");
    openssl(dir, request);
    let read = |name: &str| fs::read(dir.join(name)).unwrap();
    let made = Authority::from_pem(&read("made.pem"), &read("made.key")).unwrap();
    let encrypt = "pkcs8 -topk8 -v2 aes-256-cbc -passout pass:secret -in made.key -out locked.key";
    openssl(dir, encrypt);
    let unlock = |passphrase| Authority::from_pem_with(&read("made.pem"), &read("locked.key"), passphrase);
    assert_eq!(unlock("secret").unwrap().id(), made.id());
    assert_eq!(unlock("guess").unwrap_err(), AuthorityError::Content(CredentialError::Passphrase));
    let locked = Authority::from_pem(&read("made.pem"), &read("locked.key")).unwrap_err();
    assert_eq!(locked, AuthorityError::Content(CredentialError::Encrypted));
    fs::write(dir.join("own.key"), made.encrypted_key_pem("secret")).unwrap();
    openssl(dir, "pkey -passin pass:secret -in own.key -out open.key");
    assert_eq!(read("open.key"), read("made.key"));
    for authority in [made, Authority::generate("home")] {
        let node = SecretKey::generate(&mut rand::rng());
        let certificate = authority.certify(&node.public_key(), &claims(), UnixMillis(0), UNTIL).unwrap();
        fs::write(dir.join("node.pem"), credential::pem("CERTIFICATE", &certificate)).unwrap();
        fs::write(dir.join("authority.pem"), authority.certificate_pem()).unwrap();
        for purpose in ["sslclient", "sslserver"] {
            openssl(dir, &format!("verify -purpose {purpose} -CAfile authority.pem node.pem"));
        }
        let shown = openssl(dir, "x509 -in node.pem -noout -ext subjectAltName");
        assert!(shown.contains("URI:macula:realm:home.eu-1, URI:macula:role:sensor"), "{shown}");
    }
}
