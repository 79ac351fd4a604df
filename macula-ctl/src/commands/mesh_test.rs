use std::fs;
use std::process::Command;

use macula_transport::Authority;

use super::*;

#[test]
#[ignore = "needs openssl"]
fn advice_for_an_unsupported_cipher_works_needs_openssl() {
    let directory = tempfile::tempdir().unwrap();
    let shell = |line: &str| {
        let run = Command::new("sh").args(["-c", line]).current_dir(&directory).output().unwrap();
        assert!(run.status.success(), "{line}: {}", String::from_utf8_lossy(&run.stderr));
    };
    let import = |name: &str, passphrase: &str| {
        decrypt(Path::new(name), &fs::read_to_string(directory.path().join(name)).unwrap(), passphrase)
    };
    let authority = Authority::generate("home");
    fs::write(directory.path().join("FILE"), authority.certificate_pem()).unwrap();
    fs::write(directory.path().join("key"), authority.key_pem()).unwrap();
    shell("openssl pkcs8 -topk8 -v2 aes-128-cbc -in key -passout pass:secret >> FILE");

    let error = import("FILE", "secret").unwrap_err();
    let message = error.to_string();
    assert!(!message.contains("passphrase") && error.hint().is_none(), "{error:?}");
    // The commands are the parts of the message between backticks.
    for command in message.split('`').skip(1).step_by(2) {
        shell(&command.replace("-topk8", "-topk8 -passin pass:secret -passout pass:secret"));
    }
    assert!(import("NEW", "secret").unwrap().contains(&authority.key_pem()));
    assert!(import("NEW", "wrong").unwrap_err().to_string().contains("use the passphrase"));
}
