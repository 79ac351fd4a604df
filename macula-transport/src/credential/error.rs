//! The reasons why a key or certificate cannot be read.

/// Errors from parsing a key, certificate or revocation list file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialError {
    /// The file is empty.
    #[error("it is empty")]
    Empty,
    /// The file is neither PEM nor DER.
    #[error("it is neither PEM nor DER")]
    Format,
    /// A PEM section is truncated.
    #[error("PEM section `{0}` is incomplete: the file is cut short")]
    CutShort(String),
    /// A PEM section cannot be decoded.
    #[error("PEM section `{0}` is damaged")]
    Damaged(String),
    /// Part of a PEM file is filled with zero bytes, as after a power cut.
    #[error("it is damaged: part of it is filled with zero bytes")]
    Zeroed,
    /// The file contains a different kind of document.
    #[error("expected a {wanted}, found {found}")]
    OtherKind {
        /// The expected kind of document.
        wanted: &'static str,
        /// A description of the actual content.
        found: String,
    },
    /// The private key needs a passphrase.
    #[error(
        "its private key is encrypted, but a node cannot prompt for a passphrase: decrypt the key \
         (`openssl pkey -in FILE -out NEW`) and set the new file's mode to 0600"
    )]
    Encrypted,
    /// The passphrase does not decrypt the private key.
    #[error(
        "the passphrase is wrong, or the private key is damaged: use the passphrase that the key was \
         encrypted with"
    )]
    Passphrase,
    /// The private key is encrypted with a scheme other than OpenSSL's default.
    #[error(
        "its private key is encrypted with an unsupported scheme: convert it with \
         `openssl pkcs8 -topk8 -v2 aes-256-cbc -in FILE -out NEW`, then append the certificate with \
         `openssl x509 -in FILE >> NEW`"
    )]
    Cipher,
    /// The private key is not an Ed25519 key.
    #[error(
        "it holds a private key for {0}, but a node needs an Ed25519 key: generate one with \
         `openssl genpkey -algorithm ed25519 -out FILE`"
    )]
    Algorithm(&'static str),
    /// The file contains usable items, but also a PKCS#7 or PKCS#12 bundle, which cannot be read.
    #[error("part of the file cannot be read: found {0}")]
    Bundle(&'static str),
}
